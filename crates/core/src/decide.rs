//! Validates commands and computes their effects. Every change to the directory goes through [`decide`].

mod assign;
mod clear_scope;
mod dedup;
mod learn;
mod ledger;
mod mark;
mod migration;
mod remove;
mod topology;

pub use assign::{check_precondition, resolve_status};
pub(crate) use migration::check_target;
pub use migration::pause_after_restore;
pub(crate) use topology::fields::{check_credential_ref, check_endpoint, check_host};

use crate::{Command, Decision, Delta, Outcome, Proposal, Rejection, Revision, Timestamp, View, levels};

/// Computes the outcome and the writes of `proposal` against `view`.
///
/// An accepted proposal gets `revision`. `now` is the leader's timestamp from the log. The result depends
/// only on the arguments, and no proposal causes a panic.
pub fn decide(view: &impl View, proposal: &Proposal, revision: Revision, now: Timestamp) -> Decision {
    if let Some(decision) = dedup::check(view, proposal, now) {
        return decision;
    }
    let canonical = (view.feature_level() >= levels::HOST_ALIASES)
        .then(|| view.topology().canonical_command(&proposal.command));
    let result = match canonical.as_deref().unwrap_or(&proposal.command) {
        Command::Assign(assign) => assign::one(view, assign, revision, now),
        Command::BatchAssign(batch) => assign::batch(view, batch, revision, now),
        Command::Remove(remove) => remove::one(view, remove, revision),
        Command::BatchRemove(batch) => remove::batch(view, batch, revision),
        Command::Learn(learn) => learn::registrations(view, learn, revision),
        Command::ClearScope(request) => clear_scope::one(view, request, revision),
        Command::SetMark(request) => mark::set(view, request, revision),
        Command::Topology(edit) => topology::edit(view, edit, revision),
        Command::CreateMigration(spec) => migration::create(view, spec, proposal, revision, now),
        Command::Migration(step) => migration::step(view, step, proposal, revision, now),
    };
    match result {
        Ok((outcome, mut delta)) => {
            dedup::store_reply(view, proposal, &outcome, &mut delta);
            Decision::Accepted { outcome, delta: Box::new(delta) }
        }
        Err(rejection) => Decision::Rejected(rejection),
    }
}

type DecideResult = Result<(Outcome, Delta), Rejection>;
