//! The flag `--accept`, and the question that a terminal asks instead.

use berth_core::risk::RiskKinds;
use berth_ops::review::{Review, Unaccepted};
use clap::Args;

use crate::failure::Failure;
use crate::prompt;
use crate::screen::Screen;

#[derive(Debug, Args)]
pub(super) struct AcceptArgs {
    /// Accept these risks, as the plan names them, such as MODULES,QUEUED_MESSAGES
    #[arg(long, value_name = "KIND,...", value_delimiter = ',', value_parser = parse_kind)]
    accept: Vec<RiskKinds>,
}

impl AcceptArgs {
    pub(super) fn names(&self) -> Vec<String> {
        RiskKinds::from_iter(self.accept.iter().copied()).names()
    }
}

fn parse_kind(name: &str) -> Result<RiskKinds, String> {
    RiskKinds::parse([name])
}

/// Asks whether to take `action`, and so to accept `kinds`. `subject` names the change in the error.
pub(super) async fn ask(
    action: &str,
    kinds: RiskKinds,
    subject: &str,
    review: &Review,
    screen: &mut Screen,
) -> Result<(), Failure> {
    let question = if kinds.is_empty() {
        format!("{action}?")
    } else {
        format!("{action}, and accept {}?", kinds.names().join(", "))
    };
    prompt::confirm(&question, subject, &review.warnings, screen).await
}

impl From<Unaccepted> for Failure {
    fn from(refusal: Unaccepted) -> Self {
        Self::refused(refusal.to_string())
    }
}
