//! Confirmations on a terminal.

use std::io::IsTerminal;

use crate::failure::Failure;
use crate::screen::{Format, Screen, stderr_is_terminal};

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

/// Returns true if a command should ask before it acts. Scripts are never asked.
pub(crate) fn should_ask(yes: bool, screen: &Screen) -> bool {
    !yes && screen.format == Format::Table && is_interactive()
}

/// Asks `question`, and fails unless the answer is yes. `subject` names the change in the error.
pub(crate) async fn confirm(question: &str, subject: &str, screen: &mut Screen) -> Result<(), Failure> {
    screen.flush()?;
    screen.print_note(&format!("{question} [y/N]"));
    match read_yes().await {
        true => Ok(()),
        false => Err(Failure::refused(format!("the {subject} was not confirmed; nothing has changed"))),
    }
}
