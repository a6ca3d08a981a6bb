//! Drift, sweeps and Azure budgets.

use std::collections::BTreeMap;

use berth_proto::v1;
use v1::azure_budget::Place;

use crate::azure_advice;
use crate::common::{CapacityWarning, Header};
use crate::device::Mapping;
use crate::format::{each, millis, nonzero, text, time};
use crate::names::{self, Name};

documents! {
    /// A mismatch between the directory and Azure.
    Drift(record: &v1::DriftRecord) {
        device_id: String = record.device_id.clone(),
        class: Name<v1::DriftClass> = Name::new(record.class),
        /// The directory's side.
        ours: DriftSide = DriftSide::new(record.ours.as_ref()),
        /// Azure's side.
        theirs: DriftSide = DriftSide::new(record.theirs.as_ref()),
        /// True if `theirs` is a second identity, and not the device's registration.
        second_identity: bool = record.second_identity,
        /// Set if the device is disabled and the second identity is not.
        advice: Option<String> = azure_advice::for_revoked(record),
        since: Option<String> = time(record.since),
        scope: Option<String> = text(&record.scope),
        resolutions: Vec<Name<v1::DriftResolution>> = each(&record.resolutions, |how| Name::new(*how)),
    }

    DriftSide(side: Option<&v1::DriftSide>) {
        hub: Option<String> = side.and_then(|side| text(&side.hub)),
        status: Option<Name<v1::MappingStatus>> = side.and_then(|side| side.status).map(Name::new),
    }

    /// The result of comparing one device with Azure.
    Reconciled(device_id: &str, response: &v1::ReconcileDeviceResponse, explained: Option<&v1::ExplainDeviceResponse>) {
        /// Null if the directory lacks the device.
        diagnosis: Option<Diagnosis> = explained.map(Diagnosis::new),
        device_id: String = device_id.to_owned(),
        finding: Name<v1::ReportFinding> = Name::new(response.finding),
        negative: Option<Name<v1::NegativeKind>> = Name::optional(response.negative),
        mapping: Option<Mapping> = response.mapping.as_ref().map(Mapping::new),
        drift: Option<Drift> = response.drift.as_ref().map(Drift::new),
        others: Vec<Drift> = each(&response.others, Drift::new),
        problem: Option<String> = text(&response.problem),
        again_after_ms: Option<u64> = response.again_after.as_ref().map(millis),
        header: Option<Header> = Header::of(&response.header),
    }

    /// Says whether calls can reach a device, and why not.
    Diagnosis(response: &v1::ExplainDeviceResponse) {
        /// A stable identifier, such as `CONNECTED` or `HUB_DOWN`. Later releases may add kinds.
        kind: String = response.kind.clone(),
        summary: String = response.summary.clone(),
        next_step: String = response.next_step.clone(),
    }

    /// The result of resolving a device's drift.
    Resolved(device_id: &str, dry_run: bool, response: &v1::ResolveDriftResponse) {
        device_id: String = device_id.to_owned(),
        end: Name<v1::DriftEnd> = Name::new(response.end),
        epoch: Option<u64> = nonzero(response.epoch),
        dry_run: bool = dry_run,
        warnings: Vec<CapacityWarning> = each(&response.warnings, CapacityWarning::new),
        /// Set if a disabled enrollment was adopted, because the status of the identity prevails.
        azure_warning: Option<&'static str> = response.azure_prevails.then_some(azure_advice::STATUS_WARNING),
        header: Option<Header> = Header::of(&response.header),
    }

    /// A comparison of many devices with Azure's listings.
    Sweep(sweep: &v1::Sweep) {
        number: u64 = sweep.number,
        state: Name<v1::SweepState> = Name::new(sweep.state),
        phase: Option<Name<v1::SweepPhase>> = Name::optional(sweep.phase),
        began: Option<String> = time(sweep.began),
        ended: Option<String> = time(sweep.ended),
        scope: Option<String> = text(&sweep.scope),
        hub: Option<String> = text(&sweep.hub),
        pages: u64 = sweep.pages,
        pages_expected: u64 = sweep.pages_expected,
        rows: u64 = sweep.rows,
        odd_rows: u64 = sweep.odd_rows,
        distrusted_listings: u64 = sweep.distrusted_listings,
        walked: u64 = sweep.walked,
        waiting: u64 = sweep.waiting,
        verified: u64 = sweep.verified,
        /// Number of devices by drift class.
        found: BTreeMap<&'static str, u64> =
            sweep.found.iter().map(|found| (names::drift(found.class), found.count)).collect(),
        repaired: u64 = sweep.repaired,
        adopted: u64 = sweep.adopted,
        released: u64 = sweep.released,
        enforced: u64 = sweep.enforced,
        unverified: u64 = sweep.unverified,
        problems: Vec<String> = sweep.problems.clone(),
        left_ms: Option<u64> = sweep.left.as_ref().map(millis),
    }

    /// Berth's share of the calls that a DPS instance or hub allows.
    AzureBudget(budget: &v1::AzureBudget) {
        /// `HUB` or `SCOPE`.
        kind: &'static str = match budget.place {
            Some(Place::Hub(_)) => "HUB",
            Some(Place::Scope(_)) => "SCOPE",
            None => "UNKNOWN",
        },
        name: Option<String> = budget.place.as_ref().and_then(|(Place::Hub(name) | Place::Scope(name))| text(name)),
        share_percent: u32 = budget.share_percent,
        per_minute: u64 = budget.per_minute,
        left: u64 = budget.left,
        closed_until: Option<String> = time(budget.closed_until),
        read_through_per_minute: Option<u64> =
            matches!(budget.place, Some(Place::Scope(_))).then_some(budget.read_through_per_minute),
    }
}

/// Describes the effect of resolving drift.
pub fn describe_end(end: v1::DriftEnd) -> &'static str {
    match end {
        v1::DriftEnd::Adopted => "directory updated to match Azure",
        v1::DriftEnd::Enforced => "enrollment updated to match the directory; the device must register again",
        v1::DriftEnd::Settled => "Azure and the directory already match",
        v1::DriftEnd::Dismissed | v1::DriftEnd::Unspecified => "drift record dismissed",
    }
}
