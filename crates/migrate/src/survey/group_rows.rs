//! Decides which rows of a hub's query are losses of a group's devices.

use std::collections::BTreeSet;

use berth_core::hop::{Belongings, Hop, HopEnd};
use berth_core::risk::{RiskKind, RiskKinds};
use berth_core::{DeviceId, Hub, HubNo, RegistrationId};
use berth_reconcile::{GroupRow, Priority, QueryResult, id_hash, modules_in, twin_belongings, twin_identity};
use futures_util::future::join_all;
use serde_json::Value;

use super::group_losses::{Pointing, PointingKey, has_loss};
use super::modules::EDGE_AGENT;
use super::{CONCURRENCY_MAX, MoveSurvey, TIME_LIMIT};
use crate::member::groups::{GroupSearch, agreed};

/// Maximum losses that one query counts without reading their twins.
const COUNTED_MAX: usize = 1_000;

/// The modules or messages that one device would lose.
#[derive(Clone)]
pub(super) struct Loss {
    pub(super) pointing: PointingKey,
    pub(super) device: DeviceId,
    pub(super) hub: HubNo,
    pub(super) kind: RiskKind,
    pub(super) modules: BTreeSet<String>,
    pub(super) messages: u64,
}

/// A row whose device may be in a group.
struct Suspect<'s> {
    pointing: Pointing<'s>,
    loss: Loss,
    registration: RegistrationId,
    membership: Membership,
    /// The row shows a connection, so the device probably receives its messages.
    is_connected: bool,
}

/// How likely a device is to be in the group, before any call to DPS.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Membership {
    /// A listing of the group has the device, and it uses this hub.
    Listed,
    /// The listing is incomplete, or a sweep has shown that the device has no enrollment of its own.
    Likely,
    /// The device would have joined the group, or changed its hub, since Berth last looked.
    Unlikely,
}

impl MoveSurvey<'_> {
    /// Adds the losses in one page. Once a twin has confirmed a kind, the other rows of listed devices count unread.
    pub(super) async fn confirm_rows(
        &self,
        hub: &Hub,
        rows: &[Value],
        pointings: &[Pointing<'_>],
        is_first_page: bool,
        losses: &mut Vec<Loss>,
    ) -> QueryResult<()> {
        let mut suspects = self.suspects(hub, rows, pointings);
        suspects.sort_by_key(|suspect| (suspect.membership, suspect.is_connected));
        // A hub can have thousands of devices without DPS. Asking DPS about each would never end.
        let likely = suspects.partition_point(|suspect| suspect.membership < Membership::Unlikely);
        suspects.truncate(likely + if is_first_page { CONCURRENCY_MAX } else { 0 });
        loop {
            let confirmed = Vec::from_iter(
                suspects.extract_if(.., |suspect| has_loss(losses, &suspect.pointing, suspect.loss.kind)),
            );
            let counted = confirmed
                .into_iter()
                .filter(|suspect| suspect.membership == Membership::Listed && !suspect.is_connected);
            let room = COUNTED_MAX.saturating_sub(losses.len());
            losses.extend(counted.map(|suspect| suspect.loss).take(room));
            if suspects.is_empty() {
                return Ok(());
            }
            let batch = Vec::from_iter(suspects.drain(..suspects.len().min(CONCURRENCY_MAX)));
            let results = join_all(batch.iter().map(|suspect| self.confirm(hub, suspect, pointings))).await;
            let mut failure = None;
            for (suspect, result) in batch.iter().zip(results) {
                match result {
                    Ok(loss) => losses.extend(loss),
                    Err(_) if suspect.membership == Membership::Unlikely => {}
                    Err(error) => failure = Some(error),
                }
            }
            failure.map_or(Ok(()), Err)?;
        }
    }

    fn suspects<'s>(&self, hub: &Hub, rows: &[Value], pointings: &[Pointing<'s>]) -> Vec<Suspect<'s>> {
        let mut by_device = modules_in(rows);
        let suspect = |row: &Value| {
            let (id, modules) = by_device.remove_entry(row["deviceId"].as_str()?)?;
            let kind = match () {
                () if modules.contains(EDGE_AGENT) => RiskKind::IotEdge,
                () if modules.is_empty() => RiskKind::QueuedMessages,
                () => RiskKind::Modules,
            };
            self.own.unwrap_or(RiskKinds::ALL).has(kind).then_some(())?;
            let device = DeviceId::parse(&id).ok()?;
            let known = pointings
                .iter()
                .filter_map(|pointing| Some((self.membership(hub, &device, pointing)?, *pointing)));
            let ((membership, registration), pointing) =
                known.min_by_key(|((membership, _), _)| *membership)?;
            let messages = row["cloudToDeviceMessageCount"].as_u64().unwrap_or_default();
            let loss = Loss { pointing: pointing.key(), device, hub: hub.no, kind, modules, messages };
            Some(Suspect {
                pointing,
                loss,
                registration,
                membership,
                is_connected: row["connectionState"] == "Connected",
            })
        };
        rows.iter().filter_map(suspect).collect()
    }

    /// Returns `None` if the device is not in the group, or would stay at `hub`.
    fn membership(
        &self,
        hub: &Hub,
        device: &DeviceId,
        pointing: &Pointing<'_>,
    ) -> Option<(Membership, RegistrationId)> {
        let Pointing { scope, group, destination } = *pointing;
        let mapping = self.snapshot.device(device).ok()?;
        let mapping = mapping.as_ref();
        let uses = |hub: HubNo| {
            mapping.is_none_or(|mapping| {
                mapping.hub == Some(hub)
                    || mapping.member.is_some_and(|member| [member.source, member.target].contains(&hub))
            })
        };
        let is_home = hub.no == destination.no;
        let has_arrived =
            mapping.is_none_or(|mapping| mapping.hub == Some(hub.no) && mapping.member.is_none());
        if mapping.and_then(|mapping| mapping.scope).is_some_and(|no| no != scope.no)
            || (is_home && has_arrived)
        {
            return None;
        }
        let id = mapping
            .and_then(|mapping| mapping.registration.resolve(device))
            .or_else(|| device.as_registration())?;
        let is_here = is_home || uses(hub.no);
        let needs_group = self.term.enrolled(scope.no).map(|enrolled| enrolled.lacks(device.as_str()));
        let has_scope = mapping.is_some_and(|mapping| mapping.scope.is_some());
        let membership = match self.term.group_index.group_of(scope.no, &id) {
            Some(listed) if listed != id_hash(&group.name) => return None,
            _ if !is_here => Membership::Unlikely,
            Some(_) => Membership::Listed,
            None if needs_group == Some(false) => return None,
            None if !self.term.group_index.is_complete(scope.no, &group.name) => Membership::Likely,
            None if has_scope && needs_group == Some(true) => Membership::Likely,
            None => Membership::Unlikely,
        };
        Some((membership, id))
    }

    async fn confirm(
        &self,
        hub: &Hub,
        suspect: &Suspect<'_>,
        pointings: &[Pointing<'_>],
    ) -> QueryResult<Option<Loss>> {
        let Some(twin) = self.read_twin(hub, &suspect.loss.device).await? else { return Ok(None) };
        let hop = Hop {
            origin: HopEnd { identity: twin_identity(&twin), ..HopEnd::default() },
            belongings: Belongings {
                has_modules: !suspect.loss.modules.is_empty(),
                ..twin_belongings(&twin)
            },
            ..Hop::default()
        };
        let kinds = match suspect.loss.kind {
            RiskKind::QueuedMessages => RiskKind::QueuedMessages.into(),
            // A page can end between the modules of an IoT Edge device, so its twin decides the kind.
            _ => RiskKinds::of(&[RiskKind::IotEdge, RiskKind::Modules]),
        };
        let Some(kind) = (hop.losses() & kinds).iter().next() else { return Ok(None) };
        let pointing = match suspect.membership {
            Membership::Listed => Some(suspect.pointing.key()),
            _ => self.in_time(self.find_in_dps(hub, suspect, pointings)).await?,
        };
        Ok(pointing.map(|pointing| Loss { pointing, kind, ..suspect.loss.clone() }))
    }

    /// Returns the group that may have an unlisted device.
    async fn find_in_dps(
        &self,
        hub: &Hub,
        suspect: &Suspect<'_>,
        pointings: &[Pointing<'_>],
    ) -> QueryResult<Option<PointingKey>> {
        let Suspect { pointing: Pointing { scope, destination, .. }, registration: id, loss, .. } = suspect;
        let azure = &self.term.azure;
        let record = azure.registration_record(scope, id, Priority::Spare).await?;
        let named =
            record.filter(|record| record.belongs_to(&loss.device)).and_then(|record| record.recorded_hub());
        let Some(at) = named.and_then(|name| self.snapshot.topology().resolve_hub(&name)) else {
            return Ok(None);
        };
        let would_lose = at.no != destination.no && (hub.no == at.no || hub.no == destination.no);
        if !would_lose || azure.enrollment(scope, id, Priority::Spare).await?.is_some() {
            return Ok(None);
        }
        let pointing_of = |group: &GroupRow| {
            let is_same =
                |pointing: &&Pointing<'_>| pointing.scope.no == scope.no && pointing.group.name == group.name;
            pointings.iter().find(is_same).map(Pointing::key)
        };
        let search =
            GroupSearch { deadline: self.term.clock.instant() + TIME_LIMIT / 2, ..self.group_search() };
        let groups = self.groups.find_groups(scope, id, search, pointing_of).await?;
        if agreed(&groups, pointing_of).is_none() && self.term.clock.instant() >= search.deadline {
            return Err(self.out_of_time());
        }
        Ok(groups.iter().find_map(pointing_of))
    }
}
