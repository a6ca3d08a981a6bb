//! Applies a topology that does not fit in one request.
//!
//! Dry runs of all parts validate the file and find the objects that change. Only those are written, so a small
//! change to a large topology still takes one revision.

use std::collections::{BTreeMap, BTreeSet};

use berth_client::{Client, v1};
use berth_core::secret::{HIDDEN, redact};
use berth_core::{HubEndpoint, HubName, TopologyEdit, counted};
use prost::Message;
use v1::TopologyKind as Kind;

use crate::failure::Failure;
use crate::topology::{delete_object, object_names};
use crate::topology_file::Desired;

/// Leaves room in a log entry, which holds 3 MiB.
const PART_BYTES_MAX: usize = 2 << 20;
/// The tags and lengths around one object.
const FRAMING_BYTES: usize = 16;

/// An object's kind, and a name that is equal for all its spellings.
type Id = (Kind, String);

#[derive(Clone, Copy)]
enum Entry<'a> {
    Stamp(&'a v1::DesiredStamp),
    Hub(&'a v1::DesiredHub, Option<&'a v1::Routing>),
    Scope(&'a v1::DesiredScope),
    Route(&'a v1::Route),
}

fn id(kind: Kind, name: &str) -> Id {
    let name = match kind {
        Kind::Hub => HubName::parse(name).ok().map(|hub| hub.with_endpoint(HubEndpoint::Classic).to_string()),
        Kind::Route => Some(name.to_ascii_lowercase()),
        _ => None,
    }
    .unwrap_or_else(|| name.to_owned());
    (kind, name)
}

impl Entry<'_> {
    fn id(self) -> Id {
        match self {
            Self::Stamp(stamp) => id(Kind::Stamp, &stamp.name),
            Self::Hub(hub, _) => id(Kind::Hub, &hub.name),
            Self::Scope(scope) => id(Kind::Scope, &scope.name),
            Self::Route(route) => id(Kind::Route, &route.key),
        }
    }

    fn references(self) -> Vec<Id> {
        match self {
            Self::Stamp(_) => Vec::new(),
            Self::Hub(hub, _) => hub.stamp.iter().map(|stamp| id(Kind::Stamp, stamp)).collect(),
            Self::Scope(scope) => scope
                .linked_hubs
                .iter()
                .flat_map(|linked| &linked.hubs)
                .map(|hub| id(Kind::Hub, hub))
                .collect(),
            Self::Route(route) => vec![id(Kind::Stamp, &route.stamp)],
        }
    }

    fn bytes(self) -> usize {
        FRAMING_BYTES
            + match self {
                Self::Stamp(stamp) => stamp.encoded_len(),
                Self::Hub(hub, routing) => {
                    hub.encoded_len() + routing.map_or(0, |routing| hub.name.len() + routing.encoded_len())
                }
                Self::Scope(scope) => scope.encoded_len(),
                Self::Route(route) => route.encoded_len(),
            }
    }
}

/// Lists the objects so that each follows those to which it refers.
fn entries((topology, routing): &Desired) -> Vec<Entry<'_>> {
    let stamps = topology.stamps.iter().map(Entry::Stamp);
    let hubs = topology.hubs.iter().map(|hub| Entry::Hub(hub, routing.get(&hub.name)));
    let routes = topology.routes.iter().filter(|route| route.key != HIDDEN).map(Entry::Route);
    stamps.chain(hubs).chain(topology.scopes.iter().map(Entry::Scope)).chain(routes).collect()
}

pub(super) fn fits_one_request(desired: &Desired) -> bool {
    let entries = entries(desired);
    entries.len() + desired.0.routes.iter().filter(|route| route.key == HIDDEN).count()
        <= TopologyEdit::OBJECTS_MAX
        && entries.into_iter().map(Entry::bytes).sum::<usize>() <= PART_BYTES_MAX
}

/// The content of one request.
#[derive(Default)]
struct Part<'a> {
    entries: BTreeMap<Id, Entry<'a>>,
    bytes: usize,
}

impl Part<'_> {
    async fn send(&self, client: &Client, request: &v1::ApplyRequest) -> Result<v1::ApplyResponse, Failure> {
        let (mut topology, mut routing) = Desired::default();
        for entry in self.entries.values() {
            match *entry {
                Entry::Stamp(stamp) => topology.stamps.push(stamp.clone()),
                Entry::Hub(hub, endpoints) => {
                    topology.hubs.push(hub.clone());
                    routing.extend(endpoints.map(|endpoints| (hub.name.clone(), endpoints.clone())));
                }
                Entry::Scope(scope) => topology.scopes.push(scope.clone()),
                Entry::Route(route) => topology.routes.push(route.clone()),
            }
        }
        let request = v1::ApplyRequest { desired: Some(topology), prune: false, ..request.clone() };
        Ok(client.apply_with_routing(request, routing).await?)
    }
}

/// Divides `entries` in order. Each part also gets the objects in `referable` to which its entries refer.
fn split<'a>(entries: &[Entry<'a>], referable: &BTreeMap<Id, Entry<'a>>) -> Vec<Part<'a>> {
    let (mut parts, mut part) = (Vec::new(), Part::default());
    for entry in entries {
        let (mut group, mut next) = (vec![*entry], 0);
        while let Some(references) = group.get(next).map(|entry| entry.references()) {
            group.extend(references.iter().filter_map(|id| referable.get(id)));
            next += 1;
        }
        let bytes: usize = group.iter().map(|entry| entry.bytes()).sum();
        if part.entries.len() + group.len() > TopologyEdit::OBJECTS_MAX || part.bytes + bytes > PART_BYTES_MAX
        {
            parts.push(std::mem::take(&mut part));
        }
        for entry in group {
            if part.entries.insert(entry.id(), entry).is_none() {
                part.bytes += entry.bytes();
            }
        }
    }
    parts.push(part);
    parts.retain(|part| !part.entries.is_empty());
    parts
}

/// Returns the combined response and the number of writes. `request` supplies everything but the objects.
pub(super) async fn apply(
    client: &Client,
    request: v1::ApplyRequest,
    desired: &Desired,
) -> Result<(v1::ApplyResponse, usize), Failure> {
    let (entries, mut by_id) = (entries(desired), BTreeMap::new());
    for entry in &entries {
        if by_id.insert(entry.id(), *entry).is_some() {
            let name = entry.id().1;
            return Err(Failure::refused(format!(
                "`{}` is named twice; name each object once",
                redact(&name)
            )));
        }
    }
    let (mut result, changed) = preview(client, &request, split(&entries, &by_id)).await?;
    let mut deletions = Vec::new();
    // Objects are deleted before those to which they refer.
    for kind in [Kind::Route, Kind::Scope, Kind::Hub, Kind::Stamp].into_iter().filter(|_| request.prune) {
        let names = object_names(client, kind).await?.into_iter();
        let unlisted = names.filter(|name| name != HIDDEN && !by_id.contains_key(&id(kind, name)));
        deletions.extend(unlisted.map(|name| v1::TopologyChange {
            kind: v1::ChangeKind::Delete.into(),
            object: kind.into(),
            name,
            fields: Vec::new(),
        }));
    }
    if request.validate_only {
        result.changes.extend(deletions);
        return Ok((result, 0));
    }
    // A dry run omits a hidden name, so such an object is always written.
    let is_changed = |(_, name): &Id| redact(name) == HIDDEN;
    let changed: Vec<_> = entries
        .into_iter()
        .filter(|entry| changed.contains(&entry.id()) || is_changed(&entry.id()))
        .collect();
    let parts = split(&changed, &BTreeMap::new());
    let writes = parts.len() + deletions.len();
    // A request ID covers one write. Otherwise a repeat is safe because it skips what has been applied.
    let request =
        if writes == 1 { request } else { v1::ApplyRequest { request_id: String::new(), ..request } };
    result = v1::ApplyResponse { header: result.header, ..Default::default() };
    match write(client, &request, &parts, deletions, &mut result).await {
        Err(failure) if !result.changes.is_empty() => {
            let (cause, count) = (&failure.message, result.changes.len());
            let message = format!(
                "{cause}; this has already changed {}, so apply the file again to finish",
                counted(count as u64, "object")
            );
            Err(Failure { message, ..failure })
        }
        outcome => outcome.map(|()| (result, writes)),
    }
}

/// Returns the combined response of the dry runs, and the objects that would change.
async fn preview(
    client: &Client,
    request: &v1::ApplyRequest,
    parts: Vec<Part<'_>>,
) -> Result<(v1::ApplyResponse, BTreeSet<Id>), Failure> {
    let request = v1::ApplyRequest { validate_only: true, request_id: String::new(), ..request.clone() };
    let (mut result, mut changed) = (v1::ApplyResponse::default(), BTreeSet::new());
    for part in parts {
        let response = part.send(client, &request).await?;
        // Several parts can contain the same stamp or hub.
        let changes = response.changes.into_iter();
        result.changes.extend(changes.filter(|change| changed.insert(id(change.object(), &change.name))));
        let warnings: Vec<_> =
            response.warnings.into_iter().filter(|new| !result.warnings.contains(new)).collect();
        result.warnings.extend(warnings);
        result.header = response.header;
    }
    Ok((result, changed))
}

async fn write(
    client: &Client,
    request: &v1::ApplyRequest,
    parts: &[Part<'_>],
    deletions: Vec<v1::TopologyChange>,
    result: &mut v1::ApplyResponse,
) -> Result<(), Failure> {
    for part in parts {
        let response = part.send(client, request).await?;
        result.changes.extend(response.changes);
        result.warnings.extend(response.warnings);
        result.header = response.header;
    }
    for deletion in deletions {
        result.header =
            delete_object(client, deletion.object(), deletion.name.clone(), &request.reason).await?;
        result.changes.push(deletion);
    }
    Ok(())
}
