//! Writes a bulk removal. Each write is a revision, so single removals of a large selection would fill the history.

use std::collections::BTreeMap;

use berth_client::{ApiError, Client, Error, v1};
use berth_core::Rejection;
use futures_util::{StreamExt, stream};

use super::Selection;
use crate::device::at_epoch;
use crate::failure::Failure;
use crate::progress::Progress;
use crate::screen::Screen;

const BATCH_DEVICES: usize = 1_000;
/// An error names only a few devices. With more refusals than this, single removals are faster than further batches.
const REFUSED_MAX: u64 = 100;
/// Maximum number of concurrent single removals.
const IN_FLIGHT: usize = 128;

/// A device's ID, and its epoch at the selection.
type Selected<'a> = (&'a String, &'a u64);

/// Fails if Berth still needs the mapping of a revoked device. A preview would promise its removal, and a run would stop
/// halfway.
pub(super) async fn check_revoked(
    client: &Client,
    selection: &Selection,
    screen: &mut Screen,
) -> Result<(), Error> {
    for chunk in selection.revoked.chunks(BATCH_DEVICES) {
        let request =
            v1::BatchRemoveRequest { device_ids: chunk.to_vec(), validate_only: true, ..Default::default() };
        let Err(error) = client.batch_remove(request).await else { continue };
        // A viewer may preview a removal, but not validate one. Each further call would add a denial to the audit log.
        if error.is_access_denied() {
            screen.print_diagnostic(
                "warning: your role cannot check whether Berth still needs the mappings of the disabled devices; \
                 an operator's dry run does",
            );
            break;
        }
        let is_needed = matches!(
            error.api_error(),
            Some(ApiError::Simple { reason: v1::ErrorReason::RiskNotAccepted, .. })
        );
        // No other refusal is about a revocation. For example, a device may have been removed since.
        if is_needed || error.is_unavailable() {
            return Err(error);
        }
    }
    Ok(())
}

/// Returns the number of devices that were kept, and the number that left each migration.
pub(super) async fn remove(
    client: &Client,
    selection: &Selection,
    reason: &str,
    screen: &mut Screen,
) -> Result<(u64, BTreeMap<String, u64>), Failure> {
    let mut writer = Writer { client, selection, reason, removed: 0, kept: 0, left: BTreeMap::new() };
    let mut progress = Progress::new("devices removed", Some(selection.count()));
    for chunk in Vec::from_iter(&selection.epochs).chunks(BATCH_DEVICES) {
        let refused = writer.remove_together(chunk).await?;
        writer.remove_each(refused, screen).await?;
        progress.update(writer.removed, screen);
    }
    progress.finish();
    Ok((writer.kept, writer.left))
}

struct Writer<'a> {
    client: &'a Client,
    selection: &'a Selection,
    reason: &'a str,
    removed: u64,
    kept: u64,
    left: BTreeMap<String, u64>,
}

impl<'a> Writer<'a> {
    /// Returns the devices that no batch has removed. A refused batch writes nothing, so its rest is a new request.
    async fn remove_together(&mut self, chunk: &[Selected<'a>]) -> Result<Vec<Selected<'a>>, Failure> {
        let (mut batch, mut singles) = (chunk.to_vec(), Vec::new());
        while let Some((first, _)) = batch.first() {
            let condition = Some(v1::precondition::Condition::UnchangedSince(self.selection.revision));
            let request = v1::BatchRemoveRequest {
                reason: self.reason.to_owned(),
                device_ids: batch.iter().map(|(id, _)| (*id).clone()).collect(),
                precondition: Some(v1::Precondition { condition }),
                ..Default::default()
            };
            let error = match self.client.batch_remove(request).await {
                Ok(response) => {
                    self.removed += batch.len() as u64;
                    response
                        .left_migrations
                        .into_iter()
                        .for_each(|(name, devices)| self.leave(name, devices));
                    break;
                }
                Err(error) if error.is_unavailable() || matches!(error, Error::OutcomeUnknown { .. }) => {
                    return Err(self.stopped(first, error));
                }
                Err(error) => error,
            };
            let before = batch.len();
            if let Some(ApiError::BatchRefused { items, refused: ..=REFUSED_MAX }) = error.api_error() {
                let indexes = items.iter().rev().map(|item| item.index as usize);
                for index in indexes {
                    if index < batch.len() {
                        singles.push(batch.remove(index));
                    }
                }
            }
            // A refusal that names no usable item would repeat for ever. Single removals find its cause.
            if batch.len() == before {
                singles.append(&mut batch);
            }
        }
        Ok(singles)
    }

    async fn remove_each(&mut self, devices: Vec<Selected<'a>>, screen: &mut Screen) -> Result<(), Failure> {
        let (client, reason) = (self.client, self.reason);
        let calls = devices.into_iter().map(|(id, epoch)| async move {
            let request = v1::RemoveRequest {
                reason: reason.to_owned(),
                device_id: id.clone(),
                precondition: Some(at_epoch(*epoch)),
                ..Default::default()
            };
            (id, client.remove(request).await)
        });
        let mut results = stream::iter(calls).buffer_unordered(IN_FLIGHT);
        while let Some((id, result)) = results.next().await {
            match result {
                Ok(response) => {
                    self.removed += 1;
                    if !response.left_migration.is_empty() {
                        self.leave(response.left_migration, 1);
                    }
                }
                Err(error) => match error.api_error() {
                    Some(ApiError::Rejected(Rejection::DeviceUnknown { .. })) => self.removed += 1,
                    Some(ApiError::Rejected(Rejection::EpochMismatch { .. })) => {
                        self.kept += 1;
                        screen.print_diagnostic(&format!(
                            "device `{id}` changed after it was selected and was kept"
                        ));
                    }
                    _ => return Err(self.stopped(id, error)),
                },
            }
        }
        Ok(())
    }

    fn leave(&mut self, migration: String, devices: u64) {
        *self.left.entry(migration).or_default() += devices;
    }

    fn stopped(&self, id: &str, error: Error) -> Failure {
        let cause = Failure::from(error);
        let message = format!(
            "removal stopped after at least {} of {}; run the command again, with --ignore-missing if it lists IDs. \
             Device `{id}`: {}",
            self.removed,
            self.selection.count(),
            cause.message
        );
        Failure { message, ..cause }
    }
}
