//! The state of one verification: its evidence, its times, and the text of its first failure.

use std::time::Duration;

use berth_core::reconcile::{Conclusion, DpsReading, Evidence, Readings, VerifyTrigger};
use berth_core::{HubName, Mapping, Topology};

use crate::outcome::{FailureCause, QueryError, TOO_EARLY};

/// Cache time of a conclusion that lacks a reading.
pub(super) const INCOMPLETE_TTL: Duration = Duration::from_secs(5);
/// The same if DPS has refused the credential. That lasts until an operator acts, and each check reads every hub.
const REFUSED_TTL: Duration = Duration::from_secs(30);

pub(super) struct Check {
    pub(super) trigger: VerifyTrigger,
    pub(super) evidence: Evidence,
    pub(super) started_ms: u64,
    /// The time by which the mapped hub has been read.
    pub(super) hub_read_ms: u64,
    /// See [`Readings::first_miss_ms`]. It is zero until this check has noted its miss.
    pub(super) first_miss_ms: u64,
    /// Describes the first failed reading.
    failure: Option<String>,
    pub(super) failure_ttl: Duration,
}

impl Check {
    pub(super) fn new(trigger: VerifyTrigger, started_ms: u64) -> Self {
        Self {
            trigger,
            evidence: Evidence::default(),
            started_ms,
            hub_read_ms: started_ms,
            first_miss_ms: 0,
            failure: None,
            failure_ttl: INCOMPLETE_TTL,
        }
    }

    pub(super) fn add_failed_scope(&mut self, error: QueryError) {
        self.evidence.add_scope(DpsReading::Failed);
        if error.cause == FailureCause::NoDpsAccess {
            self.failure_ttl = REFUSED_TTL;
        }
        self.describe_failure(error);
    }

    pub(super) fn describe_failure(&mut self, error: QueryError) {
        self.failure.get_or_insert(error.problem);
    }

    pub(super) fn readings(&self, topology: &Topology, mapping: &Mapping) -> Readings {
        let readings = self.evidence.readings(topology, mapping);
        Readings { started_ms: self.started_ms, first_miss_ms: self.first_miss_ms, ..readings }
    }

    /// Returns the first failed reading, for a caller that needs no proof of the absence.
    pub(super) fn failure(&self) -> Option<(Conclusion, String)> {
        Some((Conclusion::Unread, QueryError::temporary(self.failure.as_ref()?).problem))
    }

    pub(super) fn problem(&self, conclusion: Conclusion, other_hub: Option<&HubName>) -> String {
        let problem = match (conclusion, other_hub, &self.failure) {
            (_, Some(hub), Some(failure)) => {
                format!("hub `{hub}` has the device, but a check has failed: {failure}")
            }
            (_, Some(hub), None) => seen_at(hub),
            (_, None, Some(failure)) => failure.clone(),
            (Conclusion::Unread, ..) => "the check has omitted a required reading".to_owned(),
            (Conclusion::Expected, ..) => "the device has not arrived at its new hub".to_owned(),
            (Conclusion::TooEarly, ..) => TOO_EARLY.to_owned(),
            (Conclusion::Gone(gone), ..) if !gone.is_proven() => {
                "the device is in no scope with a DPS host, and Berth can read no hub".to_owned()
            }
            _ => String::new(),
        };
        QueryError::temporary(problem).problem
    }
}

pub(super) fn seen_at(hub: &HubName) -> String {
    format!("hub `{hub}` has the device; see `berth reconcile device`")
}
