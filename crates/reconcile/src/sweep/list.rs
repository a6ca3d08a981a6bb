//! Lists one DPS instance or hub page by page, and verifies suspects in batches along the way.

use berth_core::reconcile::{DriftClass, ObservedIdentity, ObservedRegistration};
use berth_core::{DeviceId, Hub, RegistrationId, Scope};

use super::compare::{
    Suspect, compare_enrolled_hub, compare_enrollment, compare_identity, compare_registration,
};
use super::names::hash;
use super::retry::PageBackoff;
use super::run::{SweepError, SweepRun, damaged};
use crate::azure::authority::AuthorityFuture;
use crate::azure::listing::{EnrollmentRow, GROUPS_MAX, Listing, PAGES_MAX};
use crate::gate::AzureGate;
use crate::learn::pass::EnrollmentPass;
use crate::outcome::FailureCause;
use crate::state::budget::BudgetKey;
use crate::state::sweep::SweepTarget;

/// Number of suspects at which the listing pauses to verify them.
const SUSPECTS_MAX: usize = 1_000;

impl SweepRun {
    /// Lists a target and returns the hashes of its names.
    pub(super) async fn list(&self, target: SweepTarget) -> Result<Vec<u64>, SweepError> {
        let snapshot = self.reconciler.directory.newest();
        match target {
            SweepTarget::Scope(no) => match snapshot.topology().scope(no) {
                Some(scope) => self.list_scope(scope).await,
                None => Err(SweepError::Skipped("the scope was deleted".to_owned())),
            },
            SweepTarget::Hub(no) => match snapshot.topology().hub(no) {
                Some(hub) => self.list_hub(hub).await,
                None => Err(SweepError::Skipped("the hub was deleted".to_owned())),
            },
        }
    }

    async fn list_hub(&self, hub: &Hub) -> Result<Vec<u64>, SweepError> {
        let target = SweepTarget::Hub(hub.no);
        let rate = (BudgetKey::HubQueries(hub.no), self.reconciler.quotas.query_rate(hub));
        let gate = self.reconciler.gate(self.term, hub.name.as_str(), rate);
        let (mut progress, mut cursor) = (ListingProgress::default(), None);
        for _ in 0..PAGES_MAX {
            let fetch = || self.reconciler.authority.identities(&hub.name, cursor.as_ref());
            let page = self.read_page(target, &gate, "query identities", fetch).await?;
            let snapshot = self.reconciler.directory.newest();
            for row in page.rows {
                let mapping = snapshot.device(&row.device).map_err(damaged)?;
                progress.hashes.push(hash(self.seed, target, row.device.as_str()));
                if row.identity == ObservedIdentity::Marked {
                    // After a restore, no migration may know of this marker.
                    self.reconciler
                        .with_term(self.term, |state| state.disconnects.add_marked(hub.no, &row.device));
                }
                progress.suspects.extend(compare_identity(hub.no, &row, mapping.as_ref()));
            }
            cursor = page.next;
            self.finish_page(&mut progress, cursor.is_none()).await?;
            if cursor.is_none() {
                return Ok(progress.hashes);
            }
        }
        Err(too_many_pages())
    }

    async fn list_scope(&self, scope: &Scope) -> Result<Vec<u64>, SweepError> {
        let mut progress = ListingProgress::default();
        let mut pass = EnrollmentPass::new(&self.reconciler, self.term, scope);
        self.list_enrollments(scope, &mut pass, &mut progress).await?;
        for group in self.groups(scope).await? {
            self.list_registrations(scope, &group, &mut pass, &mut progress).await?;
        }
        Ok(progress.hashes)
    }

    async fn list_enrollments(
        &self,
        scope: &Scope,
        pass: &mut EnrollmentPass<'_>,
        progress: &mut ListingProgress,
    ) -> Result<(), SweepError> {
        let (target, gate) = (SweepTarget::Scope(scope.no), self.reconciler.dps_gate(self.term, scope));
        let mut cursor = None;
        for _ in 0..PAGES_MAX {
            let fetch = || self.reconciler.authority.enrollments(scope, cursor.as_ref());
            let page = self.read_page(target, &gate, "query enrollments", fetch).await?;
            self.learn(pass, page.rows.iter().map(EnrollmentRow::ids).collect()).await?;
            if page.next.is_none() {
                pass.finish();
            }
            let snapshot = self.reconciler.directory.newest();
            for row in page.rows {
                let mapping = snapshot.device(&row.device).map_err(damaged)?;
                progress.hashes.push(hash(self.seed, target, &row.registration.to_lowercase()));
                let stored = mapping.as_ref().and_then(|mapping| mapping.registration.resolve(&row.device));
                if let Some(stored) = stored.filter(|stored| !stored.same_as(row.registration.as_str())) {
                    // The device is enrolled, although the directory stores another ID for it.
                    progress.hashes.push(hash(self.seed, target, &stored.to_lowercase()));
                }
                let suspect = compare_enrollment(snapshot.topology(), scope, &row, mapping.as_ref());
                progress.suspects.extend(suspect);
                let mapping = mapping.filter(|mapping| mapping.scope == Some(scope.no));
                progress.suspects.extend(
                    mapping.and_then(|mapping| compare_enrolled_hub(snapshot.topology(), &row, &mapping)),
                );
            }
            cursor = page.next;
            self.finish_page(progress, cursor.is_none()).await?;
            if cursor.is_none() {
                return Ok(());
            }
        }
        Err(too_many_pages())
    }

    async fn groups(&self, scope: &Scope) -> Result<Vec<String>, SweepError> {
        let (mut groups, mut cursor): (Vec<String>, _) = (Vec::new(), None);
        while groups.len() <= GROUPS_MAX {
            let fetch = || self.reconciler.authority.groups(scope, cursor.as_ref());
            let gate = self.reconciler.dps_gate(self.term, scope);
            let page = self.read_page(SweepTarget::Scope(scope.no), &gate, "query groups", fetch).await?;
            groups.extend(page.rows.into_iter().map(|group| group.name));
            cursor = page.next;
            if cursor.is_none() {
                return Ok(groups);
            }
        }
        Err(SweepError::Skipped(format!("it has more than {GROUPS_MAX} enrollment groups")))
    }

    async fn list_registrations(
        &self,
        scope: &Scope,
        group: &str,
        pass: &mut EnrollmentPass<'_>,
        progress: &mut ListingProgress,
    ) -> Result<(), SweepError> {
        let (target, gate) = (SweepTarget::Scope(scope.no), self.reconciler.dps_gate(self.term, scope));
        let mut cursor = None;
        for _ in 0..PAGES_MAX {
            let fetch = || self.reconciler.authority.registrations(scope, group, cursor.as_ref());
            let page = self.read_page(target, &gate, "query registrations", fetch).await?;
            let mut ids = Vec::new();
            for row in &page.rows {
                if let ObservedRegistration::Assigned { device, .. } = &row.state {
                    ids.push((device.clone(), row.registration.clone()));
                }
            }
            self.learn(pass, ids).await?;
            let snapshot = self.reconciler.directory.newest();
            for row in page.rows {
                progress.hashes.push(hash(self.seed, target, &row.registration.to_lowercase()));
                // In a group, the device ID equals the registration ID (DPS, concepts).
                let Ok(enrolled) = DeviceId::parse(row.registration.as_str()) else { continue };
                let device = match &row.state {
                    ObservedRegistration::Assigned { device, .. } => device,
                    _ => &enrolled,
                };
                let mapping = snapshot.device(device).map_err(damaged)?;
                let topology = snapshot.topology();
                progress.suspects.extend(compare_registration(
                    topology,
                    scope,
                    &row.registration,
                    &row.state,
                    &enrolled,
                    mapping.as_ref(),
                ));
            }
            cursor = page.next;
            self.finish_page(progress, cursor.is_none()).await?;
            if cursor.is_none() {
                return Ok(());
            }
        }
        Err(too_many_pages())
    }

    /// Stores the registration IDs of a page and counts the duplicates among them.
    async fn learn(
        &self,
        pass: &mut EnrollmentPass<'_>,
        ids: Vec<(DeviceId, RegistrationId)>,
    ) -> Result<(), SweepError> {
        let result = tokio::select! {
            result = pass.add_page(ids) => result,
            () = self.reconciler.sweeps.cancelled() => return Err(SweepError::Aborted),
        };
        self.ensure_running()?;
        match result {
            Ok(0) => {}
            Ok(count) => {
                self.update_report(|report| *report.found.entry(DriftClass::Duplicate).or_default() += count)
            }
            Err(error) if error.cause == FailureCause::Superseded => return Err(SweepError::Aborted),
            Err(error) => {
                return Err(SweepError::Skipped(format!("cannot store registration IDs: {}", error.problem)));
            }
        }
        Ok(())
    }

    /// Checks the memory limit. Verifies the suspects if the batch is full or the listing has ended.
    async fn finish_page(&self, progress: &mut ListingProgress, is_last: bool) -> Result<(), SweepError> {
        let more = progress.hashes.len() - progress.counted;
        progress.counted = progress.hashes.len();
        self.reserve_hashes(more)?;
        if is_last || progress.suspects.len() >= SUSPECTS_MAX {
            self.verify_suspects(std::mem::take(&mut progress.suspects)).await?;
        }
        Ok(())
    }

    /// Reads one page on spare budget, with retries.
    pub(super) async fn read_page<'a, T>(
        &self,
        target: SweepTarget,
        gate: &AzureGate<'_>,
        operation: &'static str,
        fetch: impl Fn() -> AuthorityFuture<'a, Listing<T>>,
    ) -> Result<Listing<T>, SweepError> {
        let mut backoff = PageBackoff::default();
        loop {
            self.wait_for_spare(gate, 1).await?;
            match gate.call(operation, &fetch).await {
                Ok(page) => {
                    self.count_page(target, gate.name, &page);
                    return Ok(page);
                }
                // Another caller took the budget first, or the term has ended. The wait above handles both.
                Err(error) if !error.is_from_azure => {}
                Err(error) => {
                    let now_ms = crate::millis(self.reconciler.clock.monotonic());
                    let delay = backoff.next_delay(&error.cause, now_ms);
                    self.sleep(delay.ok_or(SweepError::Skipped(error.problem))?).await?;
                }
            }
        }
    }

    fn count_page<T>(&self, target: SweepTarget, name: &str, page: &Listing<T>) {
        let (rows, malformed) = ((page.rows.len() + page.malformed) as u64, page.malformed as u64);
        if malformed > 0 {
            self.reconciler.metrics.record_malformed_rows(malformed);
            tracing::warn!(
                place = name,
                odd = malformed,
                "listing has malformed rows; their devices are verified individually"
            );
        }
        self.page_read(target);
        self.update_report(|report| {
            report.pages += 1;
            report.rows += rows;
            report.malformed_rows += malformed;
        });
    }
}

#[derive(Debug, Default)]
struct ListingProgress {
    hashes: Vec<u64>,
    /// Hashes already counted against the memory limit.
    counted: usize,
    suspects: Vec<Suspect>,
}

pub(super) fn too_many_pages() -> SweepError {
    SweepError::Skipped(format!("it has more than {PAGES_MAX} pages"))
}
