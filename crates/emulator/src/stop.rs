//! The shutdown signal for all tasks.

use tokio::sync::watch;

#[derive(Debug, Clone)]
pub(crate) struct StopSignal(watch::Sender<bool>);

impl StopSignal {
    pub(crate) fn new() -> Self {
        Self(watch::Sender::new(false))
    }

    pub(crate) fn cancel(&self) {
        self.0.send_replace(true);
    }

    /// Completes once `cancel` has been called.
    pub(crate) async fn cancelled(&self) {
        // The sender lives in `self`, so the channel cannot close meanwhile.
        let mut receiver = self.0.subscribe();
        let _closed = receiver.wait_for(|stopped| *stopped).await;
    }
}
