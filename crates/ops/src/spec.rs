//! The specification of a new migration. It has the same fields as a migration's `spec`.
//!
//! The HTTP API decodes these types, so their comments appear in the OpenAPI document. The command line and the console
//! fill them from flags and from a form.

use std::collections::BTreeMap;

use berth_json::migration::Place;
use berth_json::names::Name;
use berth_json::parse;
use berth_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, de};
use v1::migration_spec::Population;

/// An invalid field. The caller reports it under the name that the user knows.
#[derive(Debug)]
pub struct Invalid {
    /// A path in [`SpecInput`], such as `ramp.ready`.
    pub field: &'static str,
    pub problem: String,
}

impl Invalid {
    fn new(field: &'static str, problem: impl Into<String>) -> Self {
        Self { field, problem: problem.into() }
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SpecInput {
    /// The default is `HANDOVER`.
    pub mode: Option<Name<v1::MigrationMode>>,
    /// True if the members come from a list. Use either this or `selector`.
    #[serde(default)]
    pub listed: bool,
    pub selector: Option<SelectorInput>,
    pub target: Place,
    /// Wave sizes such as `100`, `5%` or `rest`. Remaining members form a final wave.
    #[serde(default)]
    pub waves: Vec<String>,
    /// Routes to switch to the target stamp.
    #[serde(default)]
    pub routes: Vec<String>,
    #[serde(default)]
    pub traffic: Vec<TrafficInput>,
    #[serde(default)]
    pub cordon_source: bool,
    /// Reserves capacity beyond the target's hard limit.
    #[serde(default)]
    pub overcommit: bool,
    /// The leader stages, starts and completes the migration.
    #[serde(default)]
    pub automatic: bool,
    pub ramp: Option<RampInput>,
    /// Lets devices register at the target while the source is down. Valid only for an evacuation.
    #[serde(default)]
    pub source_lost: bool,
    /// Kinds of risk that the move may take, such as `MODULES`.
    #[serde(default)]
    pub accept: Vec<String>,
}

/// Selects the devices that match every field that is set.
#[derive(Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SelectorInput {
    pub hub: Option<String>,
    pub stamp: Option<String>,
    pub scope: Option<String>,
    #[serde(deserialize_with = "distinct_labels")]
    pub labels: BTreeMap<String, String>,
    pub status: Option<Name<v1::MappingStatus>>,
    /// Selects a deterministic sample, such as `5%`.
    pub percent: Option<String>,
    /// Required if no other field limits the selection.
    pub everything: bool,
}

/// Refuses a key with two values. serde's own map would keep the last.
fn distinct_labels<'de, D: Deserializer<'de>>(input: D) -> Result<BTreeMap<String, String>, D::Error> {
    struct Labels;
    impl<'de> de::Visitor<'de> for Labels {
        type Value = BTreeMap<String, String>;

        fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            formatter.write_str("a map")
        }

        fn visit_map<A: de::MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let pairs: Result<Vec<_>, _> = std::iter::from_fn(|| map.next_entry().transpose()).collect();
            parse::distinct_labels(pairs?).map_err(de::Error::custom)
        }
    }
    input.deserialize_map(Labels)
}

/// Percentages are written as `5%`.
#[derive(Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RampInput {
    /// Maximum devices per minute.
    pub rate: Option<u32>,
    pub ready: Option<String>,
    pub abort_failed: Option<String>,
    pub abort_late: Option<String>,
    pub late_after_seconds: Option<u32>,
    pub abort_rolls_back: bool,
    /// A direct method that makes a device register again.
    pub nudge: Option<String>,
    pub nudge_property: Option<String>,
}

/// A change to a Traffic Manager endpoint.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TrafficInput {
    pub subscription: String,
    pub resource_group: String,
    pub profile: String,
    pub kind: Name<v1::TrafficEndpointKind>,
    pub endpoint: String,
    pub weight: Option<u32>,
    pub enabled: Option<bool>,
}

impl SpecInput {
    pub fn into_message(self) -> Result<v1::MigrationSpec, Invalid> {
        let population = match (self.listed, self.selector) {
            (true, None) => Population::Listed(v1::ListedPopulation {}),
            (false, Some(selector)) => Population::Selector(selector.into_message()?),
            _ => {
                return Err(Invalid::new("selector", "set either `selector` or `\"listed\": true`"));
            }
        };
        let waves = parse::waves(self.waves.iter().map(String::as_str));
        Ok(v1::MigrationSpec {
            source_lost: self.source_lost,
            accept: self.accept,
            mode: self.mode.map_or(v1::MigrationMode::Handover.into(), Name::number),
            population: Some(population),
            target: Some(self.target.into_message()),
            waves: waves.map_err(|problem| Invalid::new("waves", problem))?,
            routes: self.routes,
            cordon_source: self.cordon_source,
            overcommit: self.overcommit,
            automatic: self.automatic,
            ramp: self.ramp.map(RampInput::into_message).transpose()?,
            traffic: self.traffic.into_iter().map(TrafficInput::into_message).collect(),
        })
    }
}

impl SelectorInput {
    fn into_message(self) -> Result<v1::DeviceSelector, Invalid> {
        let percent = self.percent.as_deref().map(parse::percent).transpose();
        let given = |field: &'static str, name: Option<String>| match name.as_deref() {
            Some("") => Err(Invalid::new(field, "is empty; give it a value, or omit it".to_owned())),
            _ => Ok(name.unwrap_or_default()),
        };
        Ok(v1::DeviceSelector {
            hub: given("selector.hub", self.hub)?,
            stamp: given("selector.stamp", self.stamp)?,
            scope: given("selector.scope", self.scope)?,
            labels: self.labels,
            status: self.status.map_or(0, Name::number),
            basis_points: percent.map_err(|problem| Invalid::new("selector.percent", problem))?.unwrap_or(0),
            everything: self.everything,
        })
    }
}

impl RampInput {
    pub fn into_message(self) -> Result<v1::MigrationRamp, Invalid> {
        let share = |field: &'static str, text: Option<String>| {
            let parsed = text.as_deref().map(parse::share).transpose();
            parsed.map_err(|problem| Invalid::new(field, problem))
        };
        let rule = v1::AbortRule {
            failed_basis_points: share("ramp.abort_failed", self.abort_failed)?,
            late_basis_points: share("ramp.abort_late", self.abort_late)?,
            late_after: self
                .late_after_seconds
                .map(|seconds| prost_types::Duration { seconds: seconds.into(), nanos: 0 }),
            roll_back: self.abort_rolls_back,
        };
        Ok(v1::MigrationRamp {
            devices_per_minute: self.rate.unwrap_or_default(),
            ready_basis_points: share("ramp.ready", self.ready)?,
            abort: (rule != v1::AbortRule::default()).then_some(rule),
            nudge_method: self.nudge.unwrap_or_default(),
            nudge_property: self.nudge_property.unwrap_or_default(),
            ..Default::default()
        })
    }
}

impl TrafficInput {
    pub fn into_message(self) -> v1::TrafficStep {
        let Self { subscription, resource_group, profile, kind, endpoint, weight, enabled } = self;
        v1::TrafficStep {
            subscription,
            resource_group,
            profile,
            kind: kind.number(),
            endpoint,
            weight,
            enabled,
        }
    }
}
