use std::sync::Arc;
use std::time::Duration;

use berth_azure::{Budget, BudgetExhausted, Outgoing, Permit, RequestOutcome};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

/// Permits a fixed number of requests and records their outcomes.
#[derive(Default)]
pub struct RecordingBudget {
    remaining: Mutex<u32>,
    /// Operation and attempt number of each permitted request.
    pub granted: Mutex<Vec<(&'static str, u32)>>,
    pub outcomes: Mutex<Vec<RequestOutcome>>,
    /// Current and peak number of outstanding permits.
    pub permits: Arc<Mutex<(u32, u32)>>,
}

struct PermitGuard(Arc<Mutex<(u32, u32)>>);

impl Drop for PermitGuard {
    fn drop(&mut self) {
        self.0.lock().0 -= 1;
    }
}

impl RecordingBudget {
    pub fn new(remaining: u32) -> Arc<Self> {
        Arc::new(Self { remaining: Mutex::new(remaining), ..Self::default() })
    }
}

impl Budget for RecordingBudget {
    fn ask<'a>(&'a self, request: Outgoing<'a>) -> BoxFuture<'a, Result<Permit, BudgetExhausted>> {
        Box::pin(async move {
            let mut remaining = self.remaining.lock();
            if *remaining == 0 {
                let retry_after = Some(Duration::from_secs(9));
                return Err(BudgetExhausted { problem: "0 of 2 left this minute".into(), retry_after });
            }
            *remaining -= 1;
            self.granted.lock().push((request.operation, request.attempt));
            let mut permits = self.permits.lock();
            permits.0 += 1;
            permits.1 = permits.1.max(permits.0);
            Ok(Permit::holding(PermitGuard(Arc::clone(&self.permits))))
        })
    }

    fn ended(&self, _request: Outgoing<'_>, outcome: RequestOutcome) {
        self.outcomes.lock().push(outcome);
    }
}
