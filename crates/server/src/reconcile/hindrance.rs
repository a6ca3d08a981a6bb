//! Why members of migrations have not come: found while DPS is made to follow, and kept for whoever lists them.

use std::sync::Arc;

use berth_core::{DeviceId, Epoch};

use super::{Reconciler, TermState};

/// How long it is kept, in milliseconds. Whom it still keeps is met again before, unless so many members are told first.
const REMEMBER_MS: u64 = 6 * 3_600_000;

impl Reconciler {
    /// Keeps what hinders a member at this epoch; nothing does any more where that is `None`.
    pub fn keep_hindrance(&self, device: &DeviceId, epoch: Epoch, why: Option<&str>) {
        let Some(term) = self.leading_term() else { return };
        let now_ms = self.inner.clock.now_ms();
        let keep = |state: &mut TermState| match why {
            Some(why) => state.hindered.put(device.clone(), epoch, Arc::from(why), REMEMBER_MS, now_ms),
            None => state.hindered.remove(device),
        };
        self.inner.with_term(term, keep);
    }

    /// What hinders members, each at an epoch, as far as this leader knows.
    pub fn hindrances(&self, members: &[(DeviceId, Epoch)]) -> Vec<Option<Arc<str>>> {
        let now_ms = self.inner.clock.now_ms();
        let known = |state: &mut TermState| {
            let reason =
                |(device, epoch): &(DeviceId, Epoch)| match state.hindered.get(device, *epoch, now_ms) {
                    Some((reason, _)) => Some(reason),
                    None => state.nudged.get(device, *epoch, now_ms)?.0.failure.map(Arc::from),
                };
            members.iter().map(reason).collect()
        };
        let term = self.leading_term();
        term.and_then(|term| self.inner.with_term(term, known)).unwrap_or_else(|| vec![None; members.len()])
    }
}
