//! Mappings and the results of changing them.

use std::collections::BTreeMap;

use berth_proto::v1;

use crate::common::{CapacityWarning, Header};
use crate::format::{each, millis, text, time};
use crate::names::Name;

documents! {
    /// A device's directory entry.
    Mapping(mapping: &v1::Mapping) {
        device_id: String = mapping.device_id.clone(),
        hub: Option<String> = text(&mapping.hub),
        stamp: Option<String> = text(&mapping.stamp),
        status: Name<v1::MappingStatus> = Name::new(mapping.status),
        /// Fencing token. It rises with each change of hub or status.
        epoch: u64 = mapping.epoch,
        revision: u64 = mapping.revision,
        origin: Name<v1::Origin> = Name::new(mapping.origin),
        evidence: Option<Evidence> = mapping.evidence.as_ref().map(Evidence::new),
        labels: BTreeMap<String, String> = mapping.labels.clone(),
        /// DPS ID scope.
        scope: Option<String> = text(&mapping.scope),
        registration_id: Option<String> = text(&mapping.registration_id),
        r#move: Option<Move> = mapping.r#move.as_ref().map(Move::new),
    }

    /// A mapping and the revision at which it was read.
    Device(mapping: &v1::Mapping, header: &Option<v1::ResponseHeader>) {
        #[serde(flatten)]
        mapping: Mapping = Mapping::new(mapping),
        header: Option<Header> = Header::of(header),
    }

    /// Source and time of the evidence for a mapping's hub.
    Evidence(evidence: &v1::Evidence) {
        source: Name<v1::EvidenceSource> = Name::new(evidence.source),
        time: Option<String> = time(evidence.time),
    }

    /// A device's move within a migration.
    Move(active: &v1::Move) {
        migration: String = active.migration.clone(),
        from: String = active.from.clone(),
        to: String = active.to.clone(),
        phase: Name<v1::MemberPhase> = Name::new(active.phase),
        /// Suggested delay before the next lookup.
        retry_after_ms: Option<u64> = active.retry_after.as_ref().map(millis),
        /// True during a rollback.
        returning: bool = active.returning,
    }

    /// The result of creating or changing a device.
    Assigned(device_id: &str, dry_run: bool, response: &v1::AssignResponse) {
        device_id: String = device_id.to_owned(),
        epoch: u64 = response.epoch,
        created: bool = response.created,
        /// True if the hub or status changed.
        moved: bool = response.moved,
        dry_run: bool = dry_run,
        warnings: Vec<CapacityWarning> = each(&response.warnings, CapacityWarning::new),
        header: Option<Header> = Header::of(&response.header),
    }

    /// The result of removing a device.
    Removed(device_id: &str, dry_run: bool, response: &v1::RemoveResponse) {
        device_id: String = device_id.to_owned(),
        /// The mapping's last epoch.
        epoch: u64 = response.epoch,
        dry_run: bool = dry_run,
        header: Option<Header> = Header::of(&response.header),
    }
}
