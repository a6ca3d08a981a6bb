//! Logs mistakes in the webhook's URL, because DPS does not display the hook's error messages.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::allocation::AllocationError;
use berth_core::secret::redact;
use berth_core::{Assign, LABELS_MAX, Topology};
use berth_store::machine::Snapshot;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::url;

const REPEAT_INTERVAL: Duration = Duration::from_mins(1);
/// Maximum distinct warnings in each interval.
const WARNINGS_MAX: usize = 32;
/// A longer name could be a misplaced secret.
const NAME_BYTES_MAX: usize = 15;

/// Checks the URL of an authenticated call.
pub(super) fn check_url(topology: &Topology, query: &str) {
    find_mistakes(topology, query).into_iter().for_each(warn);
}

pub(super) fn find_mistakes(topology: &Topology, query: &str) -> Vec<String> {
    let mut mistakes = Vec::new();
    for name in url::unknown_parameters(query).take(WARNINGS_MAX) {
        let name = if name.len() > NAME_BYTES_MAX { "…" } else { name };
        mistakes.push(format!("the parameter `{name}` is ignored; use {}", url::PARAMETERS.join(", ")));
    }
    match url::parse_scope(query) {
        Ok(scope) if topology.scope_named(&scope).is_some() => {}
        Ok(scope) => mistakes.push(AllocationError::ScopeUnknown(scope).to_string()),
        Err(_) => mistakes.push("`scope` is missing or malformed; give the DPS ID scope once".to_owned()),
    }
    let (_, skipped) = url::parse_device_labels(query);
    if skipped > 0 {
        mistakes.push(format!(
            "a `device_label` is skipped; use KEY:VALUE, with at most {LABELS_MAX} distinct keys and no secret"
        ));
    }
    let route = url::parse_route(query).map(|route| route.resolve(topology)).transpose();
    mistakes.extend(route.as_ref().err().map(ToString::to_string));
    let Ok(labels) = url::parse_labels(query) else {
        mistakes.push("a `label` is malformed; use KEY:VALUE, with distinct keys".to_owned());
        return mistakes;
    };
    let matching = Vec::from_iter(topology.stamps().filter(|stamp| stamp.labels.contains_all(&labels)));
    let text = labels.to_string();
    let text = redact(&text);
    if matching.is_empty() && !labels.is_empty() {
        mistakes.push(format!("no stamp has the labels `{text}`; correct `label`, or label a stamp"));
    } else if let Ok(Some(route)) = route
        && matching.iter().all(|stamp| stamp.no != route.stamp)
    {
        mistakes.push(format!(
            "the stamp of route `{}` lacks the labels `{text}`; correct or remove `label`",
            route.key
        ));
    }
    mistakes
}

/// Checks that a committed placement has stored its labels.
pub(super) fn check_labels(snapshot: &Snapshot, assign: &Assign) {
    if let Some(added) = &assign.labels
        && let Ok(Some(mapping)) = snapshot.device(&assign.device)
        && !snapshot.labels(mapping.labels).is_some_and(|stored| stored.contains_all(added))
    {
        warn(format!(
            "a device was placed without `{added}`, because it or the directory has too many labels; remove some, and label it"
        ));
    }
}

fn warn(problem: String) {
    static LOGGED: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());
    let mut logged = LOGGED.lock();
    logged.retain(|_, at| at.elapsed() < REPEAT_INTERVAL);
    if logged.len() < WARNINGS_MAX && !logged.contains_key(&problem) {
        tracing::warn!(problem, "the allocation hook cannot follow its URL");
        logged.insert(problem, Instant::now());
    }
}
