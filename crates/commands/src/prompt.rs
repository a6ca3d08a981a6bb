//! Confirmations on a terminal.

use std::io::IsTerminal;

use crate::screen::stderr_is_terminal;

/// Returns true if a person can see a question and answer it.
pub(crate) fn is_interactive() -> bool {
    std::io::stdin().is_terminal() && stderr_is_terminal()
}

/// Reads one line, and returns true if it says yes.
pub(crate) async fn read_yes() -> bool {
    let answer = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await;
    let answer = answer.ok().flatten().and_then(Result::ok).unwrap_or_default();
    matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}
