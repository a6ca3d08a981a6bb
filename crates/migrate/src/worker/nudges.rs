//! Runs the nudges of one scope in the background. They outlive the batch that started them.

use std::sync::Arc;

use berth_core::migration::Nudge;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::Context;
use crate::members::PendingMember;
use crate::nudge::schedule::NudgeRequest;

/// Maximum number of nudges in progress. The polling pass sends any others.
const NUDGES_MAX: usize = 16_384;
const NUDGE_CALLS_MAX: usize = 256;

pub(super) struct NudgeTasks {
    tasks: Mutex<JoinSet<()>>,
    calls: Arc<Semaphore>,
}

impl Default for NudgeTasks {
    fn default() -> Self {
        Self { tasks: Mutex::default(), calls: Arc::new(Semaphore::new(NUDGE_CALLS_MAX)) }
    }
}

impl Context {
    /// Returns `None` if the migration has no nudge that suits the member.
    pub(super) fn nudge_request(&self, member: &PendingMember, is_directed: bool) -> Option<NudgeRequest> {
        let snapshot = self.term.directory.newest();
        let migration = snapshot.migrations().get(member.state.migration)?;
        let nudge = migration.nudge()?.clone();
        if matches!(nudge, Nudge::Disconnect(_)) && !is_directed {
            return None;
        }
        Some(NudgeRequest {
            migration: member.state.migration,
            device: member.device.clone(),
            epoch: member.epoch,
            hub: member.state.hub_to_leave()?,
            is_rollback: member.state.direction.is_rollback(),
            nudge,
            revision: migration.nudge_revision(),
            is_charged: false,
        })
    }

    pub(super) fn start_nudge(&self, request: NudgeRequest) {
        let mut tasks = self.nudges.tasks.lock();
        while tasks.try_join_next().is_some() {}
        if tasks.len() < NUDGES_MAX {
            let moves = Arc::clone(&self.moves);
            let calls = Arc::clone(&self.nudges.calls);
            // After a panic, the nudge counts as sent, and its schedule repeats it.
            tasks.spawn(async move {
                moves
                    .leader
                    .term
                    .raft
                    .panics()
                    .catch("nudge", Box::pin(moves.nudges.nudge(request, &calls)))
                    .await;
            });
        }
    }
}
