//! Converts a [`Nudge`] and the options of a rollback. Both the wire and the disk form of a nudge have a method name, a
//! property name and a number of seconds, at most one of which is set.

use berth_core::migration::{Nudge, Rollback};

use crate::error::ApiError;
use crate::v1;

/// Returns `(method, property, disconnect seconds)`. An unused part is empty or 0.
pub fn nudge_parts(nudge: Option<&Nudge>) -> (String, String, u32) {
    match nudge {
        None => (String::new(), String::new(), 0),
        Some(Nudge::Method(name)) => (name.clone(), String::new(), 0),
        Some(Nudge::Property(name)) => (String::new(), name.clone(), 0),
        Some(Nudge::Disconnect(seconds)) => (String::new(), String::new(), *seconds),
    }
}

/// The inverse of [`nudge_parts`]. If several parts are set, the last wins.
pub(crate) fn nudge_from_parts(method: String, property: String, seconds: u32) -> Option<Nudge> {
    match (method.is_empty(), property.is_empty()) {
        _ if seconds > 0 => Some(Nudge::Disconnect(seconds)),
        (true, true) => None,
        (false, true) => Some(Nudge::Method(method)),
        (_, false) => Some(Nudge::Property(property)),
    }
}

pub fn nudge_from(message: Option<v1::Nudge>) -> Result<Option<Nudge>, ApiError> {
    let v1::Nudge { method, property, disconnect_seconds } = message.unwrap_or_default();
    let set = [!method.is_empty(), !property.is_empty(), disconnect_seconds > 0];
    if set.into_iter().filter(|is_set| *is_set).count() > 1 {
        return Err(ApiError::invalid(
            "nudge",
            "has several kinds; set a method, a property or a disconnect",
        ));
    }
    let nudge = nudge_from_parts(method, property, disconnect_seconds);
    // The log also keeps rejected commands, so a long name must not reach it.
    nudge
        .as_ref()
        .and_then(Nudge::problem)
        .map_or(Ok(nudge), |problem| Err(ApiError::invalid("nudge", problem)))
}

pub fn rollback_from(message: Option<v1::RollbackOptions>) -> Result<Rollback, ApiError> {
    let v1::RollbackOptions { at_once, follow, nudge, .. } = message.unwrap_or_default();
    Ok(Rollback { at_once, follows: follow, nudge: nudge_from(nudge)? })
}
