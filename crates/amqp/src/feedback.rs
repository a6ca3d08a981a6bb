//! Feedback batches and their locks.

use std::fmt;

use crate::Message;

/// A receiver's decision about a feedback batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Settlement {
    /// Completes the batch.
    Accepted,
    /// Abandons the batch, so that it is delivered again.
    Released,
    /// Discards the batch.
    Rejected,
}

/// A locked feedback batch.
#[derive(Debug)]
pub struct Feedback {
    /// The batch. Its body is a JSON array, and its user ID names the hub.
    pub message: Message,
    /// The lock on the batch.
    pub lock: FeedbackLock,
}

impl Feedback {
    /// Creates a batch. `settle` runs exactly once and must not block.
    pub fn new(message: Message, settle: impl FnOnce(Settlement) + Send + Sync + 'static) -> Self {
        Self { message, lock: FeedbackLock(Some(Box::new(settle))) }
    }

    /// Reports the settlement to the batch's source.
    pub fn settle(self, settlement: Settlement) {
        self.lock.settle(settlement);
    }
}

/// The lock on a feedback batch. Dropping it releases the batch.
pub struct FeedbackLock(Option<Box<dyn FnOnce(Settlement) + Send + Sync>>);

impl FeedbackLock {
    /// Reports the settlement to the batch's source.
    pub fn settle(mut self, settlement: Settlement) {
        if let Some(settle) = self.0.take() {
            settle(settlement);
        }
    }
}

impl Drop for FeedbackLock {
    fn drop(&mut self) {
        if let Some(settle) = self.0.take() {
            settle(Settlement::Released);
        }
    }
}

impl fmt::Debug for FeedbackLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FeedbackLock")
    }
}
