//! Fuzzes snapshots that are corrupted in transit or by their sender. A node must install what was sent or
//! reject it. After an install, it must keep working or report an error.

use std::collections::BTreeSet;

use berth_core::{ChunkNo, StampNo};
use berth_proto::disk::{decode_hub, encode_hub, encode_proposal};
use berth_proto::internal::CheckpointMeta;
use berth_store::disk::Manifest;
use berth_store::pages::{TableId, VALUE_BYTES_MAX, row_digest};
use berth_store::payload::{Admit, Payload};
use berth_store::raft::SnapshotMeta;
use bytes::Bytes;
use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};
use prost::Message;
use rand::RngExt;
use uuid::Uuid;

use crate::Fuzzer;
use crate::commands::proposal_corpus;
use crate::log::TestMachine;
use crate::migrations::model_with_migrations;

/// A snapshot split into its pages and its manifest.
#[derive(Clone)]
struct ParsedSnapshot {
    meta: SnapshotMeta,
    manifest: Manifest,
    pages: Vec<(TableId, u32, Vec<u8>)>,
}

impl ParsedSnapshot {
    /// Encodes the snapshot for transfer, with valid checksums.
    fn parts(&self) -> Vec<Vec<u8>> {
        let mut chunk = vec![1];
        for (table, number, page) in &self.pages {
            chunk.push(table.number());
            chunk.extend_from_slice(&number.to_le_bytes());
            chunk.extend_from_slice(&u32::try_from(page.len()).unwrap().to_le_bytes());
            chunk.extend_from_slice(page);
        }
        vec![with_checksum(chunk), self.manifest.encode()]
    }

    /// Recomputes the manifest's digest from the rows.
    fn update_digest(&mut self) {
        let rows = self.pages.iter().flat_map(|(table, _, page)| {
            parse_rows(page)
                .into_iter()
                .map(|(key, value)| row_digest(*table, key.len(), &[key, value].concat()))
        });
        self.manifest.digest = rows.fold(0, u128::wrapping_add);
    }
}

fn with_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    let crc = crc32c::crc32c(&bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes
}

/// Returns a snapshot of a machine with devices, topology, migrations, replies and nodes.
fn valid_snapshot(fuzz: &mut Fuzzer) -> ParsedSnapshot {
    let mut node = TestMachine::new();
    for id in 0..3 {
        let admit = Admit {
            stamp_ms: 2,
            node_id: Some(id),
            incarnation: Uuid::from_u128(id.into()),
            name: format!("n{id}"),
            peer_addr: "10.0.0.1:7401".to_owned(),
            client_addr: "10.0.0.1:7400".to_owned(),
        };
        node.apply(vec![Payload::admit(&admit).unwrap()]).unwrap();
    }
    for (proposal, now) in fuzz.history(80) {
        let command = encode_proposal(&proposal).unwrap();
        node.apply(vec![Payload::commands(now.0, &[command]).unwrap()]).unwrap();
    }
    for (command, now) in model_with_migrations(fuzz, 120).1 {
        node.apply(vec![Payload::commands(now.0, &[command.into()]).unwrap()]).unwrap();
    }
    let machine = &mut node.machine;
    let handle = machine.handle();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let snapshot = runtime.block_on(async {
        let mut builder = machine.get_snapshot_builder().await;
        builder.build_snapshot().await.unwrap()
    });
    let mut reader = handle.send_snapshot(&snapshot.snapshot).unwrap();
    let mut pages = Vec::new();
    while let Some(chunk) = reader.next_chunk().unwrap() {
        let mut rest = &chunk[1..chunk.len() - 4];
        while let Some(([table, head @ ..], after)) = rest.split_first_chunk::<9>() {
            let [number, length] =
                [&head[..4], &head[4..]].map(|field| u32::from_le_bytes(field.try_into().unwrap()));
            let (page, tail) = after.split_at(length as usize);
            pages.push((TableId::from_number(*table).unwrap(), number, page.to_vec()));
            rest = tail;
        }
    }
    ParsedSnapshot { meta: snapshot.meta, manifest: reader.manifest().clone(), pages }
}

/// Parses a page into key-value pairs.
fn parse_rows(page: &[u8]) -> Vec<(&[u8], &[u8])> {
    let count = usize::from(u16::from_le_bytes([page[2], page[3]]));
    let width = 1 + usize::from(page[1] & 1);
    let lengths = &page[4 + count..4 + count * (1 + width)];
    let mut rest = &page[4 + count * (1 + width)..];
    let mut rows = Vec::new();
    for length in lengths.chunks(width) {
        let length = length.iter().rev().fold(0, |sum, byte| sum << 8 | usize::from(*byte));
        let (row, tail) = rest.split_at(length);
        rows.push(row[1..].split_at(usize::from(row[0])));
        rest = tail;
    }
    rows
}

/// Replaces the value of one row. The page remains well formed.
fn with_value(page: &[u8], index: usize, value: &[u8]) -> Vec<u8> {
    let mut rows = parse_rows(page);
    rows[index].1 = value;
    let mut out = vec![page[0], page[1] | 1];
    out.extend_from_slice(&page[2..4 + rows.len()]);
    for (key, value) in &rows {
        out.extend_from_slice(&u16::try_from(1 + key.len() + value.len()).unwrap().to_le_bytes());
    }
    for (key, value) in rows {
        out.push(u8::try_from(key.len()).unwrap());
        out.extend_from_slice(key);
        out.extend_from_slice(value);
    }
    out
}

/// Returns variants with huge counts and IDs, which could cause an oversized allocation or an overflow.
fn extreme_variants(valid: &ParsedSnapshot) -> Vec<ParsedSnapshot> {
    let mut variants = Vec::new();
    for table in TableId::ALL {
        // A huge table that contains only its last page.
        let mut variant = valid.clone();
        variant.pages.retain(|(page_table, _, _)| *page_table != table);
        variant.pages.push((table, (1 << 30) - 1, vec![1, 0, 0, 0]));
        let index = usize::from(table.number());
        (variant.manifest.page_counts[index], variant.manifest.row_counts[index]) = (1 << 30, 0);
        variants.push(variant.clone());
        // The same table without any pages.
        variant.pages.pop();
        variants.push(variant);
    }
    // Every hub refers to the highest stamp number.
    let mut variant = valid.clone();
    for (_, _, page) in variant.pages.iter_mut().filter(|(table, _, _)| *table == TableId::Objects) {
        let hubs: Vec<(usize, Vec<u8>)> = parse_rows(page)
            .into_iter()
            .enumerate()
            .filter_map(|(index, (key, value))| {
                Some((index, key, decode_hub(value).ok().filter(|_| key[0] == 2)?))
            })
            .map(|(index, _, hub)| (index, encode_hub(&berth_core::Hub { stamp: StampNo(u32::MAX), ..hub })))
            .collect();
        for (index, value) in hubs {
            *page = with_value(page, index, &value);
        }
    }
    variants.push(variant);
    let edits: [fn(&mut CheckpointMeta); 7] = [
        |meta| (meta.replies_first, meta.replies_next) = (u64::MAX, u64::MAX),
        |meta| meta.replies_first = meta.replies_next,
        |meta| meta.revision = u64::MAX,
        |meta| meta.stamped_ms = u64::MAX,
        |meta| (meta.next_stamp, meta.next_hub, meta.next_scope) = (u32::MAX, u32::MAX, u16::MAX.into()),
        |meta| meta.next_hub = (1 << 24) - 1,
        |meta| meta.forgotten_until_ms = Some(u64::MAX),
    ];
    for edit in edits {
        let mut variant = valid.clone();
        let mut meta = CheckpointMeta::decode(variant.manifest.meta.as_slice()).unwrap();
        edit(&mut meta);
        variant.manifest.meta = meta.encode_to_vec();
        variants.push(variant);
    }
    variants.iter_mut().for_each(ParsedSnapshot::update_digest);
    variants
}

/// Corrupts a page count, the metadata or a row value. The checksums and the digest remain valid.
fn corrupt_at_sender(fuzz: &mut Fuzzer, snapshot: &ParsedSnapshot) -> ParsedSnapshot {
    let mut snapshot = snapshot.clone();
    match fuzz.random.random_range(0..7) {
        0 => {
            let table = fuzz.random.random_range(0..TableId::COUNT);
            let pages = snapshot.manifest.page_counts[table];
            snapshot.manifest.page_counts[table] =
                [1 << 30, pages + 1, pages * 2, 1][fuzz.random.random_range(0..4)];
        }
        1 | 2 => snapshot.manifest.meta = fuzz.mutate(&snapshot.manifest.meta.clone(), &[]),
        _ => {
            let non_empty: Vec<usize> = (0..snapshot.pages.len())
                .filter(|at| !parse_rows(&snapshot.pages[*at].2).is_empty())
                .collect();
            // Choose the table first, so that small tables are hit as often as large ones.
            let tables: BTreeSet<TableId> = non_empty.iter().map(|at| snapshot.pages[*at].0).collect();
            let table = *tables.iter().nth(fuzz.random.random_range(0..tables.len())).unwrap();
            let non_empty: Vec<usize> =
                non_empty.into_iter().filter(|at| snapshot.pages[*at].0 == table).collect();
            let at = non_empty[fuzz.random.random_range(0..non_empty.len())];
            let page = snapshot.pages[at].2.clone();
            let rows = parse_rows(&page);
            let index = fuzz.random.random_range(0..rows.len());
            let other = rows[fuzz.random.random_range(0..rows.len())].1;
            let mut value = fuzz.mutate(rows[index].1, other);
            value.truncate(VALUE_BYTES_MAX);
            snapshot.pages[at].2 = with_value(&page, index, &value);
        }
    }
    snapshot.update_digest();
    snapshot
}

#[test]
fn corrupt_snapshot_is_rejected_or_usable() {
    let mut fuzz = Fuzzer::new("snapshots", 25);
    let valid = valid_snapshot(&mut fuzz);
    let commands: Vec<Bytes> = proposal_corpus(&mut fuzz).into_iter().map(Bytes::from).collect();
    let mut node = TestMachine::new();
    let (mut rejected, mut install_failures, mut installed) = (0, 0, 0);
    let mut extreme_variants = extreme_variants(&valid).into_iter();
    for round in 0..fuzz.rounds {
        let variant = if round == 0 { Some(valid.clone()) } else { extreme_variants.next() };
        let send_intact = variant.is_some();
        let snapshot = variant.unwrap_or_else(|| corrupt_at_sender(&mut fuzz, &valid));
        let mut parts = snapshot.parts();
        if round % 4 == 3 && !send_intact {
            let at = fuzz.random.random_range(0..parts.len());
            parts[at] = fuzz.mutate(&parts[at], &valid.manifest.meta);
        }
        let _dump = fuzz.dump_on_panic("a manifest", parts.last().unwrap());
        let mut download = node.machine.handle().receive_snapshot().unwrap();
        let received = parts.iter().try_for_each(|part| download.write(part.clone()));
        let Ok(handle) = received.and_then(|()| download.finish()) else {
            rejected += 1;
            assert!(round > 0, "the valid snapshot was rejected");
            continue;
        };
        match node.machine.adopt(&valid.meta, &handle) {
            Ok(()) => {
                installed += 1;
                exercise_state(&mut node, &commands);
            }
            Err(error) => {
                install_failures += 1;
                assert!(round > 0, "the valid snapshot failed to install: {error}");
            }
        }
        // The installed state may be corrupt, so start each round with a new node.
        node = TestMachine::new();
    }
    println!("snapshots: {rejected} rejected, {install_failures} failed to install, {installed} installed");
}

/// Reads the whole state and applies more commands. Errors are allowed, but panics are not.
fn exercise_state(node: &mut TestMachine, commands: &[Bytes]) {
    let snapshot = node.machine.handle().reader().snapshot();
    for page in 0..snapshot.device_pages() {
        let _ = snapshot.devices_in_page(page, |_, mapping| {
            let _ = mapping.hub.map(|hub| (snapshot.hub_seats(hub), snapshot.labels(mapping.labels)));
        });
    }
    for migration in snapshot.migrations().iter() {
        let _ = snapshot.chunk(migration.head.no, ChunkNo(0));
    }
    let _ = snapshot.recount();
    for (at, command) in commands.iter().enumerate() {
        let stamp = 1_800_000_000_000 + at as u64;
        let _ = node.apply(vec![Payload::commands(stamp, std::slice::from_ref(command)).unwrap()]);
    }
    let _ = node.machine.handle().reader().snapshot().recount();
}
