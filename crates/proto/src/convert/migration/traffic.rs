//! Conversions for the Traffic Manager steps of a migration and their state.

use std::time::Duration;

use berth_core::migration::{
    EndpointKind, EndpointSetting, Migration, TRAFFIC_STEPS_MAX, TrafficBaseline, TrafficProfile,
    TrafficStage, TrafficState, TrafficStep, WEIGHT_MAX,
};
use berth_core::{ArmName, Timestamp};

use super::super::{Violations, duration_message};
use super::time_message;
use crate::v1;

pub(super) fn traffic_from(
    violations: &mut Violations,
    field: &str,
    steps: &[v1::TrafficStep],
) -> Option<Vec<TrafficStep>> {
    if steps.len() > TRAFFIC_STEPS_MAX {
        violations.add(field, format!("{} endpoints; at most {TRAFFIC_STEPS_MAX} are allowed", steps.len()));
        return None;
    }
    let read = |(n, step): (usize, &v1::TrafficStep)| step_from(violations, &format!("{field}[{n}]"), step);
    steps.iter().enumerate().map(read).collect::<Vec<_>>().into_iter().collect()
}

fn step_from(violations: &mut Violations, field: &str, step: &v1::TrafficStep) -> Option<TrafficStep> {
    let v = violations;
    let path = |part: &str| format!("{field}.{part}");
    let subscription = v.check(path("subscription"), ArmName::parse(&step.subscription));
    let resource_group = v.check(path("resource_group"), ArmName::parse(&step.resource_group));
    let profile = v.check(path("profile"), ArmName::parse(&step.profile));
    let endpoint = v.check(path("endpoint"), ArmName::parse(&step.endpoint));
    let kind = match step.kind() {
        v1::TrafficEndpointKind::Azure => Some(EndpointKind::Azure),
        v1::TrafficEndpointKind::External => Some(EndpointKind::External),
        v1::TrafficEndpointKind::Nested => Some(EndpointKind::Nested),
        v1::TrafficEndpointKind::Unspecified => {
            v.add(path("kind"), "is missing; expected AZURE, EXTERNAL or NESTED");
            None
        }
    };
    let parse_weight = |weight: u32| {
        let valid = u16::try_from(weight).ok().filter(|weight| (1..=WEIGHT_MAX).contains(weight));
        valid.ok_or_else(|| {
            format!("is {weight}; expected 1 to {WEIGHT_MAX}; to send no traffic, set `enabled` = false")
        })
    };
    let weight = match step.weight {
        Some(weight) => v.check(path("weight"), parse_weight(weight)).map(Some),
        None => Some(None),
    };
    if step.weight.is_none() && step.enabled.is_none() {
        v.add(path("weight"), "is missing; set `weight`, `enabled` or both");
        return None;
    }
    Some(TrafficStep {
        profile: TrafficProfile {
            subscription: subscription?,
            resource_group: resource_group?,
            profile: profile?,
        },
        kind: kind?,
        endpoint: endpoint?,
        change: EndpointSetting { weight: weight?, is_enabled: step.enabled },
    })
}

pub(super) fn step_message(step: &TrafficStep) -> v1::TrafficStep {
    let kind = match step.kind {
        EndpointKind::Azure => v1::TrafficEndpointKind::Azure,
        EndpointKind::External => v1::TrafficEndpointKind::External,
        EndpointKind::Nested => v1::TrafficEndpointKind::Nested,
    };
    v1::TrafficStep {
        subscription: step.profile.subscription.to_string(),
        resource_group: step.profile.resource_group.to_string(),
        profile: step.profile.profile.to_string(),
        kind: kind.into(),
        endpoint: step.endpoint.to_string(),
        weight: step.change.weight.map(u32::from),
        enabled: step.change.is_enabled,
    }
}

pub(super) fn traffic_messages(migration: &Migration) -> Vec<v1::MigrationTraffic> {
    migration.traffic().map(|(_, step, state)| traffic_message(step, state)).collect()
}

fn traffic_message(step: &TrafficStep, state: TrafficState) -> v1::MigrationTraffic {
    let stage = match state.stage {
        TrafficStage::Waiting => v1::TrafficStage::Waiting,
        TrafficStage::Intended => v1::TrafficStage::Intended,
        TrafficStage::Done => v1::TrafficStage::Done,
        TrafficStage::Returning => v1::TrafficStage::Returning,
        TrafficStage::Returned => v1::TrafficStage::Returned,
        TrafficStage::LeftAlone => v1::TrafficStage::LeftAlone,
    };
    let before = |before: TrafficBaseline| v1::TrafficBefore {
        weight: before.setting.weight.map(u32::from),
        enabled: before.setting.is_enabled,
        ttl: Some(seconds_message(before.ttl_seconds)),
    };
    v1::MigrationTraffic {
        step: Some(step_message(step)),
        stage: stage.into(),
        before: state.before.map(before),
        time: (state.at != Timestamp(0)).then(|| time_message(state.at)),
        waits_until: state.dns_expiry().map(time_message),
        trouble: state.error,
    }
}

pub(super) fn seconds_message(seconds: u32) -> prost_types::Duration {
    duration_message(Duration::from_secs(seconds.into()))
}
