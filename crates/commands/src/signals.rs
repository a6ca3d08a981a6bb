//! Listens for SIGTERM and SIGINT.

use tokio::signal::unix::{Signal, SignalKind, signal};

/// A simulated process gets no signals.
pub struct Signals(Option<[Signal; 2]>);

impl Signals {
    /// Installs the handlers. The signals no longer terminate the process afterwards.
    pub fn new() -> std::io::Result<Self> {
        if berth_host::is_simulated() {
            return Ok(Self(None));
        }
        Ok(Self(Some([signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?])))
    }

    /// Waits for a signal and returns its name.
    pub async fn next(&mut self) -> &'static str {
        let Some([terminate, interrupt]) = &mut self.0 else { return std::future::pending().await };
        tokio::select! {
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "SIGINT",
        }
    }
}
