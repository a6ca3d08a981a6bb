//! Checks listed devices before their migration is created, so that a rejected list does not consume a migration number.
//!
//! The check is best effort. Staging validates every device again.

use std::collections::BTreeMap;

use berth_client::{ApiError, v1};
use berth_core::{HubName, Rejection};
use berth_json::migration::RefusedLine;
use tokio::time::Instant;
use v1::PlanConflictClass::{AtTarget, InMigration, NoHub, Unknown};
use v1::migration_place::Place;

use super::{StageSummary, Staging};
use crate::failure::Failure;
use crate::migrate::{mappings, render};
use crate::screen::Screen;

impl Staging<'_> {
    /// Fails if the cluster's plan for `spec` shows that staging would fail.
    pub(in crate::migrate) async fn preflight(
        &self,
        spec: &v1::MigrationSpec,
        response: v1::PlanMigrationResponse,
        screen: &mut Screen,
    ) -> Result<(), Failure> {
        let started = Instant::now();
        let plan = response.plan.unwrap_or_default();
        if !plan
            .conflicts
            .iter()
            .any(|conflict| matches!(conflict.class(), Unknown | InMigration | AtTarget | NoHub))
        {
            // A missing Traffic Manager endpoint does not stop the staging.
            let obstacle = plan
                .obstacles
                .into_iter()
                .map(ApiError::from)
                .find(|error| matches!(error, ApiError::Rejected(_)));
            return obstacle.map_or(Ok(()), |error| Err(Failure::refused(error.to_string())));
        }
        // A plan has only a few samples per conflict. Read every device to report all rejected lines.
        let mut summary =
            StageSummary { header: response.header, taken: plan.members, ..StageSummary::default() };
        let mut members = BTreeMap::<String, u64>::new();
        mappings::for_each(self.client, self.ids, screen, |line, id, mapping, screen| {
            summary.sent += 1;
            if let Some(active) = mapping.as_ref().and_then(|mapping| mapping.r#move.as_ref()) {
                *members.entry(active.migration.clone()).or_default() += 1;
            }
            if let Some(problem) = rejection_reason(id, mapping, spec) {
                summary.refused += 1;
                summary.record_bad_line(self.ids, RefusedLine { line, problem });
                summary.messages.drain(..).for_each(|message| screen.print_note(&message));
            }
        })
        .await?;
        if summary.refused == 0 {
            return Ok(());
        }
        let repeated =
            plan.conflicts.iter().find(|conflict| conflict.class() == v1::PlanConflictClass::Repeated);
        summary.repeated = repeated.map_or(0, |conflict| conflict.devices);
        summary.received = summary.sent;
        summary.seconds = started.elapsed().as_secs_f64();
        self.print_summary(&summary, None, screen)?;
        // A repeated command finds all its devices in the migration of its first run.
        if let Some((name, _)) = members.iter().find(|(_, devices)| **devices == summary.sent) {
            let number = render::number(name);
            return Err(Failure::refused(format!(
                "migration {number} has all these devices, so nothing was written; `berth migrate watch {number}` \
                 shows its progress"
            )));
        }
        Err(self.rejected_list(&summary))
    }
}

/// Returns the reason why a device cannot join the migration, if any.
fn rejection_reason(
    device: String,
    mapping: Option<v1::Mapping>,
    spec: &v1::MigrationSpec,
) -> Option<String> {
    let Some(mapping) = mapping else { return Some(Rejection::DeviceUnknown { device }.to_string()) };
    if let Some(active) = &mapping.r#move {
        let number = render::number(&active.migration);
        return Some(format!(
            "device `{device}` is in migration {number} already; `berth migrate status {number}` shows how to continue or end it"
        ));
    }
    if mapping.hub.is_empty() {
        return Some(Rejection::HubRequired { device }.to_string());
    }
    let is_at_target = match spec.target.as_ref()?.place.as_ref()? {
        Place::Hub(hub) => HubName::parse(hub).ok()?.same_hub(&HubName::parse(&mapping.hub).ok()?),
        Place::Stamp(stamp) => *stamp == mapping.stamp,
    };
    is_at_target.then(|| format!("device `{device}` is at the target already; remove it from the list"))
}
