//! Writes the outcome of a case as one line.

use berth_core::reconcile::{Conclusion, Drift};
use berth_core::{DeviceId, Hub, Mapping, Topology};

use crate::outcome::{Finding, Proof, Verification};
use crate::term::drift::list::{DriftAspect, DriftEntry};

pub(super) const LEGEND: &str = "\
SITUATION, DEVIATIONS: reads | write | drift list | answer
The trigger is a report, unless the case names another. Concurrent reads are joined by `+`. A 2 marks the second scope.
";

pub(super) fn reads(groups: Vec<Vec<String>>, waited_ms: u64) -> String {
    let join = |mut group: Vec<String>| {
        group.sort();
        group.join(" + ")
    };
    let wait = (waited_ms > 0).then(|| format!("waits {waited_ms} ms"));
    list(groups.into_iter().map(join).chain(wait))
}

pub(super) fn write(topology: &Topology, before: Option<&Mapping>, after: Option<&Mapping>) -> String {
    let Some(mapping) = after.filter(|_| after != before) else { return "-".to_owned() };
    let hub = mapping.hub.and_then(|no| topology.hub(no)).map_or("no hub", |hub| hub.name.as_str());
    let mut text = format!("{:?} at {hub} by {:?}", mapping.status, mapping.evidence.source);
    if let Some(scope) = mapping.scope.filter(|scope| before.and_then(|before| before.scope) != Some(*scope))
    {
        text += &format!(" in scope {}", topology.scope(scope).unwrap().name);
    }
    if before.is_some_and(|before| before.registration != mapping.registration) {
        text += " with an ID";
    }
    if mapping.mark.is_some() {
        text += ", marked";
    }
    match mapping.member {
        Some(member) if member.is_settled => text + ", settled",
        Some(member) if member.is_instructed => text + ", instructed",
        Some(_) => text + ", member",
        None => text,
    }
}

pub(super) fn drifts(entries: Vec<(DriftAspect, DriftEntry)>, markers: Vec<&Hub>) -> String {
    let entry = |(aspect, entry): (DriftAspect, DriftEntry)| {
        let aspect = match aspect {
            DriftAspect::Main => String::new(),
            DriftAspect::StrayIdentity(_) => "stray ".to_owned(),
            aspect => format!("{aspect:?} "),
        };
        let id = if entry.registration.is_some() { " with an ID" } else { "" };
        let rival = entry.rival.as_ref().map(|rival: &DeviceId| format!(" of {rival}")).unwrap_or_default();
        format!("{aspect}{}{id}{rival}", drift(&entry.drift))
    };
    let markers = markers.into_iter().map(|hub| format!("marker at {}", hub.name));
    list(entries.into_iter().map(entry).chain(markers))
}

pub(super) fn drift(drift: &Drift) -> String {
    let hub = drift.theirs.hub.as_ref().map(|hub| format!(" at {hub}")).unwrap_or_default();
    let status = drift.theirs.status.map(|status| format!(" as {status:?}")).unwrap_or_default();
    format!("{}{hub}{status}", drift.class.name())
}

pub(super) fn answer(verification: Verification) -> String {
    let mut parts = vec![match verification.finding {
        Finding::Drift(found) => drift(&found),
        Finding::Negative { kind, drift: None } => format!("{kind:?}"),
        Finding::Negative { kind, drift: Some(found) } => format!("{kind:?} and {}", drift(&found)),
        Finding::NotVerified { problem, .. } => format!("not verified ({problem})"),
        finding => format!("{finding:?}"),
    }];
    if let Some((conclusion, problem)) = verification.conclusion {
        let conclusion = match conclusion {
            Conclusion::Gone(gone) if gone.is_proven() => "GONE".to_owned(),
            Conclusion::Gone(_) => "GONE without proof".to_owned(),
            Conclusion::Elsewhere { is_complete: true } => "Elsewhere".to_owned(),
            Conclusion::Elsewhere { is_complete: false } => "perhaps Elsewhere".to_owned(),
            conclusion => format!("{conclusion:?}"),
        };
        parts.push(if problem.is_empty() { conclusion } else { format!("{conclusion} ({problem})") });
    }
    if verification.proof != Proof::None {
        parts.push(format!("proof {:?}", verification.proof));
    }
    if !verification.retry_after.is_zero() {
        parts.push(format!("for {:?}", verification.retry_after));
    }
    list(parts)
}

pub(super) fn list(items: impl IntoIterator<Item = String>) -> String {
    let items = Vec::from_iter(items);
    if items.is_empty() { "-".to_owned() } else { items.join(", ") }
}
