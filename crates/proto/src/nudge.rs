//! Converts a [`Nudge`] to and from its wire and disk form: a method name and a property name, at most one of
//! which is set.

use berth_core::migration::Nudge;

/// Returns `(method, property)`. An unused name is empty.
pub(crate) fn nudge_names(nudge: Option<&Nudge>) -> (String, String) {
    match nudge {
        None => (String::new(), String::new()),
        Some(Nudge::Method(name)) => (name.clone(), String::new()),
        Some(Nudge::Property(name)) => (String::new(), name.clone()),
    }
}

/// The inverse of [`nudge_names`]. If both names are set, the property wins.
pub(crate) fn nudge_from_names(method: String, property: String) -> Option<Nudge> {
    match (method.is_empty(), property.is_empty()) {
        (true, true) => None,
        (false, true) => Some(Nudge::Method(method)),
        (_, false) => Some(Nudge::Property(property)),
    }
}
