//! Scans the directory and stages the devices that match a migration's selector.

use std::sync::Arc;

use berth_core::migration::{MemberSource, MigrationSpec, Phase, Population, Selector};
use berth_core::{DeviceId, MigrationAction, MigrationNo, Rejection, counted};
use berth_store::machine::{RowDamage, Snapshot};

use super::{Driver, StepOutcome};
use crate::members::ACTOR;
use crate::stage::{Stager, StagingError, StagingOrder};

/// Devices to scan before yielding to other tasks.
const STEP_DEVICES: usize = 20_000;

pub(super) struct SelectorScan {
    page: u32,
    stager: Stager,
    exceptions: SelectionExceptions,
}

/// Counts matching devices that need a mention in the migration's history.
#[derive(Debug, Clone, Copy, Default)]
struct SelectionExceptions {
    /// Devices that stay in other migrations.
    skipped: u64,
    /// Devices that an evacuation takes from other migrations.
    taken: u64,
    /// Devices that changed after the scan, or had already left this migration.
    refused: u64,
}

impl Driver {
    /// Stages the next matching devices, and seals the migration after the last page.
    ///
    /// Each step uses the newest snapshot. No row is skipped, because a page split moves rows only to later
    /// pages.
    pub(super) async fn select_members(&mut self, no: MigrationNo) -> StepOutcome {
        let snapshot = self.directory.newest();
        let staging =
            snapshot.migrations().get(no).filter(|migration| migration.head.phase == Phase::Staging);
        let Some(spec) = staging.map(|migration| Arc::clone(&migration.spec)) else {
            return StepOutcome::Idle;
        };
        let Population::Selected(selector) = &spec.population else { return StepOutcome::Idle };
        let scan =
            match self.scans.remove(&no) {
                Some(scan) => Some(scan),
                None => {
                    let author = (ACTOR, "matched the selector");
                    Stager::new(&self.directory, no, author, StagingOrder::ByPage).map(|stager| {
                        SelectorScan { page: 0, stager, exceptions: SelectionExceptions::default() }
                    })
                }
            };
        let Some(mut scan) = scan else { return StepOutcome::Idle };
        let (selector, from, end) = (selector.clone(), scan.page, snapshot.device_pages());
        let step = berth_edge::scan_pool::run(move || scan_pages(&snapshot, no, &spec, &selector, from));
        let Ok(scanned) = step.await else { return StepOutcome::Failed };
        let ScannedPages { pages, devices, exceptions } = match scanned {
            Ok(scanned) => scanned,
            Err(damage) => {
                tracing::error!(%damage, "cannot scan the directory");
                return StepOutcome::Failed;
            }
        };
        scan.page += pages;
        scan.exceptions.skipped += exceptions.skipped;
        scan.exceptions.taken += exceptions.taken;
        let is_last = scan.page >= end;
        let mut result = Ok(());
        for (device, source) in devices {
            result = scan.stager.push(device, source, 0).await;
            if result.is_err() {
                break;
            }
        }
        if is_last && result.is_ok() {
            result = scan.stager.finish().await;
        }
        let left_out = std::mem::take(&mut scan.stager.progress().refused).len();
        scan.exceptions.refused += left_out as u64;
        if left_out > 0 {
            tracing::info!(migration = no.0, left_out, "skipped devices that changed during staging");
        }
        match result {
            Ok(()) if is_last => self.finish_selection(no, scan.exceptions).await,
            Ok(()) => {
                self.scans.insert(no, scan);
                tokio::task::yield_now().await;
                StepOutcome::Progress
            }
            Err(StagingError::NoCapacity { source }) => {
                let reason = format!(
                    "the target has no room for more devices of hub `{source}`; raise its capacity and resume, or cancel"
                );
                self.pause(no, &reason).await
            }
            // An operator paused or cancelled the migration.
            Err(StagingError::Refused(Rejection::WrongPhase { .. })) => StepOutcome::Idle,
            Err(StagingError::Refused(rejection)) => self.pause(no, &rejection.to_string()).await,
            Err(StagingError::Failed(error)) => {
                tracing::debug!(migration = no.0, %error, "staging failed; restarting the scan");
                StepOutcome::Failed
            }
        }
    }

    /// Seals the migration, or cancels it if it has no members.
    async fn finish_selection(&self, no: MigrationNo, exceptions: SelectionExceptions) -> StepOutcome {
        let snapshot = self.directory.newest();
        let population = snapshot.migrations().get(no).map_or(0, |migration| migration.head.population);
        drop(snapshot);
        // An operator who empties a hub needs to know how many devices remain.
        let mut details = match exceptions.skipped {
            0 => String::new(),
            skipped => format!("; {skipped} more matching devices stay in other migrations"),
        };
        if exceptions.taken > 0 {
            details.push_str(&format!("; {} of them were taken from other migrations", exceptions.taken));
        }
        if exceptions.refused > 0 {
            details.push_str(&format!(
                "; skipped {} that changed or had already left this migration",
                counted(exceptions.refused, "matching device")
            ));
        }
        match population {
            0 => {
                let reason = format!("no device matches the selector, so nothing is moved{details}");
                self.step(no, None, MigrationAction::Cancel, &reason).await
            }
            _ => {
                self.step(
                    no,
                    None,
                    MigrationAction::Seal,
                    &format!("all selected devices are staged{details}"),
                )
                .await
            }
        }
    }
}

struct ScannedPages {
    pages: u32,
    devices: Vec<(DeviceId, MemberSource)>,
    exceptions: SelectionExceptions,
}

/// Scans from page `from` for matching devices that are not yet members.
fn scan_pages(
    snapshot: &Snapshot,
    no: MigrationNo,
    spec: &MigrationSpec,
    selector: &Selector,
    from: u32,
) -> Result<ScannedPages, RowDamage> {
    let (mut pages, mut scanned, mut devices, mut exceptions) =
        (0, 0, Vec::new(), SelectionExceptions::default());
    while from + pages < snapshot.device_pages() && scanned < STEP_DEVICES {
        snapshot.devices_in_page(from + pages, |device, mapping| {
            scanned += 1;
            let Some(source) = MemberSource::from_mapping(&mapping) else { return };
            let is_member = mapping.member.is_some_and(|member| member.migration == no);
            if is_member || spec.is_at_target(snapshot.topology(), source.hub) {
                return;
            }
            let (Ok(device), Some(labels)) = (DeviceId::parse(device), snapshot.labels(mapping.labels))
            else {
                return;
            };
            if selector.matches(snapshot.topology(), &device, &mapping, labels) {
                let member = mapping.member;
                if member.is_some_and(|member| !snapshot.migrations().can_take_over(&member, no)) {
                    exceptions.skipped += 1;
                } else {
                    exceptions.taken += u64::from(member.is_some());
                    devices.push((device, source));
                }
            }
        })?;
        pages += 1;
    }
    Ok(ScannedPages { pages, devices, exceptions })
}
