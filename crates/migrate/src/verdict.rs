//! Decides whether a migration is blocked. Every interface shows this verdict.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::member_check::{Hindrance, LOCKED_OUT, MoveState};
use berth_core::migration::{Migration, Mode, Phase};
use berth_core::risk::{Risk, RiskKind, RiskKinds};
use berth_core::{DeviceId, MigrationNo};
use berth_reconcile::missing_dps_reason;
use berth_store::machine::Snapshot;
use parking_lot::Mutex;

use crate::members::{MemberRow, member_rows};
use crate::moves::Moves;
use crate::status::holds::{HeldMembers, describe};

/// The number of pending members that decide whether most are blocked.
const SAMPLE_SIZE: u64 = 1_000;
/// A sample is reused for this multiple of the time that it took, so a large migration costs the leader little.
const REUSE_FACTOR: u32 = 50;
const GAUGE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Verdict {
    /// The obstacle that needs an operator.
    pub blocker: Option<Risk>,
    /// The migration waits only for members whose risks are not accepted.
    pub awaits_consent: bool,
}

/// The last sample of each running migration, with the monotonic time at which it expires.
#[derive(Default)]
pub struct Samples(Mutex<BTreeMap<MigrationNo, (Duration, Option<Risk>)>>);

impl Moves {
    pub async fn verdict(&self, snapshot: &Snapshot, migration: &Migration) -> Verdict {
        let migration = &*self.revoked.omit(snapshot, migration).migration;
        let no = migration.head.no;
        let is_running = matches!(migration.head.phase, Phase::Moving | Phase::Settling | Phase::RollingBack);
        let held = if is_running { self.holds.of(no) } else { Arc::default() };
        let mut blocker = self.switches.blocker(migration);
        if blocker.is_none() {
            blocker = self.group_blocker(snapshot, migration).await;
        }
        blocker = blocker
            .or_else(|| self.consent_blocker(snapshot, migration, &held))
            .or_else(|| self.canaries.blocker(snapshot, migration));
        if blocker.is_none() && is_running {
            blocker = self.most_members(snapshot, migration).await;
        }
        Verdict { blocker, awaits_consent: awaits_consent(migration, &held) }
    }

    /// Names the groups that a migration waits for, without a command that is withheld.
    pub async fn group_blocker(&self, snapshot: &Snapshot, migration: &Migration) -> Option<Risk> {
        let mut blocker = self.groups.blocker(snapshot.topology(), migration).await?;
        if let Some(withheld) = self.withheld(migration.head.no) {
            blocker.text = format!("{}; {}", blocker.text, withheld.text);
            blocker.commands.clear();
            blocker.accept = withheld.accept;
        }
        Some(blocker)
    }

    /// Keeps the gauge of blocked migrations current.
    pub async fn count_blocked(&self) -> ! {
        let term = &self.leader.term;
        loop {
            term.clock.idle(GAUGE_INTERVAL).await;
            let snapshot = term.directory.newest();
            self.holds.forget_ended(&snapshot);
            let mut blocked = 0;
            for migration in snapshot.migrations().open() {
                blocked += u64::from(self.verdict(&snapshot, migration).await.blocker.is_some());
            }
            *self.blocked_count.lock() = blocked;
        }
    }

    fn consent_blocker(
        &self,
        snapshot: &Snapshot,
        migration: &Migration,
        held: &HeldMembers,
    ) -> Option<Risk> {
        let (kind, first) = held.by_kind.first_key_value()?;
        let accept = RiskKinds::from_iter(held.by_kind.keys().copied());
        let mut text = format!(
            "Berth holds members whose risks are not accepted: {}",
            describe(&held.by_kind, "member")
        );
        // The kind alone does not say which read has failed.
        if let Some(device) =
            held.by_kind.get(&RiskKind::NotChecked).and_then(|unread| unread.examples.first())
            && let Ok(Some(mapping)) = snapshot.device(device)
            && let Some(reason) = self.reasons.get(device, mapping.epoch, None)
        {
            text += &format!("; `{device}`: {}", reason.summary);
        }
        if held.has_group_member {
            text +=
                "; a group that is pointed at the destination moves its members anyway when they register";
        }
        text += &format!("; remove the causes, or run {}", migration.accept_advice(accept));
        Some(Risk {
            devices: first.devices,
            examples: first.examples.clone(),
            accept,
            ..Risk::new(*kind, text)
        })
    }

    /// Returns the most frequent obstacle, if at least half of a sample of the pending members needs an operator.
    async fn most_members(&self, snapshot: &Snapshot, migration: &Migration) -> Option<Risk> {
        let no = migration.head.no;
        let clock = &self.leader.term.clock;
        let started_at = clock.monotonic();
        if let Some((expires, blocker)) = self.samples.0.lock().get(&no)
            && started_at < *expires
        {
            return blocker.clone();
        }
        let blocker = self.sample(snapshot, migration).await;
        let now = clock.monotonic();
        let mut samples = self.samples.0.lock();
        samples.retain(|_, (expires, _)| now < *expires);
        let reuse = (now.saturating_sub(started_at) * REUSE_FACTOR).min(Duration::from_secs(60));
        samples.insert(no, (now + reuse, blocker.clone()));
        blocker
    }

    async fn sample(&self, snapshot: &Snapshot, migration: &Migration) -> Option<Risk> {
        let no = migration.head.no;
        if let Some(hold) = snapshot.meta().azure_hold {
            return (pending_count(migration) > 0).then(|| Risk::new(RiskKind::Other, hold.to_string()));
        }
        // Members that sleep fill the sample, while a large migration proceeds with its queue.
        let tally = migration.released_tally();
        let has_queue = migration.spec.mode == Mode::Handover
            && migration.head.phase != Phase::RollingBack
            && tally.total() - tally.instructed() > SAMPLE_SIZE;
        let mut pending = 0;
        let mut obstacles = BTreeMap::<_, (u64, DeviceId, Hindrance)>::new();
        for chunk in 0..migration.head.chunks {
            for MemberRow { device, mapping, .. } in member_rows(snapshot, no, chunk, 0).flatten() {
                let Some(state) = MoveState::pending(snapshot.migrations(), &mapping) else { continue };
                if pending == SAMPLE_SIZE {
                    break;
                }
                let mut reason = self.reason(&device, mapping.epoch);
                if reason == Some(LOCKED_OUT) {
                    continue;
                }
                pending += 1;
                if state.hub != state.destination {
                    reason = missing_dps_reason(snapshot, &device, &mapping).or(reason);
                }
                if let Some(reason) = reason
                    && !Hindrance::is_transient(reason.kind)
                    && !(has_queue && state.is_instructed)
                {
                    obstacles
                        .entry((reason.kind, reason.summary.clone()))
                        .or_insert((0, device, reason))
                        .0 += 1;
                }
            }
            if pending >= SAMPLE_SIZE.min(pending_count(migration)) {
                break;
            }
            tokio::task::yield_now().await;
        }
        let blocked: u64 = obstacles.values().map(|(members, ..)| members).sum();
        let (members, example, reason) =
            obstacles.into_values().rev().max_by_key(|(members, ..)| *members)?;
        let others = if members > 1 { " and others" } else { "" };
        let reason = self.without_withheld_command(no, reason);
        (2 * blocked >= pending).then(|| Risk::new(RiskKind::Other, format!("{example}{others}: {reason}")))
    }
}

/// Counts the members that a migration waits for, including retired ones.
fn pending_count(migration: &Migration) -> u64 {
    migration.pending() + migration.retired().pending
}

fn awaits_consent(migration: &Migration, held: &HeldMembers) -> bool {
    // Without the held members, the next wave of an automatic move may still become due. An operator can release one too.
    let may_release = migration.head.phase == Phase::Moving
        && !migration.is_all_released()
        && (!migration.spec.is_automatic || migration.is_ready_for_next_wave());
    !held.by_kind.is_empty() && held.lasting >= migration.pending() && !may_release
}
