//! A hook that lets the caller limit and observe every request, including retries.

use std::any::Any;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::id::HostName;

/// A request about to be sent.
#[derive(Debug, Clone, Copy)]
pub struct Outgoing<'a> {
    /// Operation name, such as `get enrollment`.
    pub operation: &'static str,
    pub host: &'a HostName,
    /// Attempt number, starting at 1.
    pub attempt: u32,
}

/// The outcome of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestOutcome {
    /// A response arrived.
    Answered {
        status: u16,
        /// The delay that Azure requested, capped at [`crate::RETRY_AFTER_TOLD_MAX`].
        retry_after: Option<Duration>,
    },
    NotSent,
    /// No complete response arrived. Azure may have executed the request.
    Unanswered,
}

/// Permission to send one request. The client drops it when the request ends.
#[derive(Default)]
pub struct Permit {
    _guard: Option<Box<dyn Any + Send>>,
}

impl std::fmt::Debug for Permit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Permit")
    }
}

impl Permit {
    /// Creates a permit without a guard.
    pub fn free() -> Self {
        Self::default()
    }

    /// Creates a permit that owns `guard`, such as a semaphore permit.
    pub fn holding(guard: impl Any + Send) -> Self {
        Self { _guard: Some(Box::new(guard)) }
    }
}

/// The error of an exhausted [`Budget`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BudgetExhausted {
    pub problem: String,
    /// Time until the budget allows another request.
    pub retry_after: Option<Duration>,
}

/// Admission control for requests. Implementations must not panic.
pub trait Budget: Send + Sync + 'static {
    /// Called once before each request. It may wait until the call's deadline. An error ends the call without
    /// sending the request.
    fn ask<'a>(&'a self, request: Outgoing<'a>) -> BoxFuture<'a, Result<Permit, BudgetExhausted>>;

    /// Called once for each permitted request, unless the call is dropped first.
    fn ended(&self, request: Outgoing<'_>, outcome: RequestOutcome) {
        let _ = (request, outcome);
    }
}
