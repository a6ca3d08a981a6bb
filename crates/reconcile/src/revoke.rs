//! Revokes one device: it closes DPS, and each identity that Berth can attribute to the device.
//!
//! A revocation stores no progress. Each step reads before it writes, so the operator repeats one that was interrupted.

mod dps;
mod hubs;

use std::collections::BTreeSet;

use berth_core::{DeviceId, HubNo, Mapping};
use berth_io::Secret;
use berth_proto::v1::revoked_place::Place;
use berth_proto::v1::{RevocationState, RevokedPlace};

use crate::leader::Leader;
use crate::outcome::{FailureCause, QueryError, QueryResult};

pub struct Revocation<'a> {
    pub leader: &'a Leader,
    pub device: &'a DeviceId,
    pub mapping: &'a Mapping,
    pub reason: &'a str,
    pub is_dry_run: bool,
}

impl Revocation<'_> {
    /// Returns DPS, followed by each hub that has the device or could not be read. It does not change the mapping.
    pub async fn run(&self) -> QueryResult<Vec<RevokedPlace>> {
        let term = &self.leader.term;
        if let Some(delay) = term.azure.write_delay().filter(|_| !self.is_dry_run) {
            term.azure.sleep(delay).await?;
        }
        let mut own = self.own_hubs().await?;
        // A DPS instance that hangs must not keep the device connected.
        let (mut dps, mut found) = tokio::join!(self.close_dps(), self.close_own(&own));
        let unchanged = found.len();
        if let Some((hub, is_recent)) = self.settled_hub(&mut dps).await {
            // A registration that began before the enrollment was disabled gives the device an enabled identity.
            let again = if is_recent { &own | &BTreeSet::from([hub]) } else { &BTreeSet::from([hub]) - &own };
            own.insert(hub);
            found.extend(self.close_own(&again).await);
        }
        let mut credentials: Vec<Secret> = dps.keys;
        credentials.extend(found.iter().flat_map(|hub| hub.credentials.clone()));
        let is_located = dps.is_known || found.iter().any(|hub| hub.has_identity);
        let mut places = vec![dps.place];
        places.extend(hubs::last_results(found, unchanged));
        places.extend(self.close_copies(&own, &credentials, is_located).await);
        term.cache.forget_finding(self.device);
        term.cache.forget_enrollment(self.device);
        Ok(places)
    }

    /// Returns the hubs at which an identity with the device's ID is the device's.
    async fn own_hubs(&self) -> QueryResult<BTreeSet<HubNo>> {
        let snapshot = self.leader.term.directory.newest();
        let (device, mapping) = (self.device.clone(), self.mapping.clone());
        let find = move || {
            let (topology, migrations) = (snapshot.topology(), snapshot.migrations());
            let mut hubs = BTreeSet::from_iter(mapping.hub);
            hubs.extend(mapping.member.iter().flat_map(|member| [member.source, member.target]));
            // Azure has not confirmed a switched device, so it may still be at either hub of that migration.
            let switched_by = snapshot.counted_unreachable_by(device.as_str(), &mapping);
            for no in switched_by.into_iter().chain(migrations.stranded_by(topology, &mapping)) {
                hubs.extend(snapshot.member_hubs(no, device.as_str())?.into_iter().flatten());
            }
            for source in migrations.lost_sources(topology) {
                let pair = snapshot.member_hubs(source.migration.head.no, device.as_str())?;
                hubs.extend(pair.map(|[from, _]| from).filter(|from| *from == source.hub.no));
            }
            Ok::<_, berth_store::machine::RowDamage>(hubs)
        };
        berth_edge::scan_pool::run(find).await.map_err(QueryError::temporary)?.map_err(QueryError::temporary)
    }

    fn disabled(&self, what: &str) -> String {
        format!("{} {what}", if self.is_dry_run { "would disable" } else { "disabled" })
    }
}

fn place(place: Place, state: RevocationState, detail: String) -> RevokedPlace {
    RevokedPlace { place: Some(place), state: state.into(), detail, command: String::new() }
}

/// Returns true if the operator has to use `az`, because a repeat would fail in the same way.
fn needs_operator(error: &QueryError) -> bool {
    error.cause.is_closed_hub()
        || matches!(
            error.cause,
            FailureCause::NoDpsAccess | FailureCause::Permanent | FailureCause::InvalidResponse
        )
}
