//! Checks that moved devices connect. A device can register, and then fail at its new hub.
//!
//! The *canaries* of a wave are its first members that were connected at their source. Azure's connection state can be
//! stale, so they hold only the steps that a migration takes by itself.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_azure::hub::ConnectionState;
use berth_core::migration::{Canary, Memo, Migration, Phase, too_few_connected};
use berth_core::risk::{Risk, RiskKind};
use berth_core::{DeviceId, MigrationNo, Status, WaveNo, counted};
use berth_reconcile::{FailureCause, HubRefusal, Priority, Term, millis};
use berth_store::machine::Snapshot;
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;

use crate::members::remember;

const ROUND_INTERVAL: Duration = Duration::from_millis(250);
/// The wait between two reads of a canary is this fraction of the time since its arrival, within the limits below.
const WAIT_DIVISOR: u32 = 8;
const WAIT_MIN: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_mins(10);
/// A canary does not count after this many refused reads in a row. An outage or a spent quota ends, so it is no refusal.
const REFUSALS_MAX: u32 = 3;
const CONCURRENCY_MAX: usize = 20;

pub struct Canaries {
    term: Arc<Term>,
    awaited: Mutex<BTreeMap<(MigrationNo, DeviceId), Awaited>>,
}

/// A canary that has arrived, but not connected. Its times are monotonic.
#[derive(Clone, Copy)]
struct Awaited {
    since: Duration,
    due: Duration,
    refusals: u32,
}

/// The canaries of one wave that have arrived.
#[derive(Default)]
pub struct Count {
    pub arrived: u32,
    pub connected: u32,
    pub unconnected: Vec<DeviceId>,
}

impl Canaries {
    pub fn new(term: Arc<Term>) -> Self {
        Self { term, awaited: Mutex::default() }
    }

    /// Counts each wave. A migration that has gone back has no counts.
    pub fn counts(&self, snapshot: &Snapshot, migration: &Migration) -> BTreeMap<WaveNo, Count> {
        let mut counts = BTreeMap::<_, Count>::new();
        for (wave, canary) in arrived(snapshot, migration) {
            let count = counts.entry(wave).or_default();
            if canary.has_connected {
                count.arrived += 1;
                count.connected += 1;
            } else if self.state(migration, &canary.device).is_none_or(|state| state.refusals < REFUSALS_MAX)
            {
                count.arrived += 1;
                count.unconnected.push(canary.device.clone());
            }
        }
        counts
    }

    /// Returns the count that holds the next wave or the completion of an automatic move.
    pub fn hold(&self, snapshot: &Snapshot, migration: &Migration) -> Option<Count> {
        let is_running = matches!(migration.head.phase, Phase::Moving | Phase::Settling);
        if !is_running || !migration.spec.is_automatic || migration.spec.is_evacuation() {
            return None;
        }
        // A release has passed or overridden each earlier wave.
        let count =
            self.counts(snapshot, migration).remove(&WaveNo(migration.head.released.checked_sub(1)?))?;
        too_few_connected(count.connected, count.arrived).then_some(count)
    }

    /// Counts the holding canaries that have been unconnected for longer than the abort rule allows.
    pub fn late(&self, snapshot: &Snapshot, migration: &Migration) -> u64 {
        let Some((_, seconds)) = migration.spec.ramp.abort.and_then(|rule| rule.late) else { return 0 };
        let unconnected = self.hold(snapshot, migration).unwrap_or_default().unconnected;
        let states = unconnected.iter().filter_map(|device| self.state(migration, device));
        states
            .filter(|state| state.since + Duration::from_secs(seconds.into()) <= self.term.clock.monotonic())
            .count() as u64
    }

    pub fn blocker(&self, snapshot: &Snapshot, migration: &Migration) -> Option<Risk> {
        let Count { arrived, connected, unconnected } = self.hold(snapshot, migration)?;
        let example = unconnected.first()?;
        let no = migration.head.no;
        let verb = if migration.is_all_released() { "complete" } else { "release" };
        let text = format!(
            "`{example}` has registered but not connected ({connected} of {} connected); Azure can show a connection five minutes \
             late; after that, check that firmware and firewalls allow the target; if the devices work, `berth migrate {verb} {no}` overrides this",
            counted(arrived.into(), "sampled device")
        );
        Some(Risk {
            devices: unconnected.len() as u64,
            examples: vec![example.clone()],
            ..Risk::new(RiskKind::NotConnected, text)
        })
    }

    pub async fn run(&self) -> ! {
        loop {
            self.run_round().await;
            self.term.clock.idle(ROUND_INTERVAL).await;
        }
    }

    async fn run_round(&self) {
        let snapshot = self.term.directory.newest();
        let now = self.term.clock.monotonic();
        let mut awaited = BTreeMap::new();
        let mut reads = Vec::new();
        for migration in snapshot.migrations().iter().filter(|migration| self.is_watched(migration)) {
            for (wave, canary) in arrived(&snapshot, migration).filter(|(_, canary)| !canary.has_connected) {
                let mut state = self.state(migration, &canary.device).unwrap_or(Awaited {
                    since: now,
                    due: now,
                    refusals: 0,
                });
                if state.due <= now {
                    state.due =
                        now + (now.saturating_sub(state.since) / WAIT_DIVISOR).clamp(WAIT_MIN, WAIT_MAX);
                    reads.push(self.read(&snapshot, migration, wave, &canary.device));
                }
                awaited.insert((migration.head.no, canary.device.clone()), state);
            }
        }
        *self.awaited.lock() = awaited;
        stream::iter(reads).buffer_unordered(CONCURRENCY_MAX).count().await;
    }

    /// A move can complete before its last canaries connect.
    fn is_watched(&self, migration: &Migration) -> bool {
        migration.is_recent(self.term.clock.now_ms(), millis(WAIT_MAX))
    }

    async fn read(
        &self,
        snapshot: &Snapshot,
        migration: &Migration,
        wave: WaveNo,
        device: &DeviceId,
    ) -> Option<()> {
        let hub = snapshot.topology().hub(snapshot.device(device).ok()??.hub?)?;
        let result = self.term.azure.twin(hub, device, Priority::Urgent).await;
        if let Some(state) = self.awaited.lock().get_mut(&(migration.head.no, device.clone())) {
            match &result {
                Ok(_) => state.refusals = 0,
                Err(error) if error.cause == FailureCause::HubRefused(HubRefusal::OutOfMessages) => {}
                Err(error) => {
                    state.refusals = state.refusals.saturating_add(error.cause.is_closed_hub().into())
                }
            }
        }
        let twin = result.ok()??;
        // An identity from an earlier stay at this hub has its old time of activity.
        let released_at = Duration::from_millis(migration.wave(wave)?.state.flipped_at.0);
        let was_active = twin.last_activity_time.and_then(|time| time.since_unix()) > Some(released_at);
        if was_active || twin.connection_state == Some(ConnectionState::Connected) {
            let canary = Canary { device: device.clone(), has_connected: true };
            remember(&self.term, migration.head.no, Memo::Canaries(wave, vec![canary])).await.ok()?;
        }
        Some(())
    }

    fn state(&self, migration: &Migration, device: &DeviceId) -> Option<Awaited> {
        self.awaited.lock().get(&(migration.head.no, device.clone())).copied()
    }
}

/// Returns the enabled canaries that have registered at their target.
fn arrived<'m>(snapshot: &Snapshot, migration: &'m Migration) -> impl Iterator<Item = (WaveNo, &'m Canary)> {
    let is_forward = !migration.head.phase.is_undone();
    let all =
        migration.canaries().flat_map(|(wave, canaries)| canaries.iter().map(move |canary| (wave, canary)));
    all.filter(move |(_, canary)| {
        is_forward && (canary.has_connected || has_arrived(snapshot, migration, &canary.device))
    })
}

fn has_arrived(snapshot: &Snapshot, migration: &Migration, device: &DeviceId) -> bool {
    let Ok(Some(mapping)) = snapshot.device(device) else { return false };
    let is_registered = match mapping.member.filter(|member| member.migration == migration.head.no) {
        Some(member) => {
            mapping.hub == Some(member.target) && !migration.is_unreachable(&member, member.target)
        }
        // A settled member has no stored outcome.
        None => matches!(snapshot.member_outcome(migration.head.no, device), Ok(None)),
    };
    is_registered && mapping.status == Status::Assigned
}
