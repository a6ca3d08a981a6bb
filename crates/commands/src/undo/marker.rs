//! Marks the writes of an undo in the history, which stores a reason but no kind.

use berth_client::v1;

/// This text is a stored format, not a message. Stored histories contain it, so it must not change.
const MARKER: &str = "undo of revision";

/// Returns the default reason of an undo. It omits the actor, whose name could exceed the length of a reason.
pub(super) fn reason(first: u64, last: u64) -> String {
    if first == last { format!("{MARKER} {first}") } else { format!("{MARKER}s {first} to {last}") }
}

/// Returns true if a change has exactly the [`reason`] of an undo.
pub(super) fn is_undo(change: &v1::Change) -> bool {
    let mut revisions = change.reason.split(' ').filter_map(|word| word.parse::<u64>().ok());
    let Some(first) = revisions.next() else { return false };
    let last = revisions.next().unwrap_or(first);
    change.migration.is_empty() && change.reason == reason(first, last)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(reason: &str) -> v1::Change {
        v1::Change { reason: reason.to_owned(), ..Default::default() }
    }

    #[test]
    fn released_markers_are_recognized() {
        assert!(is_undo(&change("undo of revision 7")));
        assert!(is_undo(&change("undo of revisions 7 to 9")));
    }

    #[test]
    fn similar_reason_of_an_operator_is_no_marker() {
        assert!(!is_undo(&change("undo of revision 7 was wrong")));
    }
}
