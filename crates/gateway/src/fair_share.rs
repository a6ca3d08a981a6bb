//! Divides a limit among hubs, so that those that hang cannot use it up.
//!
//! A holder gets a permit only while it has fewer than `factor` times the free ones. With a factor of three, one
//! holder reaches three quarters of the limit, two reach three sevenths each, and three leave a tenth.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// One holder's part of a pool of permits.
#[derive(Debug)]
pub(crate) struct FairShare {
    pool: Arc<Semaphore>,
    factor: usize,
    held: AtomicUsize,
}

#[derive(Debug)]
pub(crate) struct SharePermit {
    share: Arc<FairShare>,
    _permit: OwnedSemaphorePermit,
}

impl FairShare {
    pub(crate) fn new(pool: &Arc<Semaphore>, factor: usize) -> Arc<Self> {
        Arc::new(Self { pool: Arc::clone(pool), factor, held: AtomicUsize::new(0) })
    }

    pub(crate) fn try_acquire(self: &Arc<Self>) -> Option<SharePermit> {
        let add = |held| (held < self.allowance()).then_some(held + 1);
        self.held.try_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        let Ok(permit) = Arc::clone(&self.pool).try_acquire_owned() else {
            self.held.fetch_sub(1, Ordering::Relaxed);
            return None;
        };
        Some(SharePermit { share: Arc::clone(self), _permit: permit })
    }

    pub(crate) fn held(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    /// Returns true if the holder is far below its limit.
    pub(crate) fn has_ample_room(&self) -> bool {
        3 * self.held() <= self.allowance()
    }

    fn allowance(&self) -> usize {
        self.factor.saturating_mul(self.pool.available_permits())
    }
}

impl Drop for SharePermit {
    fn drop(&mut self) {
        self.share.held.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn fill(share: &Arc<FairShare>) -> Vec<SharePermit> {
        std::iter::from_fn(|| share.try_acquire()).collect()
    }

    #[test]
    fn factor_sets_the_share_of_a_single_holder() {
        let pool = Arc::new(Semaphore::new(1_024));
        let shares = [1, 3, usize::MAX].map(|factor| fill(&FairShare::new(&pool, factor)).len());
        assert_eq!(shares, [512, 768, 1_024]);
    }

    proptest! {
        #[test]
        fn three_holders_leave_permits_in_any_order(turns in prop::collection::vec((0..3usize, 1..600usize), 0..12)) {
            let pool = Arc::new(Semaphore::new(1_024));
            let shares = [(); 3].map(|()| FairShare::new(&pool, 3));
            let mut held = Vec::new();
            for (holder, count) in turns {
                held.extend((0..count).map_while(|_| shares[holder].try_acquire()));
            }
            held.extend(shares.iter().flat_map(fill));
            prop_assert!(fill(&FairShare::new(&pool, 3)).len() >= 12);
        }
    }
}
