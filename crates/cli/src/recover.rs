//! `berth recover`: turns a surviving node into a single-node cluster after a majority is lost.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_commands::failure::Failure;
use berth_commands::options::GlobalArgs;
use berth_commands::screen::Screen;
use berth_consensus::raft::identity::{Identity, read_identity};
use berth_consensus::raft::{Clock, SystemClock};
use berth_core::counted;
use berth_io::shell;
use berth_store::disk::{DiskError, Replacement};
use berth_store::machine::Image;
use clap::Args;
use serde_json::{Value, json};

use crate::backup::{blocking, format_time, format_time_and_age, print, refused};
use crate::rebuild::{LivePeer, NewNode, find_live_peers, is_quorum, load_tls, names};

/// The value of `--lost` for a cluster with one voter, whose disk went back in time.
const NONE: &str = "none";

/// Flags of `berth recover`.
#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// Data directory of the surviving node, which must be stopped
    #[arg(long, env = "BERTH_DATA_DIR", value_name = "DIR")]
    data_dir: PathBuf,
    /// The voters that are permanently lost; without this flag, the command only shows a plan
    #[arg(long, value_name = "N2,N3", value_delimiter = ',')]
    lost: Vec<String>,
}

pub(crate) async fn run(common: &GlobalArgs, args: RecoverArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let (started_ms, dir) = (SystemClock.now_ms(), &args.data_dir);
    let tls = load_tls(common)?;
    let (files, identity) = open(dir)?;
    let current = Arc::clone(files.current());
    let (image, log_damage) = blocking(move || Image::from_node(&current)).await?.map_err(|error| {
        refused(format!(
            "cannot recover from {}; use another node or `berth restore`. Cause: {error}",
            dir.display()
        ))
    })?;
    let peers = find_live_peers(&image, tls).await?;
    let silent = check_peers(&image, &identity, &peers)?;
    let expected = if silent.is_empty() { NONE.to_owned() } else { silent.join(",") };
    let flag = shell::option("--lost", &expected);
    let (mut lines, mut object) = describe(&image, log_damage.as_deref(), &identity, &peers, &silent);
    if args.lost.is_empty() {
        lines.push(format!(
            "This is only a plan. To make {} the only node, repeat with {flag}.",
            identity.name
        ));
        return print(screen, &lines, &object);
    }
    if args.lost.iter().map(|name| name.trim()).collect::<BTreeSet<_>>() != expected.split(',').collect() {
        return Err(refused(format!(
            "--lost {} does not match the voters that do not respond; if they are permanently lost, pass {flag}",
            args.lost.join(",")
        )));
    }
    let node = NewNode {
        name: identity.name,
        is_new_cluster: false,
        started_ms,
        known_epoch: identity.restore_epoch.max(identity.superseded_by.unwrap_or(0)),
        former_peers: identity.former_peers.into_iter().collect(),
    };
    let (result, recovered) = node.write(image, files, dir).await?;
    object["recovered"] = recovered;
    print(screen, &[lines, result].concat(), &object)
}

fn open(dir: &Path) -> Result<(Replacement, Identity), Failure> {
    let read = || {
        read_identity(dir).map_err(refused)?.ok_or_else(|| {
            refused(format!("{} has no node's data; check --data-dir, or use `berth restore`", dir.display()))
        })
    };
    // Locking would create a mistyped directory.
    if !Replacement::is_unfinished(dir) {
        read()?;
    }
    let files = Replacement::begin(dir).map_err(|error| match error {
        DiskError::InUse { .. } => {
            refused(format!("{} is in use; stop the node, then repeat the command", dir.display()))
        }
        error => refused(error),
    })?;
    Ok((files, read()?))
}

/// Checks that recovery is necessary and that this node has the newest log. Returns the silent voters.
fn check_peers(image: &Image, identity: &Identity, peers: &[LivePeer]) -> Result<Vec<String>, Failure> {
    let (name, meta) = (&identity.name, image.meta());
    let live: BTreeSet<u64> = peers.iter().map(|peer| peer.id).chain(identity.node_id).collect();
    if !peers.is_empty() && is_quorum(image, &live) {
        return Err(refused(format!(
            "the cluster still has a majority ({name}, {}). Start {name} again, and drop any lost node with `berth \
             cluster remove`",
            names(peers)
        )));
    }
    if let Some(peer) =
        peers.iter().max_by_key(|peer| peer.last_log).filter(|peer| peer.last_log > meta.applied)
    {
        return Err(refused(format!(
            "{0} has a newer log than {name}; stop {0} and run `berth recover` there",
            peer.name
        )));
    }
    let membership = meta.membership.membership();
    let silent = membership.voter_ids().filter(|id| !live.contains(id));
    Ok(silent.filter_map(|id| Some(membership.get_node(&id)?.name.clone())).collect())
}

fn describe(
    image: &Image,
    log_damage: Option<&str>,
    identity: &Identity,
    peers: &[LivePeer],
    silent: &[String],
) -> (Vec<String>, Value) {
    let (name, meta) = (&identity.name, image.meta());
    let (term, index) = meta.applied.map_or((0, 0), |id| (id.committed_leader_id().term, id.index));
    let (devices, last_write) =
        (counted(image.device_count(), "device"), format_time_and_age(meta.log_time.0));
    let mut lines = vec![
        format!("{name}: {devices}, log ends at term {term}, index {index}, last write at {last_write}."),
        match log_damage {
            None => format!(
                "Kept: everything that {name} stored, including writes that were not acknowledged yet."
            ),
            Some(damage) => {
                format!("Warning: the log is damaged ({damage}). Only the last checkpoint is kept.")
            }
        },
        match silent {
            [] => format!("No voter is missing. Recover only if the disk of {name} went back in time."),
            _ => format!(
                "Not responding: {}. Later writes that {name} did not receive are lost.",
                silent.join(", ")
            ),
        },
    ];
    for peer in peers.iter().filter(|peer| peer.last_log.is_none()) {
        lines
            .push(format!("Warning: {} reports no log position. Compare its plan with this one.", peer.name));
    }
    if let Some(epoch) = identity.superseded_by {
        lines.push(format!(
            "Warning: restore epoch {epoch} superseded {name}. Recovery discards that cluster's writes."
        ));
    }
    let object = json!({
        "node_name": name, "devices": image.device_count(), "revision": meta.revision.0,
        "last_log_term": term, "last_log_index": index, "last_write_time": format_time(meta.log_time.0),
        "silent_voters": silent, "log_damage": log_damage,
        "superseded_by": identity.superseded_by, "recovered": null,
    });
    (lines, object)
}
