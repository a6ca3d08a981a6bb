//! Checks that a response describes the requested resource.
//!
//! If a service or proxy mixed up two responses, Berth would otherwise move a device based on another
//! device's state.

use std::fmt::Display;

/// Maximum length of a returned ID that an error quotes in full. A longer one could be an echoed secret.
const QUOTED_CHARS_MAX: usize = 20;
/// Number of characters quoted from a longer ID.
const PREFIX_CHARS: usize = 4;

/// Compares by the ID type's equality: DPS IDs ignore case, and hub IDs do not.
pub(crate) fn check_id<I: PartialEq + Display>(requested: &I, returned: &I) -> Result<(), String> {
    if requested == returned { Ok(()) } else { Err(id_mismatch(requested, returned)) }
}

pub(crate) fn id_mismatch(requested: &impl Display, returned: &impl Display) -> String {
    let returned = returned.to_string();
    let count = returned.chars().count();
    let quoted = match count <= QUOTED_CHARS_MAX {
        true => format!("`{returned}`"),
        false => {
            let prefix: String = returned.chars().take(PREFIX_CHARS).collect();
            format!("`{prefix}…` ({count} characters)")
        }
    };
    format!("the response is for {quoted} instead of `{requested}`")
}
