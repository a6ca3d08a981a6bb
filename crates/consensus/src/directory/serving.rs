//! The gate that blocks local reads before the first read-index barrier and during shutdown.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use berth_proto::error::ApiError;
use tokio::sync::watch;

/// Clones share state.
#[derive(Clone)]
pub struct ReadGate {
    state: watch::Sender<GateState>,
    /// Number of times that the gate was closed until the next barrier. An installed snapshot does that, so that
    /// the node never serves older state than it served before.
    installs: Arc<AtomicU64>,
    /// The reason for an involuntary stop.
    failure: Arc<OnceLock<String>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GateState {
    /// No barrier has completed since startup or the last snapshot installation.
    Waiting,
    Open,
    Stopping,
}

impl Default for ReadGate {
    fn default() -> Self {
        Self {
            state: watch::Sender::new(GateState::Waiting),
            installs: Arc::default(),
            failure: Arc::default(),
        }
    }
}

impl ReadGate {
    pub fn watch(&self) -> watch::Receiver<GateState> {
        self.state.subscribe()
    }

    /// Closes the gate permanently for a graceful shutdown.
    pub fn stop(&self) {
        self.state.send_replace(GateState::Stopping);
    }

    /// Closes the gate permanently after a removal or a fatal error. Callers receive `reason`.
    pub fn fail(&self, reason: String) {
        let _ = self.failure.set(reason);
        self.stop();
    }

    /// Fails after [`Self::fail`]. Even linearizable reads must stop then.
    pub(super) fn check_not_failed(&self) -> Result<(), ApiError> {
        if self.failure.get().is_some() { Err(self.stopped()) } else { Ok(()) }
    }

    /// Returns the error for a permanently closed gate.
    pub(super) fn stopped(&self) -> ApiError {
        let state = self.failure.get().cloned();
        ApiError::NotServing { state: state.unwrap_or_else(|| "it is stopping".to_owned()) }
    }

    pub fn on_snapshot_installed(&self) {
        self.close_until_barrier();
    }

    /// Closes the gate until a barrier that starts after this call succeeds.
    pub fn close_until_barrier(&self) {
        self.installs.fetch_add(1, Ordering::SeqCst);
        self.state.send_if_modified(|state| {
            let closes = *state == GateState::Open;
            if closes {
                *state = GateState::Waiting;
            }
            closes
        });
    }

    /// Read this before starting a barrier, and pass it to [`Self::on_barrier`].
    pub(super) fn installs(&self) -> u64 {
        self.installs.load(Ordering::SeqCst)
    }

    pub(super) fn is_open(&self) -> bool {
        *self.state.borrow() == GateState::Open
    }

    /// Opens the gate, unless a snapshot was installed during the barrier.
    pub(super) fn on_barrier(&self, installs_before: u64) {
        self.state.send_if_modified(|state| {
            let opens = *state == GateState::Waiting && self.installs() == installs_before;
            if opens {
                *state = GateState::Open;
            }
            opens
        });
    }

    /// Fails while the gate is closed.
    pub fn check(&self) -> Result<(), ApiError> {
        let state = match *self.state.borrow() {
            GateState::Open => return Ok(()),
            GateState::Waiting => "it has not confirmed its state with a quorum",
            GateState::Stopping => return Err(self.stopped()),
        };
        Err(ApiError::NotServing { state: state.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_barrier_after_snapshot_opens_gate() {
        let serving = ReadGate::default();
        assert!(serving.check().is_err());
        let before = serving.installs();
        serving.on_snapshot_installed();
        serving.on_barrier(before);
        assert!(serving.check().is_err(), "a barrier from before the snapshot opened the gate");
        serving.on_barrier(serving.installs());
        assert!(serving.check().is_ok());
        serving.on_snapshot_installed();
        assert!(serving.check().is_err());
    }

    #[test]
    fn stopped_gate_stays_closed() {
        let serving = ReadGate::default();
        serving.stop();
        serving.on_barrier(serving.installs());
        assert!(serving.check().is_err() && serving.check_not_failed().is_ok());
        serving.fail("its cluster has removed it".to_owned());
        assert!(serving.check().unwrap_err().to_string().contains("has removed it"));
        assert!(serving.check_not_failed().is_err());
    }
}
