//! Lets a migration that waits for a group survey itself. Its status prints the group's command only afterwards.
//!
//! The worker checks only the members of released waves, but a pointed group moves all its devices.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_core::risk::{RiskKind, RiskKinds};
use berth_proto::{internal as peer, v1};
use futures_util::future::{OptionFuture, join_all};

use super::group_losses::{Gap, GroupLosses, Pointing};
use super::sample::{describe, sample_members};
use super::{Member, MoveSurvey};
use crate::moves::Moves;
use crate::status::surveys::{Finding, SURVEY_TIME_MAX, SurveyOrder, SurveyResult};

impl Moves {
    pub async fn run_surveys(self: Arc<Self>) -> ! {
        loop {
            for order in self.holds.due_surveys().await {
                let moves = Arc::clone(&self);
                self.leader.term.spawn("migration-survey", async move {
                    let result = moves.survey_migration(&order).await;
                    moves.holds.end_survey(&order, result);
                });
            }
        }
    }

    /// Returns `None` if the migration is gone, or its members cannot be read.
    async fn survey_migration(&self, order: &SurveyOrder) -> Option<SurveyResult> {
        let SurveyOrder { no, is_rollback, guarded, .. } = *order;
        let snapshot = self.leader.term.directory.newest();
        let name = |no| Some(snapshot.topology().hub(no)?.name.to_string());
        let pairs = BTreeSet::from_iter(snapshot.migrations().get(no)?.hub_pairs()).into_iter();
        let pairs = Vec::from_iter(pairs.filter_map(|(source, target)| {
            let (from, to) = if is_rollback { (target, source) } else { (source, target) };
            Some(v1::PlannedPair { from: name(from)?, to: name(to)?, devices: 0 })
        }));
        let sample = match &order.rechecked {
            Some(devices) => {
                devices.iter().filter_map(|device| describe(&snapshot, device, is_rollback)).collect()
            }
            None => {
                let snapshot = snapshot.clone();
                berth_edge::scan_pool::run(move || sample_members(&snapshot, no, is_rollback))
                    .await
                    .ok()?
                    .ok()?
            }
        };
        drop(snapshot);
        let request = peer::SurveyMove { pairs, sample, migration: no.0, ..Default::default() };
        let mut survey = MoveSurvey { own: Some(guarded), ..MoveSurvey::new(self, request) };
        // A move that waits for no failed read, such as an urgent rollback, waits only as long as a plan.
        if guarded.has(RiskKind::NotChecked) {
            survey.deadline += SURVEY_TIME_MAX - survey.time_limit;
            survey.time_limit = SURVEY_TIME_MAX;
        }
        Some(Box::pin(survey.find_own_losses(guarded)).await)
    }
}

impl MoveSurvey<'_> {
    async fn find_own_losses(&self, guarded: RiskKinds) -> SurveyResult {
        let started_at = self.term.clock.monotonic();
        let destinations = self.hubs(self.request.pairs.iter().map(|pair| &pair.to));
        let (modules, (groups, counts), members) = tokio::join!(
            biased;
            OptionFuture::from(guarded.has(RiskKind::Modules).then(|| self.find_modules())),
            self.read_and_count_groups(&destinations),
            join_all(self.request.sample.iter().map(|member| self.read_member(member))),
        );
        let modules = modules.unwrap_or_default();
        let members = self.complete_hops(members, &modules);
        let mut pointings = self.likely_pointings(&groups, &counts);
        for member in &members {
            let sampled = groups.iter().find(|(scope, group)| {
                member.mapping.scope == Some(scope.no) && member.group_to_point.as_ref() == Some(group)
            });
            let sampled =
                sampled.map(|(scope, group)| Pointing { scope, group, destination: member.destination });
            pointings.extend(sampled.filter(|new| pointings.iter().all(|known| known.key() != new.key())));
        }
        let GroupLosses { losses, gaps, .. } =
            self.check_groups(&pointings, &counts, GroupLosses::default()).await;

        let of_member = |member: &Member<'_>| {
            let revoked =
                if member.may_escape_revocation() { RiskKind::Revoked.into() } else { RiskKinds::NONE };
            let modules = modules.by_device.get(member.device.as_str()).cloned().unwrap_or_default();
            (member.device.clone(), Finding { hub: None, kinds: member.losses() | revoked, modules })
        };
        let of_rows = losses.into_iter().map(|loss| {
            (loss.device, Finding { hub: Some(loss.hub), kinds: loss.kind.into(), modules: loss.modules })
        });
        let is_unread =
            |member: &&Member<'_>| member.has_gap || modules.has_failed || member.dps_error.is_some();
        let failure = gaps.iter().find(|gap| gap.withholds());
        SurveyResult {
            findings: members.iter().map(of_member).chain(of_rows).collect(),
            unread_members: members.iter().filter(is_unread).map(|member| member.device.clone()).collect(),
            unread_hubs: gaps.iter().map(|gap| gap.hub).collect(),
            has_sample: members.iter().all(|member| !member.has_gap),
            failure: failure.map(Gap::describe),
            took: self.term.clock.monotonic().saturating_sub(started_at),
        }
    }
}
