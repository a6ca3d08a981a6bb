//! Parses and formats the Traffic Manager changes of a migration.

use berth_client::v1;
pub(super) use berth_json::migration::format_traffic_step as format_step;
use berth_json::migration::traffic_change as change;
use berth_json::names::{self, Name};
use berth_ops::spec::TrafficInput;

/// Help text of `--traffic`.
pub(super) const HELP: &str = "\
Traffic Manager endpoint to change after the last cut-over wave, or when a handover completes (repeatable). \
ENDPOINT is SUBSCRIPTION/GROUP/PROFILE/KIND/NAME, where KIND is azure, external or nested. \
CHANGE is weight:N (1 to 1000), on, off, or a combination such as weight:500,on";

/// Parses `SUBSCRIPTION/GROUP/PROFILE/KIND/ENDPOINT=weight:500,on`.
pub(super) fn parse_step(text: &str) -> Result<TrafficInput, String> {
    let invalid = || {
        format!(
            "`{text}` is not an endpoint change; use SUBSCRIPTION/GROUP/PROFILE/KIND/ENDPOINT=weight:500, \
             =on or =off"
        )
    };
    let (path, change) = text.split_once('=').ok_or_else(invalid)?;
    let parts: Vec<&str> = path.split('/').collect();
    let [subscription, resource_group, profile, kind, endpoint] = parts[..] else { return Err(invalid()) };
    for name in [subscription, resource_group, profile, endpoint] {
        berth_core::ArmName::parse(name).map_err(|error| error.to_string())?;
    }
    let kind = match kind {
        "azure" => v1::TrafficEndpointKind::Azure,
        "external" => v1::TrafficEndpointKind::External,
        "nested" => v1::TrafficEndpointKind::Nested,
        _ => return Err(format!("`{kind}` is not an endpoint kind; use azure, external or nested")),
    };
    let mut step = TrafficInput {
        subscription: subscription.to_owned(),
        resource_group: resource_group.to_owned(),
        profile: profile.to_owned(),
        kind: Name::new(kind.into()),
        endpoint: endpoint.to_owned(),
        weight: None,
        enabled: None,
    };
    for word in change.split(',') {
        let is_new = match word.strip_prefix("weight:") {
            Some(weight) => {
                let valid = weight.parse().ok().filter(|weight| (1..=1_000).contains(weight));
                let weight = valid.ok_or_else(|| {
                    format!("`{word}` is not a valid weight; use weight:1 to weight:1000, or off")
                })?;
                step.weight.replace(weight).is_none()
            }
            None => step.enabled.replace(parse_switch(word).ok_or_else(invalid)?).is_none(),
        };
        if !is_new {
            return Err(format!("`{text}` sets the weight or the state twice; remove one"));
        }
    }
    Ok(step)
}

fn parse_switch(word: &str) -> Option<bool> {
    match word {
        "on" => Some(true),
        "off" => Some(false),
        _ => None,
    }
}

/// Describes the state of an endpoint change in one line.
pub(super) fn line(traffic: &v1::MigrationTraffic) -> String {
    let step = traffic.step.clone().unwrap_or_default();
    let desired = change(step.weight, step.enabled, " ").join(", ");
    let mut line = format!(
        "{}/{}: {desired}: {}",
        step.profile,
        step.endpoint,
        names::words(names::traffic_stage(traffic.stage))
    );
    if let Some(time) = &traffic.time {
        line.push_str(&format!(" at {time}"));
    }
    if let Some(until) = &traffic.waits_until {
        line.push_str(&format!(", waits for DNS until {until} plus azure.traffic_margin_seconds"));
    }
    if let Some(before) = &traffic.before {
        line.push_str(&format!(", previously {}", change(before.weight, before.enabled, " ").join(", ")));
    }
    if !traffic.trouble.is_empty() {
        line.push_str(&format!("; {}", traffic.trouble));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_round_trip_and_errors_name_the_cause() {
        for text in [
            "sub/group/fleet/external/green=weight:500",
            "sub/group/fleet/azure/green=off",
            "0a-b/my(group)/fleet/nested/g.1=weight:1,on",
        ] {
            assert_eq!(format_step(&parse_step(text).unwrap().into_message()), text);
        }
        for (invalid, problem) in [
            ("", "use SUBSCRIPTION"),
            ("sub/group/fleet/green=on", "use SUBSCRIPTION"),
            ("sub/group/fleet/external/green", "use SUBSCRIPTION"),
            ("sub/group/fleet/external/green=", "use SUBSCRIPTION"),
            ("sub/group/fleet/external/green=maybe", "use SUBSCRIPTION"),
            ("sub/group/fleet/other/green=on", "azure, external or nested"),
            ("sub/group/fl eet/external/green=on", "allowed are"),
            ("sub/group/fleet/external/green=weight:0", "weight:1 to weight:1000"),
            ("sub/group/fleet/external/green=weight:1001", "weight:1 to weight:1000"),
            ("sub/group/fleet/external/green=on,off", "twice"),
        ] {
            let error = parse_step(invalid).unwrap_err();
            assert!(error.contains(problem), "{error}");
        }
    }

    #[test]
    fn line_shows_times_previous_state_and_error() {
        let time = |seconds| Some(prost_types::Timestamp { seconds, nanos: 0 });
        let mut traffic = v1::MigrationTraffic {
            step: parse_step("sub/group/fleet/external/green=weight:500")
                .ok()
                .map(TrafficInput::into_message),
            stage: v1::TrafficStage::Done.into(),
            before: Some(v1::TrafficBefore { weight: Some(5), enabled: Some(true), ttl: None }),
            time: time(0),
            waits_until: time(60),
            trouble: String::new(),
        };
        assert_eq!(
            line(&traffic),
            "fleet/green: weight 500: done at 1970-01-01T00:00:00Z, waits for DNS until 1970-01-01T00:01:00Z plus \
             azure.traffic_margin_seconds, previously \
             weight 5, on"
        );
        traffic.stage = v1::TrafficStage::Intended.into();
        (traffic.time, traffic.waits_until) = (None, None);
        traffic.trouble = "no credential".to_owned();
        assert_eq!(
            line(&traffic),
            "fleet/green: weight 500: intended, previously weight 5, on; no credential"
        );
    }
}
