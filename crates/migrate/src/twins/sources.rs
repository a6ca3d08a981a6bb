//! Runs a [`Tender`] for each lost source, and tells operators and moves what those have found.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use berth_core::migration::{LostSource, Migration, TwinFate};
use berth_core::risk::{Affected, Risk, RiskKind, RiskKinds};
use berth_core::{DeviceId, Epoch, HubName, HubNo, MigrationNo, Status, counted};
use berth_edge::tasks::{Task, Tasks};
use berth_reconcile::{Leader, QueryResult};
use berth_store::machine::Snapshot;
use parking_lot::Mutex;

use super::census::{Census, Closure, Counts};
use super::restore::Restorer;
use super::tender::{ROUND_INTERVAL, Tender};

pub(super) type Source = (MigrationNo, HubNo);

pub struct LeftTwins {
    pub(super) leader: Arc<Leader>,
    pub restorer: Restorer,
    pub(super) reports: Mutex<BTreeMap<Source, Arc<Report>>>,
}

/// The state of one lost source after its last round.
#[derive(Debug, Clone, Default)]
pub(super) struct Report {
    pub(super) counts: Counts,
    /// The last failure to restore a twin that still waits.
    pub(super) problem: Option<String>,
    /// The closed members whose old identities this leader has seen disabled, each at its epoch.
    pub(super) closed: HashMap<DeviceId, Epoch>,
    /// A closed member whose old identity the hub has not disabled, with the cause.
    pub(super) refusal: Option<(DeviceId, String)>,
}

impl LeftTwins {
    pub fn new(leader: Arc<Leader>, restorer: Restorer) -> Self {
        Self { leader, restorer, reports: Mutex::default() }
    }

    /// Runs one task for each lost source, so that a silent hub delays no other.
    pub async fn run(self: Arc<Self>) -> ! {
        let term = &self.leader.term;
        let mut tasks = Tasks::new(term.raft.panics());
        let mut running = BTreeMap::new();
        loop {
            let sources = sources(&term.directory.newest());
            for (source, task) in running.extract_if(.., |source, _| !sources.contains(source)) {
                tokio::task::AbortHandle::abort(&task);
                self.reports.lock().remove(&source);
            }
            for source in sources {
                running.entry(source).or_insert_with(|| {
                    let run = move |twins| Tender::new(twins, source).run();
                    tasks.spawn("lost-source", Task::restartable(Arc::clone(&self), run))
                });
            }
            term.clock.idle(ROUND_INTERVAL).await;
        }
    }

    /// Describes the twins of a migration that are not restored.
    pub fn findings(&self, snapshot: &Snapshot, no: MigrationNo) -> Vec<Risk> {
        let reports = self.reports.lock();
        let finding = |(&(_, hub), report): (&Source, &Arc<Report>)| {
            report.counts.finding(no, snapshot.topology().hub(hub)?, report.problem.as_deref())
        };
        reports.range((no, HubNo(0))..=(no, HubNo(u32::MAX))).filter_map(finding).collect()
    }

    /// Returns each hub that answers but leaves a revoked or deleted device enabled, with that device and the cause.
    pub fn open_revocations(&self) -> BTreeMap<HubName, (DeviceId, String)> {
        let snapshot = self.leader.term.directory.newest();
        let reports = self.reports.lock();
        let open = |(&(_, hub), report): (&Source, &Arc<Report>)| {
            Some((snapshot.topology().hub(hub)?.name.clone(), report.refusal.clone()?))
        };
        reports.iter().filter_map(open).collect()
    }

    /// Counts the copies at a hub whose twins a return does not lose.
    pub fn protected_at(&self, hub: HubNo) -> u64 {
        let reports = self.reports.lock();
        reports.iter().filter(|((_, lost), _)| *lost == hub).map(|(_, report)| report.counts.protected).sum()
    }

    /// Says why Berth prints no command that points a group at `hub`, if twins must first leave it.
    pub fn withheld(&self, hub: HubNo) -> Option<String> {
        let snapshot = self.leader.term.directory.newest();
        let reports = self.reports.lock();
        let mut due = 0;
        for source in snapshot.migrations().lost_sources(snapshot.topology()) {
            if source.hub.no == hub && source.restores_twins() {
                // A new leader has yet to take its census.
                due += reports.get(&(source.migration.head.no, hub)).map_or(1, |report| report.counts.due);
            }
        }
        (due > 0).then(|| {
            format!(
                "Berth shows the command in the migration's status once it has restored {}, which a returning device \
                 would overwrite",
                counted(due, "more twin")
            )
        })
    }

    /// Like [`Self::withheld`], for the destinations of an open migration. Accepting `NOT_CHECKED` ends the wait.
    pub fn withheld_from(&self, migration: &Migration) -> Option<String> {
        migration.unaccepted().filter(|kinds| kinds.has(RiskKind::NotChecked))?;
        let text = migration.routes().find_map(|(_, destination, _)| self.withheld(destination))?;
        Some(format!("{text}; to risk that, run {}", migration.accept_advice(RiskKind::NotChecked.into())))
    }

    /// Finds a revoked one of `devices` whose identity at a lost hub Berth has yet to disable.
    pub async fn open_revocation(
        &self,
        snapshot: &Snapshot,
        devices: &[&DeviceId],
    ) -> QueryResult<Option<(DeviceId, HubName, MigrationNo)>> {
        let term = &self.leader.term;
        let is_disabled = |device: &&DeviceId| matches!(snapshot.device(*device), Ok(Some(mapping)) if mapping.status == Status::Disabled);
        let sources = snapshot.migrations().lost_sources(snapshot.topology());
        if sources.is_empty() || !devices.iter().any(is_disabled) {
            return Ok(None);
        }
        for source in sources {
            let no = source.migration.head.no;
            let census = Census::take(term, no, source.hub.no).await?;
            let mut revoked = self.unclosed(&source, &census, &[Closure::Disabled]);
            if let Some(device) = revoked.find(|device| devices.contains(device)) {
                return Ok(Some((device.clone(), source.hub.name.clone(), no)));
            }
        }
        Ok(None)
    }

    /// Returns the members with one of the `causes` whose old identities Berth can disable, and has not seen disabled.
    fn unclosed<'a>(
        &self,
        source: &LostSource<'_>,
        census: &'a Census,
        causes: &'a [Closure],
    ) -> impl Iterator<Item = &'a DeviceId> + use<'a> {
        let has_credential = self.leader.term.azure.has_credential(source.hub);
        let key = (source.migration.head.no, source.hub.no);
        let report = self.reports.lock().get(&key).cloned().unwrap_or_default();
        census
            .closed
            .iter()
            .filter(move |member| has_credential && causes.contains(&member.cause))
            .filter(move |member| report.closed.get(&member.device) != Some(&member.epoch))
            .map(|member| &member.device)
    }

    /// Returns what Berth could no longer look after if it forgot a migration, apart from the `accepted` kinds.
    pub async fn losses_of_forgetting(&self, no: MigrationNo, accepted: RiskKinds) -> QueryResult<Vec<Risk>> {
        let term = &self.leader.term;
        let snapshot = term.directory.newest();
        let mut sources = snapshot.migrations().lost_sources(snapshot.topology());
        sources.retain(|source| {
            [source.migration, source.declared_by].iter().any(|migration| migration.head.no == no)
        });
        let mut risks = Vec::new();
        for source in sources {
            let hub = &source.hub.name;
            let census = Census::take(term, source.migration.head.no, source.hub.no).await?;
            let mut open = Affected::default();
            self.unclosed(&source, &census, &[Closure::Disabled, Closure::DeletedInOutage])
                .for_each(|device| open.add(device.as_str()));
            let mut counts = census.counts;
            let waiting =
                [TwinFate::Waits, TwinFate::Denied].into_iter().filter_map(|fate| counts.fates.remove(&fate));
            let mut losses = Vec::from_iter(waiting.map(|twins| {
                (RiskKind::TwinNotCarried, twins, format!("Berth would not restore the twins at {hub}"))
            }));
            losses.push((
                RiskKind::TwinNotCarried,
                counts.redirected,
                format!("the evacuation has redirected devices that are still at {hub}, and they would leave without their twins"),
            ));
            losses.push((
                RiskKind::LeftBehind,
                counts.stranded,
                format!("apps could get \"not found\" for the devices left at {hub}"),
            ));
            losses.push((
                RiskKind::Revoked,
                open,
                format!("Berth would not disable the identities of revoked or deleted devices at {hub}"),
            ));
            for (kind, mut affected, text) in losses {
                affected.advice = Some(text);
                risks.extend((affected.devices > 0 && !accepted.has(kind)).then(|| affected.into_risk(kind)));
            }
        }
        Ok(risks)
    }
}

fn sources(snapshot: &Snapshot) -> Vec<Source> {
    let sources = snapshot.migrations().lost_sources(snapshot.topology());
    sources.iter().map(|source| (source.migration.head.no, source.hub.no)).collect()
}
