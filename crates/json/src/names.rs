//! Names of enum values. They omit the protobuf prefix: `MAPPING_STATUS_ASSIGNED` is `ASSIGNED`.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;

use berth_proto::v1;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// No enum of the API has a larger number.
const NUMBER_MAX: i32 = 63;
/// The member phase `ARRIVED`, in words that also hold during a rollback.
pub const UNCONFIRMED: &str = "switched, not confirmed";

/// An enum of `berth.v1`.
pub trait ApiEnum {
    const TYPE_NAME: &'static str;

    /// Returns `None` for a number that this release does not know.
    fn name_of(number: i32) -> Option<&'static str>;
}

/// Describes a member's phase for people. `ARRIVED` would suggest that the device itself is at its target.
pub fn describe_member_phase(number: i32, is_returning: bool) -> &'static str {
    match v1::MemberPhase::try_from(number) {
        Ok(v1::MemberPhase::Arrived) if is_returning => UNCONFIRMED,
        Ok(v1::MemberPhase::Arrived) => "switched, not yet registered",
        _ => member_phase(number),
    }
}

pub fn describe_straggler(reason: v1::StragglerReason) -> Option<&'static str> {
    Some(match reason {
        v1::StragglerReason::Unspecified => return None,
        v1::StragglerReason::NotTold => "its enrollment was not updated",
        v1::StragglerReason::NotCome => "it did not register again",
        v1::StragglerReason::NotAgreed => {
            "Azure did not confirm its arrival or, after a rollback, its return"
        }
        v1::StragglerReason::NoLever => "Berth cannot control its DPS assignment",
        v1::StragglerReason::CameOnline => "it first registered during the migration, so it stays assigned",
    })
}

/// Converts `ROLLING_BACK` to `rolling back`.
pub fn words(name: impl fmt::Display) -> String {
    let words = name.to_string().to_lowercase().replace('_', " ");
    words.replace("dps", "DPS").replace("iot edge", "IoT Edge").replace("cut over", "cut-over")
}

/// Implements [`ApiEnum`], and defines a function that returns the name of a number.
macro_rules! names {
    ($($function:ident($kind:ident) strips $prefix:literal;)+) => {$(
        impl ApiEnum for v1::$kind {
            const TYPE_NAME: &'static str = stringify!($kind);

            fn name_of(number: i32) -> Option<&'static str> {
                Self::try_from(number).ok()?.as_str_name().strip_prefix($prefix)
            }
        }

        pub fn $function(number: i32) -> &'static str {
            Name::<v1::$kind>::new(number).as_str()
        }
    )+};
}

names! {
    status(MappingStatus) strips "MAPPING_STATUS_";
    origin(Origin) strips "ORIGIN_";
    source(EvidenceSource) strips "EVIDENCE_SOURCE_";
    accept_state(AcceptState) strips "ACCEPT_STATE_";
    negative_kind(NegativeKind) strips "NEGATIVE_KIND_";
    role(NodeRole) strips "NODE_ROLE_";
    tier(HubTier) strips "HUB_TIER_";
    repair(RepairRule) strips "REPAIR_RULE_";
    change(ChangeKind) strips "CHANGE_KIND_";
    finding(ReportFinding) strips "REPORT_FINDING_";
    drift(DriftClass) strips "DRIFT_CLASS_";
    drift_end(DriftEnd) strips "DRIFT_END_";
    sweep_state(SweepState) strips "SWEEP_STATE_";
    sweep_phase(SweepPhase) strips "SWEEP_PHASE_";
    resolution(DriftResolution) strips "DRIFT_RESOLUTION_";
    object(TopologyKind) strips "TOPOLOGY_KIND_";
    migration_mode(MigrationMode) strips "MIGRATION_MODE_";
    migration_phase(MigrationPhase) strips "MIGRATION_PHASE_";
    member_phase(MemberPhase) strips "MEMBER_PHASE_";
    member_outcome(MemberOutcome) strips "MEMBER_OUTCOME_";
    member_twin(MemberTwin) strips "MEMBER_TWIN_";
    revocation_state(RevocationState) strips "REVOCATION_STATE_";
    straggler_reason(StragglerReason) strips "STRAGGLER_REASON_";
    check_status(CheckStatus) strips "CHECK_STATUS_";
    risk_severity(RiskSeverity) strips "RISK_SEVERITY_";
    plan_conflict(PlanConflictClass) strips "PLAN_CONFLICT_CLASS_";
    traffic_kind(TrafficEndpointKind) strips "TRAFFIC_ENDPOINT_KIND_";
    traffic_stage(TrafficStage) strips "TRAFFIC_STAGE_";
    cost_row(CostRowKind) strips "COST_ROW_KIND_";
    plan_limit(PlanLimitKind) strips "PLAN_LIMIT_KIND_";
    tls_mode(TlsMode) strips "TLS_MODE_";
    observation(HubObservation) strips "HUB_OBSERVATION_";
    on_error(OnError) strips "ON_ERROR_";
    doubt(Doubt) strips "DOUBT_";
    operation_kind(OperationKind) strips "OPERATION_KIND_";
}

/// A value of `E` that is written as its name. Parsing ignores case and accepts `-` for `_`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Name<E>(i32, PhantomData<E>);

impl<E: ApiEnum> Name<E> {
    pub fn new(number: i32) -> Self {
        Self(number, PhantomData)
    }

    /// Returns `None` for the unspecified value.
    pub fn optional(number: i32) -> Option<Self> {
        (number != 0).then(|| Self::new(number))
    }

    /// Returns all values except the unspecified one.
    pub fn all() -> impl Iterator<Item = Self> {
        (1..=NUMBER_MAX).filter(|number| E::name_of(*number).is_some()).map(Self::new)
    }

    pub fn parse(text: &str) -> Option<Self> {
        let text = text.replace('-', "_");
        Self::all().find(|name| name.as_str().eq_ignore_ascii_case(&text))
    }

    pub fn number(self) -> i32 {
        self.0
    }

    pub fn as_str(&self) -> &'static str {
        E::name_of(self.0).unwrap_or("UNKNOWN")
    }

    fn choices() -> Vec<&'static str> {
        Self::all().map(|name| name.as_str()).collect()
    }
}

impl<E: ApiEnum> fmt::Display for Name<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl<E: ApiEnum> Serialize for Name<E> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de, E: ApiEnum> Deserialize<'de> for Name<E> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text).ok_or_else(|| {
            serde::de::Error::custom(format!("`{text}` is not one of {}", Self::choices().join(", ")))
        })
    }
}

impl<E: ApiEnum> JsonSchema for Name<E> {
    fn schema_name() -> Cow<'static, str> {
        E::TYPE_NAME.into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "string", "enum": Self::choices() })
    }
}
