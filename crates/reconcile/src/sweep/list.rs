//! Lists one DPS instance or hub page by page, and verifies suspects in batches along the way.

use berth_core::reconcile::{
    DriftClass, EnrollmentVerdict, ObservedIdentity, ObservedRegistration, judge_retired_in_group,
};
use berth_core::{DeviceId, EvidenceSource, Hub, RegistrationId, Scope, Status};
use berth_store::machine::Snapshot;
use futures_util::TryFutureExt;

use super::add::Addition;
use super::compare::{
    Suspect, compare_enrolled_hub, compare_enrollment, compare_identity, compare_registration,
};
use super::names::hash;
use super::run::{Occasion, SweepError, SweepRun, damaged};
use crate::azure::gate::Priority;
use crate::azure::listing::{EnrollmentRow, GroupRow, Listing};
use crate::azure::pages::Pages;
use crate::ids::pass::EnrollmentPass;
use crate::outcome::FailureCause;
use crate::term::drift::list::DriftAspect;
use crate::term::enrolled_ids::EnrolledIds;
use crate::term::sweep_results::SweepTarget;

/// Number of suspects at which the listing pauses to verify them.
const SUSPECTS_MAX: usize = 1_000;

impl SweepRun {
    /// Lists a target and returns the hashes of its names.
    pub(super) async fn list(&self, target: SweepTarget) -> Result<Vec<u64>, SweepError> {
        let snapshot = self.term.directory.newest();
        let result = match target {
            SweepTarget::Scope(no) => match snapshot.topology().scope(no) {
                Some(scope) => self.list_scope(scope).await,
                None => Err(SweepError::Skipped("the scope was deleted".to_owned())),
            },
            SweepTarget::Hub(no) => match snapshot.topology().hub(no) {
                Some(hub) => self.list_hub(hub).await,
                None => Err(SweepError::Skipped("the hub was deleted".to_owned())),
            },
        };
        self.update_forecast(|forecast| forecast.finish(target));
        result
    }

    async fn list_hub(&self, hub: &Hub) -> Result<Vec<u64>, SweepError> {
        let target = SweepTarget::Hub(hub.no);
        let mut pages = self.term.azure.list_identities(hub, Priority::Patient);
        let mut progress = ListingProgress::default();
        let mut malformed = 0;
        while let Some(page) = self.next_page(target, &mut pages).await? {
            malformed += page.malformed;
            let snapshot = self.term.directory.newest();
            for row in page.rows {
                let mapping = snapshot.device(&row.device).map_err(damaged)?;
                progress.hashes.push(hash(self.seed, target, row.device.as_str()));
                if row.identity == ObservedIdentity::Marked {
                    // After a restore, no migration may know of this marker.
                    self.term.azure.markers.add(hub.no, &row.device);
                }
                self.unscoped.lock().defer(hub.no, &row);
                let is_deferred = mapping.is_none() && self.unknown.lock().defer(hub.no, &row);
                if !is_deferred {
                    let suspect = compare_identity(hub.no, &row, mapping.as_ref());
                    progress
                        .suspects
                        .extend(suspect.filter(|suspect| !self.defer_switched(&snapshot, suspect)));
                }
            }
            self.finish_page(&mut progress, page.next.is_none()).await?;
        }
        // A malformed row may be a second identity of any device.
        if malformed == 0 {
            self.complete.lock().insert(target);
        }
        self.listed_rows.lock().insert(target, progress.hashes.len() + malformed);
        Ok(progress.hashes)
    }

    async fn list_scope(&self, scope: &Scope) -> Result<Vec<u64>, SweepError> {
        let mut progress = ListingProgress::default();
        let mut pass = EnrollmentPass::new(&self.ids, scope);
        self.list_enrollments(scope, &mut pass, &mut progress).await?;
        for group in self.groups(scope).await? {
            self.list_registrations(scope, &group, &mut pass, &mut progress).await?;
        }
        self.complete.lock().insert(SweepTarget::Scope(scope.no));
        self.term.sweep_results.lock().scope_revisions.insert(scope.no, self.start_revision);
        self.listed_rows.lock().insert(SweepTarget::Scope(scope.no), progress.hashes.len());
        Ok(progress.hashes)
    }

    async fn list_enrollments(
        &self,
        scope: &Scope,
        pass: &mut EnrollmentPass<'_>,
        progress: &mut ListingProgress,
    ) -> Result<(), SweepError> {
        let target = SweepTarget::Scope(scope.no);
        let mut pages = self.term.azure.list_enrollments(scope, Priority::Patient);
        let mut enrolled = EnrolledIds::new(&self.term);
        while let Some(page) = self.next_page(target, &mut pages).await? {
            self.learn(pass, page.rows.iter().map(EnrollmentRow::ids).collect()).await?;
            enrolled.add_page(&page);
            if page.next.is_none() {
                pass.finish();
            }
            let snapshot = self.term.directory.newest();
            for row in page.rows {
                let mapping = snapshot.device(&row.device).map_err(damaged)?;
                progress.hashes.push(hash(self.seed, target, &row.registration.to_lowercase()));
                self.term.group_index.remove(scope.no, &row.registration);
                let stored = mapping.as_ref().and_then(|mapping| mapping.registration.resolve(&row.device));
                if let Some(stored) = stored.filter(|stored| !stored.same_as(row.registration.as_str())) {
                    // The device is enrolled, although the directory stores another ID for it.
                    progress.hashes.push(hash(self.seed, target, &stored.to_lowercase()));
                }
                let suspect = compare_enrollment(snapshot.topology(), scope, &row, mapping.as_ref());
                let is_unconfirmed = mapping
                    .as_ref()
                    .is_none_or(|mapping| mapping.evidence.source == EvidenceSource::Operator);
                if !row.is_disabled && self.may_be_stranded(&row.policy, mapping.as_ref(), is_unconfirmed) {
                    progress.suspects.push(Suspect::Stranded(scope.no, Box::new(row)));
                    continue;
                }
                match (suspect, &row.state) {
                    (Some(suspect), Some(state)) if !row.is_disabled => {
                        self.queue(&snapshot, scope, state, suspect, progress)
                    }
                    (Some(suspect), _) => {
                        if !self.defer_scope(snapshot.topology(), scope, &row, mapping.as_ref()) {
                            progress.suspects.push(suspect);
                        }
                    }
                    (None, None) if mapping.is_none() => {
                        let mut unknown = self.unknown.lock();
                        match unknown.take_rival(scope.no, &row.device) {
                            Some(rival) => progress.suspects.extend([
                                rival,
                                Suspect::Unmapped(row.device.clone(), row.registration.clone(), scope.no),
                            ]),
                            None => unknown.insert(snapshot.topology(), scope, &row),
                        }
                    }
                    (None, _) => {}
                }
                let Some(mapping) = mapping.filter(|mapping| mapping.scope == Some(scope.no)) else {
                    continue;
                };
                let is_kept = row.policy.keeps_hub && self.term.cache.is_kept(&row.device, mapping.epoch);
                let verdict = compare_enrolled_hub(snapshot.topology(), &row, &mapping, is_kept);
                let suspect = Suspect::EnrolledElsewhere(row.device);
                let needs_read = match verdict {
                    EnrollmentVerdict::Agrees => false,
                    // A page does not show whether a record keeps the device at its hub, so this may be no drift.
                    EnrollmentVerdict::Drift(_) if row.policy.keeps_hub => true,
                    EnrollmentVerdict::Drift(drift) => {
                        !self.defer_redirected(&snapshot, &suspect, &mapping, drift)
                    }
                    EnrollmentVerdict::VerifyRegistration => true,
                };
                progress.suspects.extend(needs_read.then_some(suspect));
            }
            self.finish_page(progress, page.next.is_none()).await?;
        }
        self.term.set_enrolled(scope.no, enrolled);
        Ok(())
    }

    async fn groups(&self, scope: &Scope) -> Result<Vec<GroupRow>, SweepError> {
        let mut groups = Vec::new();
        let mut pages = self.term.azure.list_groups(scope, Priority::Patient);
        while let Some(page) = self.next_page(SweepTarget::Scope(scope.no), &mut pages).await? {
            groups.extend(page.rows);
        }
        self.term.group_index.set_settings(scope.no, &groups);
        Ok(groups)
    }

    async fn list_registrations(
        &self,
        scope: &Scope,
        group: &GroupRow,
        pass: &mut EnrollmentPass<'_>,
        progress: &mut ListingProgress,
    ) -> Result<(), SweepError> {
        let target = SweepTarget::Scope(scope.no);
        let mut pages = self.term.azure.list_registrations(scope, &group.name, Priority::Patient);
        while let Some(page) = self.next_page(target, &mut pages).await? {
            self.term.group_index.add_page(scope.no, &group.name, &page);
            let mut ids = Vec::new();
            for row in &page.rows {
                if let ObservedRegistration::Assigned { device, .. } = &row.state {
                    ids.push((device.clone(), row.registration.clone()));
                }
            }
            self.learn(pass, ids).await?;
            let snapshot = self.term.directory.newest();
            for row in page.rows {
                progress.hashes.push(hash(self.seed, target, &row.registration.to_lowercase()));
                // In a group, the device ID equals the registration ID (DPS, concepts).
                let Ok(enrolled) = DeviceId::parse(row.registration.as_str()) else { continue };
                let device = match &row.state {
                    ObservedRegistration::Assigned { device, .. } => device,
                    _ => &enrolled,
                };
                let mapping = snapshot.device(device).map_err(damaged)?;
                let evacuated = self.emptied_hub(row.recorded_hub.as_ref());
                if let (None, Some(hub)) = (&mapping, evacuated) {
                    progress.additions.push(self.strand(
                        scope,
                        (device, &row.registration),
                        hub,
                        Status::Assigned,
                    ));
                    continue;
                }
                if self.may_be_stranded(&group.policy, mapping.as_ref(), evacuated.is_some()) {
                    let enrollment = EnrollmentRow {
                        registration: row.registration,
                        device: row.device,
                        is_disabled: group.is_disabled,
                        policy: group.policy.clone(),
                        state: None,
                    };
                    progress.suspects.push(Suspect::Stranded(scope.no, Box::new(enrollment)));
                    continue;
                }
                let topology = snapshot.topology();
                if let Some((mapping, recorded)) = mapping.as_ref().zip(row.recorded_hub.as_ref())
                    && mapping.scope == Some(scope.no)
                    && let Some(drift) = judge_retired_in_group(topology, mapping, &group.policy, recorded)
                {
                    let listed = self.term.drifts.update(
                        device,
                        DriftAspect::EnrolledHub,
                        Some(drift),
                        Some(scope.no),
                    );
                    self.count(device, None, &listed);
                }
                let suspect = compare_registration(
                    topology,
                    scope,
                    &row.registration,
                    &row.state,
                    &enrolled,
                    mapping.as_ref(),
                );
                let Some(suspect) = suspect else { continue };
                match self.term.judge_group_row(&snapshot, scope, &row) {
                    Some(repair) => progress.additions.push((repair, suspect)),
                    None => self.queue(&snapshot, scope, &row.state, suspect, progress),
                }
            }
            self.finish_page(progress, page.next.is_none()).await?;
        }
        Ok(())
    }

    /// Queues the suspect of a registration record. The record is enough to add an unknown device.
    fn queue(
        &self,
        snapshot: &Snapshot,
        scope: &Scope,
        record: &ObservedRegistration,
        suspect: Suspect,
        progress: &mut ListingProgress,
    ) {
        if let Suspect::Unmapped(_, id, _) | Suspect::OtherScope(_, id, ..) = &suspect
            && let Some(assign) = self.judge_new_row(snapshot, scope, id, record)
        {
            progress.additions.push((assign, suspect));
        } else if !self.defer_switched(snapshot, &suspect) {
            progress.suspects.push(suspect);
        }
    }

    /// Stores the registration IDs of a page and counts the duplicates among them.
    async fn learn(
        &self,
        pass: &mut EnrollmentPass<'_>,
        ids: Vec<(DeviceId, RegistrationId)>,
    ) -> Result<(), SweepError> {
        let result = tokio::select! {
            result = pass.add_page(ids) => result,
            () = self.control.cancelled() => return Err(SweepError::Aborted),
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

    /// Checks the memory limit and adds the page's devices. Verifies the suspects if the batch is full or the listing has ended.
    async fn finish_page(&self, progress: &mut ListingProgress, is_last: bool) -> Result<(), SweepError> {
        let more = progress.hashes.len() - progress.counted;
        progress.counted = progress.hashes.len();
        self.reserve_hashes(more)?;
        let rejected = self.add(std::mem::take(&mut progress.additions)).await?;
        progress.suspects.extend(rejected);
        if is_last || progress.suspects.len() >= SUSPECTS_MAX {
            self.verify_suspects(std::mem::take(&mut progress.suspects)).await?;
        }
        Ok(())
    }

    pub(super) async fn next_page<T>(
        &self,
        target: SweepTarget,
        pages: &mut Pages<'_, T>,
    ) -> Result<Option<Listing<T>>, SweepError> {
        self.yield_to_evacuations(pages.gate(), 1).await?;
        let is_evacuation = matches!(self.occasion, Occasion::Emptying { is_evacuation: true, .. });
        let gives_up_early = !is_evacuation && !self.answered.lock().contains(&target);
        pages.gives_up_early = gives_up_early;
        let name = pages.gate().name;
        let page = pages.next().inspect_err(|error| {
            if error.cause == FailureCause::Unavailable {
                self.silent.lock().insert(name.to_owned());
                if gives_up_early {
                    self.gaps.lock().silent.insert(target);
                }
            }
        });
        let page = self.unless_cancelled(page).await?;
        self.answered.lock().insert(target);
        Ok(page.inspect(|page| self.count_page(target, name, page)))
    }

    fn count_page<T>(&self, target: SweepTarget, name: &str, page: &Listing<T>) {
        let (rows, malformed) = ((page.rows.len() + page.malformed) as u64, page.malformed as u64);
        if malformed > 0 {
            *self.gaps.lock().malformed_rows.entry(target).or_default() += malformed;
            self.term.metrics.record_malformed_rows(malformed);
            tracing::warn!(
                place = name,
                odd = malformed,
                "listing has malformed rows; their devices are verified individually"
            );
        }
        if page.next.is_some() {
            self.update_forecast(|forecast| forecast.add_page(target, rows));
        }
        self.update_report(|report| {
            report.pages += 1;
            report.rows += rows;
            report.malformed_rows += malformed;
        });
    }
}

#[derive(Default)]
struct ListingProgress {
    hashes: Vec<u64>,
    /// Hashes already counted against the memory limit.
    counted: usize,
    additions: Vec<Addition>,
    suspects: Vec<Suspect>,
}
