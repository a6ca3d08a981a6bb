//! Describes a migration's specification and its Traffic Manager steps.
//!
//! The patterns name every field, so a new field does not compile until it has a description.

use berth_core::migration::{
    AbortRule, EndpointSetting, Members, MigrationSpec, Mode, Nudge, Population, Ramp, SHARE_PARTS, Selector,
    Target, TrafficBaseline, TrafficEvent, TrafficProfile, TrafficStep, TrafficUpdate, WaveSize,
};
use berth_proto::convert::labels_message;
use serde_json::{Value, json};

use super::command::status_name;

pub fn describe_spec(spec: &MigrationSpec) -> Value {
    let MigrationSpec {
        name,
        mode,
        population,
        target,
        waves,
        routes,
        traffic,
        cordons_source,
        overcommits,
        is_automatic,
        ramp,
        planned,
        is_source_lost,
        accepted,
    } = spec;
    let mode = match mode {
        Mode::Handover => "HANDOVER",
        Mode::CutOver => "CUT_OVER",
    };
    let selector = match population {
        Population::Listed => Value::Null,
        Population::Selected(selector) => describe_selector(selector),
    };
    let target = match target {
        Target::Hub(name) => format!("hubs/{name}"),
        Target::Stamp(name) => format!("stamps/{name}"),
    };
    let planned = planned
        .map(|Members { members, digest }| json!({ "members": members, "digest": format!("{digest:016x}") }));
    json!({
        "name": name,
        "mode": mode,
        "listed": selector.is_null(),
        "selector": selector,
        "target": target,
        "waves": waves.iter().map(describe_wave).collect::<Value>(),
        "routes": routes.iter().map(|key| berth_core::secret::redact(key.as_str())).collect::<Value>(),
        "traffic": traffic.iter().map(describe_endpoint).collect::<Value>(),
        "cordon_source": cordons_source,
        "overcommit": overcommits,
        "automatic": is_automatic,
        "ramp": describe_ramp(ramp),
        "planned": planned,
        "source_lost": is_source_lost,
        "accept": accepted.names(),
    })
}

fn describe_selector(selector: &Selector) -> Value {
    let Selector { hub, stamp, scope, labels, status, parts, is_everything } = selector;
    json!({
        "hub": hub.as_ref().map(ToString::to_string),
        "stamp": stamp.as_ref().map(ToString::to_string),
        "scope": scope.as_ref().map(ToString::to_string),
        "labels": labels_message(labels),
        "status": status.map(status_name),
        "percent": parts.map(percent),
        "all": is_everything,
    })
}

fn describe_wave(size: &WaveSize) -> String {
    match size {
        WaveSize::Devices(devices) => devices.to_string(),
        WaveSize::Parts(parts) => percent(*parts),
        WaveSize::Rest => "rest".to_owned(),
    }
}

fn describe_ramp(Ramp { per_minute, ready_parts, abort, nudge }: &Ramp) -> Value {
    let abort = abort.map(|AbortRule { failed_parts, late, rolls_back }| {
        json!({
            "failed": failed_parts.map(percent),
            "late": late.map(|(parts, _)| percent(parts)),
            "late_after_seconds": late.map(|(_, seconds)| seconds),
            "rolls_back": rolls_back,
        })
    });
    let (method, property, disconnect) = match nudge {
        None => (None, None, None),
        Some(Nudge::Method(name)) => (Some(name), None, None),
        Some(Nudge::Property(name)) => (None, Some(name), None),
        Some(Nudge::Disconnect(seconds)) => (None, None, Some(seconds)),
    };
    json!({
        "rate": per_minute,
        "ready": percent(*ready_parts),
        "abort": abort,
        "nudge": method,
        "nudge_property": property,
        "disconnect_seconds": disconnect,
    })
}

pub(super) fn describe_nudge(nudge: Option<&Nudge>) -> Value {
    match nudge {
        None => Value::Null,
        Some(Nudge::Method(name)) => json!({ "method": name }),
        Some(Nudge::Property(name)) => json!({ "property": name }),
        Some(Nudge::Disconnect(seconds)) => json!({ "disconnect_seconds": seconds }),
    }
}

fn percent(parts: u16) -> String {
    format!("{}%", f64::from(parts) * 100.0 / f64::from(SHARE_PARTS))
}

/// Describes an endpoint and the setting that the migration gives it.
pub(super) fn describe_endpoint(TrafficStep { profile, kind, endpoint, change }: &TrafficStep) -> Value {
    let TrafficProfile { subscription, resource_group, profile } = profile;
    json!({
        "subscription": subscription.as_str(),
        "resource_group": resource_group.as_str(),
        "profile": profile.as_str(),
        "kind": kind.name(),
        "endpoint": endpoint.as_str(),
        "change": describe_setting(change),
    })
}

fn describe_setting(EndpointSetting { weight, is_enabled }: &EndpointSetting) -> Value {
    json!({ "weight": weight, "enabled": is_enabled })
}

pub(super) fn describe_traffic_update(TrafficUpdate { step, event }: &TrafficUpdate) -> Value {
    let (event, before, problem) = match event {
        TrafficEvent::Intended(TrafficBaseline { setting, ttl_seconds: _ }) => {
            ("INTENDED", Some(setting), None)
        }
        TrafficEvent::Done => ("DONE", None, None),
        TrafficEvent::Returning => ("RETURNING", None, None),
        TrafficEvent::Returned => ("RETURNED", None, None),
        TrafficEvent::LeftAlone(problem) => ("LEFT_ALONE", None, Some(problem)),
        TrafficEvent::Failed(problem) => ("FAILED", None, Some(problem)),
    };
    json!({ "step": step, "event": event, "from": before.map(describe_setting), "problem": problem })
}

/// Describes a write to Traffic Manager.
pub fn describe_switch(
    step: &TrafficStep,
    from: &EndpointSetting,
    to: &EndpointSetting,
    is_rollback: bool,
) -> Value {
    json!({
        "traffic": [describe_endpoint(step)],
        "from": describe_setting(&from.masked_by(to)),
        "to": describe_setting(to),
        "rollback": is_rollback,
    })
}
