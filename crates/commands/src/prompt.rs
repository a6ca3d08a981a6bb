//! Confirmations on a terminal.

use std::fs::File;
use std::io::{BufRead, BufReader, IsTerminal};

use crate::failure::Failure;
use crate::migrate::ids::IdList;
use crate::screen::{Format, Screen, StderrHandle, stderr_is_terminal};

/// The terminal of the process, wherever its streams lead.
const TERMINAL: &str = "/dev/tty";

/// Returns true if a person reads stderr and types stdin.
pub(crate) fn is_interactive() -> bool {
    std::io::stdin().is_terminal() && stderr_is_terminal()
}

/// Reads one line from the terminal, and returns true if it says yes.
pub(crate) async fn read_yes() -> bool {
    let read = || match std::io::stdin() {
        stdin if stdin.is_terminal() => stdin.lines().next(),
        _ => BufReader::new(File::open(TERMINAL).ok()?).lines().next(),
    };
    let answer = berth_host::spawn_blocking(read).await;
    let answer = answer.ok().flatten().and_then(Result::ok).unwrap_or_default();
    matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

/// Returns true if a command should ask before it acts. Scripts are never asked.
///
/// A person who pipes `list` into the command, or its output into a log, is no script.
pub(crate) fn should_ask(yes: bool, list: Option<&IdList>, screen: &Screen) -> bool {
    let has_person =
        std::io::stdin().is_terminal() || (list.is_some_and(IdList::is_stdin) && stderr_is_terminal());
    !yes && screen.format == Format::Table && screen.may_ask && has_person
}

/// Asks `question`, and fails unless the answer is yes. `subject` names the change in the error.
///
/// The command has printed its `warnings`. If stderr leads elsewhere, the terminal gets them too.
pub(crate) async fn confirm(
    question: &str,
    subject: &str,
    warnings: &[String],
    screen: &mut Screen,
) -> Result<(), Failure> {
    screen.flush()?;
    let mut terminal = screen.stderr();
    if !stderr_is_terminal()
        && let Ok(file) = tokio::fs::File::options().write(true).open(TERMINAL).await
    {
        terminal = StderrHandle::new(Box::new(file.into_std().await));
        warnings.iter().for_each(|warning| terminal.line(&format!("berth: warning: {warning}")));
    }
    terminal.line(&format!("{question} [y/N]"));
    match read_yes().await {
        true => Ok(()),
        false => Err(Failure::refused(format!("the {subject} was not confirmed; nothing has changed"))),
    }
}
