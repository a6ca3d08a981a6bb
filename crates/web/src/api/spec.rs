//! The specification of a new migration. It has the same fields as a migration's `spec`.

use std::collections::BTreeMap;

use berth_json::migration::Place;
use berth_json::names::Name;
use berth_json::parse;
use berth_proto::v1;
use v1::migration_spec::Population;

use super::call::inputs;
use crate::problem::Problem;

inputs! {
    pub(super) struct SpecInput {
        /// The default is `HANDOVER`.
        mode: Option<Name<v1::MigrationMode>>,
        /// True if the members come from a list. Use either this or `selector`.
        #[serde(default)]
        listed: bool,
        selector: Option<SelectorInput>,
        target: Place,
        /// Wave sizes such as `100`, `5%` or `rest`. Remaining members form a final wave.
        #[serde(default)]
        waves: Vec<String>,
        /// Routes to switch to the target stamp.
        #[serde(default)]
        routes: Vec<String>,
        #[serde(default)]
        traffic: Vec<TrafficInput>,
        #[serde(default)]
        cordon_source: bool,
        /// Reserves capacity beyond the target's hard limit.
        #[serde(default)]
        overcommit: bool,
        /// The leader stages, starts and completes the migration.
        #[serde(default)]
        automatic: bool,
        ramp: Option<RampInput>,
    }

    /// Selects the devices that match every field that is set.
    #[derive(Default)]
    #[serde(default)]
    struct SelectorInput {
        hub: Option<String>,
        stamp: Option<String>,
        scope: Option<String>,
        labels: BTreeMap<String, String>,
        status: Option<Name<v1::MappingStatus>>,
        /// Selects a deterministic sample, such as `5%`.
        percent: Option<String>,
        /// Required if no other field limits the selection.
        everything: bool,
    }

    /// Percentages are written as `5%`.
    #[derive(Default)]
    #[serde(default)]
    struct RampInput {
        /// Maximum devices per minute.
        rate: Option<u32>,
        ready: Option<String>,
        abort_failed: Option<String>,
        abort_late: Option<String>,
        late_after_seconds: Option<u32>,
        abort_rolls_back: bool,
        /// A direct method that makes a device register again.
        nudge: Option<String>,
        nudge_property: Option<String>,
    }

    /// A change to a Traffic Manager endpoint.
    pub(super) struct TrafficInput {
        subscription: String,
        resource_group: String,
        profile: String,
        kind: Name<v1::TrafficEndpointKind>,
        endpoint: String,
        weight: Option<u32>,
        enabled: Option<bool>,
    }
}

impl SpecInput {
    pub(super) fn into_message(self) -> Result<v1::MigrationSpec, Problem> {
        let population = match (self.listed, self.selector) {
            (true, None) => Population::Listed(v1::ListedPopulation {}),
            (false, Some(selector)) => Population::Selector(selector.into_message()?),
            _ => {
                return Err(Problem::invalid("spec.selector", "set either `selector` or `\"listed\": true`"));
            }
        };
        let waves = parse::waves(self.waves.iter().map(String::as_str));
        Ok(v1::MigrationSpec {
            mode: self.mode.map_or(v1::MigrationMode::Handover.into(), Name::number),
            population: Some(population),
            target: Some(self.target.into_message()),
            waves: waves.map_err(|problem| Problem::invalid("spec.waves", problem))?,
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
    fn into_message(self) -> Result<v1::DeviceSelector, Problem> {
        let percent = self.percent.as_deref().map(parse::percent).transpose();
        Ok(v1::DeviceSelector {
            hub: self.hub.unwrap_or_default(),
            stamp: self.stamp.unwrap_or_default(),
            scope: self.scope.unwrap_or_default(),
            labels: self.labels,
            status: self.status.map_or(0, Name::number),
            basis_points: percent
                .map_err(|problem| Problem::invalid("spec.selector.percent", problem))?
                .unwrap_or(0),
            everything: self.everything,
        })
    }
}

impl RampInput {
    fn into_message(self) -> Result<v1::MigrationRamp, Problem> {
        let share = |field: &str, text: Option<String>| {
            let parsed = text.as_deref().map(parse::share).transpose();
            parsed.map_err(|problem| Problem::invalid(format_args!("spec.ramp.{field}"), problem))
        };
        let rule = v1::AbortRule {
            failed_basis_points: share("abort_failed", self.abort_failed)?,
            late_basis_points: share("abort_late", self.abort_late)?,
            late_after: self
                .late_after_seconds
                .map(|seconds| prost_types::Duration { seconds: seconds.into(), nanos: 0 }),
            roll_back: self.abort_rolls_back,
        };
        Ok(v1::MigrationRamp {
            devices_per_minute: self.rate.unwrap_or_default(),
            ready_basis_points: share("ready", self.ready)?,
            abort: (rule != v1::AbortRule::default()).then_some(rule),
            nudge_method: self.nudge.unwrap_or_default(),
            nudge_property: self.nudge_property.unwrap_or_default(),
        })
    }
}

impl TrafficInput {
    pub(super) fn into_message(self) -> v1::TrafficStep {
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
