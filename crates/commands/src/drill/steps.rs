//! The steps that move the drill's device and compare Azure's behaviour with the assumptions.

use std::time::Duration;

use berth_azure::dps::{IndividualEnrollment, RegistrationStatus};
use berth_azure::hub::{Identity, MOVE_MARKER, QUEUED_CONDITION};
use berth_azure::{AzureError, IfMatch};
use berth_client::v1;
use berth_core::HubName;
use berth_core::member_check::Hindrance;
use berth_core::risk::RiskKinds;
use berth_json::migration::number;
use berth_ops::read;
use serde_json::Value;
use tokio::time::Instant;

use super::azure::{Hub, INITIAL_TAG, lacks_twins};
use super::report::{self, Assumption, Findings};
use super::{Drill, POLL_INTERVAL, REASON, has_ended, next_poll};
use crate::failure::Failure;

/// Enrollment fields that change with every move.
const CHANGING_FIELDS: [&str; 4] = ["etag", "iotHubs", "iotHubHostName", "lastUpdatedDateTimeUtc"];
/// Older than DPS itself.
const UNSUPPORTED_VERSION: &str = "2000-01-01";
/// The smallest hub allows 20 queries a minute.
const QUERY_INTERVAL: Duration = Duration::from_secs(5);
const NO_TWINS: &str = "a hub's tier has no twins";

/// A state that Azure or the directory should reach.
#[derive(Clone, Copy)]
enum Expected<'a> {
    Enrolled,
    Record(&'a Hub),
    Lookup(&'a Hub),
    NoIdentity(&'a Hub),
    Tag(&'a Hub, &'a str),
    DisabledTwin(&'a Hub),
    /// A query with this condition finds the device.
    Queried(&'a Hub, &'a str),
    Key(&'a Hub),
    GroupRow(&'a Hub),
}

impl Drill {
    pub(super) async fn run_steps(&self, findings: &mut Findings) -> Result<(), Failure> {
        let [from, to] = &self.azure.hubs;
        if self.args.group {
            findings.skip(&report::FIELDS, "Berth does not update a group");
            findings.skip(&report::REPROVISIONING, "the drill ran with --group");
        } else {
            for assumption in [report::GROUP_MOVE, report::GROUP_PAGE] {
                findings.skip(&assumption, "the drill ran without --group");
            }
        }
        self.begin(1, &format!("register the device at {}", from.name))?;
        let (first_etag, original) = self.register_first().await?;

        self.begin(2, &format!("hand it over to {}", to.name))?;
        let has_twins = self.azure.set_tag(from, "handover").await?;
        let migration = self.start_handover().await?;
        self.redirect(&migration, original.as_ref(), from, to, findings).await?;
        self.register_at(self.reprovisioning(), to, findings).await?;
        self.check_move(from, to, findings).await?;
        let has_twins = has_twins && self.check_twin(&report::TWIN, to, "handover", findings).await?;
        let old_record = self.azure.record().await?.and_then(|record| record.etag);

        self.begin(3, "roll the migration back, and move the device while it is disabled")?;
        let has_twins = has_twins && self.azure.set_tag(to, "rollback").await?;
        let (name, reason) = (migration.clone(), REASON.to_owned());
        self.client
            .roll_back_migration(v1::RollBackMigrationRequest { name, reason, ..Default::default() })
            .await?;
        self.redirect(&migration, original.as_ref(), to, from, findings).await?;
        self.move_disabled(to, from, has_twins, findings).await?;
        self.check_move(to, from, findings).await?;
        if has_twins {
            self.check_twin(&report::DISABLED_MOVE, from, "rollback", findings).await?;
        } else {
            use report::{
                EXISTING_TWIN, ID_QUERY, INITIAL_TWIN, MARKER_QUERY, MOVE_ONTO_COPY, OLD_TWIN, QUEUE_QUERY,
                TWIN, TWIN_STATUS,
            };
            for assumption in [
                TWIN,
                INITIAL_TWIN,
                OLD_TWIN,
                TWIN_STATUS,
                MARKER_QUERY,
                ID_QUERY,
                QUEUE_QUERY,
                MOVE_ONTO_COPY,
                EXISTING_TWIN,
            ] {
                findings.skip(&assumption, NO_TWINS);
            }
        }
        let start = Instant::now();
        while !has_ended(&read::migration(&self.client, &migration).await?) {
            self.wait_for_cluster(&migration, start, "end the rollback").await?;
        }
        if has_twins {
            self.check_queue(from, findings).await?;
        }

        self.begin(4, "register it without a registration record, and at hubs that have a copy")?;
        self.check_etags(&first_etag, old_record.map(IfMatch::Etag), findings).await?;
        let current = self.enroll(to, &IfMatch::Any).await?;
        self.register_without_record(has_twins, findings).await?;
        let current = self.register_onto_copies(&current, has_twins, findings).await?;

        self.begin(5, "check DPS's error statuses, and list the hubs' configurations")?;
        self.check_configurations(findings).await?;
        self.check_statuses(&current, findings).await?;
        findings.savings = self.find_savings().await;
        Ok(())
    }

    fn begin(&self, step: u8, text: &str) -> Result<(), Failure> {
        self.check_signal()?;
        self.stderr.line(&format!("Step {step} of 6: {text}"));
        Ok(())
    }

    /// Enrolls and registers the device, and adds it to the directory.
    ///
    /// Returns the first ETag, and the enrollment as it was created unless it is a group.
    async fn register_first(&self) -> Result<(IfMatch, Option<IndividualEnrollment>), Failure> {
        let [from, to] = &self.azure.hubs;
        // Naming the target first reveals at once whether DPS links both hubs.
        let created = self.enroll(to, &IfMatch::Absent).await?;
        self.await_state(Expected::Enrolled).await?;
        let original = if self.args.group { None } else { Some(self.azure.read_enrollment().await?) };
        self.enroll(from, &created).await?;
        let assigned = self.azure.register().await?;
        if !from.is(&assigned) {
            return Err(Failure::refused(format!(
                "DPS assigned the device to {assigned}, not to {}",
                from.name
            )));
        }
        self.assign(false).await?;
        Ok((created, original))
    }

    pub(super) async fn assign(&self, validate_only: bool) -> Result<(), Failure> {
        let assignment = Some(v1::DeviceAssignment {
            device_id: self.name.clone(),
            registration_id: self.name.clone(),
            hub: self.args.from.to_string(),
            scope: self.args.scope.clone(),
            ..Default::default()
        });
        let request =
            v1::AssignRequest { assignment, validate_only, reason: REASON.to_owned(), ..Default::default() };
        Ok(self.client.assign(request).await.map(drop)?)
    }

    async fn enroll(&self, hub: &Hub, if_match: &IfMatch) -> Result<IfMatch, Failure> {
        self.azure.enroll(hub, if_match).await.map_err(|error| match error {
            AzureError::Refused { .. } => Failure::refused(format!(
                "{error}; check with `az iot dps linked-hub list` that DPS links {}",
                hub.name
            )),
            error => error.into(),
        })
    }

    /// Returns the name of the migration.
    async fn start_handover(&self) -> Result<String, Failure> {
        let reason = || REASON.to_owned();
        let spec = Some(v1::MigrationSpec {
            population: Some(v1::migration_spec::Population::Listed(v1::ListedPopulation {})),
            target: Some(v1::MigrationPlace {
                place: Some(v1::migration_place::Place::Hub(self.args.to.to_string())),
            }),
            // The drill's device has nothing to lose. A hub without twins or queries must not stop the drill.
            accept: RiskKinds::LOSSES.names(),
            ..Default::default()
        });
        let display_name = self.name.clone();
        let create =
            v1::CreateMigrationRequest { display_name, spec, reason: reason(), ..Default::default() };
        let name = self.client.create_migration(create).await?.migration.unwrap_or_default().name;

        let (sender, chunks) = tokio::sync::mpsc::channel(1);
        let packed_device_ids = berth_client::pack_ids([&self.name]).unwrap_or_default().into();
        // Cannot fail: the channel is empty and its receiver is alive.
        let _ = sender.try_send(v1::StageMigrationChunk { packed_device_ids });
        drop(sender);
        let stage = v1::StageMigrationStart {
            name: name.clone(),
            seal: true,
            reason: reason(),
            ..Default::default()
        };
        let mut refused = None;
        let note_refusal = |response: &v1::StageMigrationResponse| {
            refused = refused.take().or_else(|| response.errors.first()?.error.clone());
        };
        let staged = self.client.stage_migration(stage, chunks, note_refusal).await;
        if let Some(error) = refused {
            return Err(Failure::refused(error.message));
        }
        staged?;
        let start = v1::StartMigrationRequest { name: name.clone(), reason: reason(), ..Default::default() };
        self.client.start_migration(start).await?;
        Ok(name)
    }

    /// Points the group at `new` as an operator would, or waits for the cluster to update the `original` enrollment.
    async fn redirect(
        &self,
        migration: &str,
        original: Option<&IndividualEnrollment>,
        old: &Hub,
        new: &Hub,
        findings: &mut Findings,
    ) -> Result<(), Failure> {
        if let Some(original) = original {
            self.await_enrollment(migration, new).await?;
            findings.record(&report::FIELDS, changed_fields(original, &self.azure.read_enrollment().await?));
        } else {
            self.enroll(new, &IfMatch::Any).await?;
        }
        if let Some(early) = self.await_state(Expected::Record(old)).await? {
            findings.record(&report::RECORD, Some(format!("before the device registered again, {early}")));
        }
        Ok(())
    }

    /// Returns the assumption that a device follows its enrollment or group.
    fn reprovisioning(&self) -> &'static Assumption {
        if self.args.group { &report::GROUP_MOVE } else { &report::REPROVISIONING }
    }

    async fn await_enrollment(&self, migration: &str, new: &Hub) -> Result<(), Failure> {
        let start = Instant::now();
        while !self
            .azure
            .dps
            .enrollment(&self.azure.id)
            .await?
            .iot_hubs
            .iter()
            .flatten()
            .any(|hub| new.is(hub))
        {
            self.wait_for_cluster(migration, start, "update the enrollment").await?;
        }
        Ok(())
    }

    /// Does what a disconnect does, and registers the device in the meantime.
    async fn move_disabled(
        &self,
        old: &Hub,
        new: &Hub,
        has_twins: bool,
        findings: &mut Findings,
    ) -> Result<(), Failure> {
        let mut keeps_keys = self.azure.set_disabled(old, true).await?;
        if has_twins {
            findings.record(&report::TWIN_STATUS, self.await_state(Expected::DisabledTwin(old)).await?);
            let by_marker = format!("statusReason = '{MOVE_MARKER}'");
            findings
                .record(&report::MARKER_QUERY, self.await_state(Expected::Queried(old, &by_marker)).await?);
            findings.record(
                &report::ID_QUERY,
                self.await_state(Expected::Queried(old, &self.azure.id_condition())).await?,
            );
        }
        self.check_signal()?;
        let refusal = match self.azure.register().await {
            Ok(assigned) => {
                (!new.is(&assigned)).then(|| format!("DPS assigned {assigned}, not {}", new.name))
            }
            Err(failure) => Some(failure.message),
        };
        findings.record(&report::DISABLED_MOVE, refusal.clone());
        if refusal.is_some() {
            // The other assumptions do not depend on this one.
            keeps_keys &= self.azure.set_disabled(old, false).await?;
            self.register_at(self.reprovisioning(), new, findings).await?;
        }
        let arrived = new.service.identity(&self.azure.device_id).await?;
        if !arrived.is_enabled() {
            let is_unmarked = arrived.status_reason.as_deref() != Some(MOVE_MARKER);
            let seen = format!("the identity at {} is disabled without the status reason", new.name);
            findings.record(&report::DISABLED_MOVE, is_unmarked.then_some(seen));
        }
        keeps_keys &= self.azure.set_disabled(new, false).await?;
        findings.record(&report::STATUS_KEYS, (!keeps_keys).then(|| "the hub changed the keys".to_owned()));
        Ok(())
    }

    /// The device never connects, so its message stays in the queue until the identity is gone.
    async fn check_queue(&self, hub: &Hub, findings: &mut Findings) -> Result<(), Failure> {
        match self.azure.queue_message(hub).await {
            Ok(()) => {
                // The rows of other devices could fill many pages.
                let condition = format!("{QUEUED_CONDITION} AND deviceId = \"{}\"", self.azure.device_id);
                findings.record(
                    &report::QUEUE_QUERY,
                    self.await_state(Expected::Queried(hub, &condition)).await?,
                );
            }
            Err(cause) => {
                self.stderr.line(&format!("Cannot send a message to {}: {cause}", hub.name));
                findings
                    .skip(&report::QUEUE_QUERY, "the drill could not send a message over AMQP, on port 5671");
            }
        }
        Ok(())
    }

    async fn check_move(&self, old: &Hub, new: &Hub, findings: &mut Findings) -> Result<(), Failure> {
        findings.record(&report::RECORD, self.await_state(Expected::Record(new)).await?);
        if self.args.group {
            findings.record(&report::GROUP_PAGE, self.await_state(Expected::GroupRow(new)).await?);
        }
        findings.record(&report::OLD_IDENTITY, self.await_state(Expected::NoIdentity(old)).await?);
        findings.require(&report::LOOKUP, self.await_state(Expected::Lookup(new)).await?)
    }

    async fn register_at(
        &self,
        assumption: &Assumption,
        hub: &Hub,
        findings: &mut Findings,
    ) -> Result<(), Failure> {
        self.check_signal()?;
        let assigned = self.azure.register().await?;
        findings.require(
            assumption,
            (!hub.is(&assigned)).then(|| format!("DPS assigned {assigned}, not {}", hub.name)),
        )
    }

    /// Returns false if the hub's tier has no twins.
    async fn check_twin(
        &self,
        assumption: &Assumption,
        hub: &Hub,
        tag: &str,
        findings: &mut Findings,
    ) -> Result<bool, Failure> {
        if self.azure.other_tag(hub, tag).await.is_err_and(|error| lacks_twins(&error)) {
            return Ok(false);
        }
        findings.record(assumption, self.await_state(Expected::Tag(hub, tag)).await?);
        Ok(true)
    }

    /// Repeats the writes of step 4 under ETags from before the rollback.
    async fn check_etags(
        &self,
        first_etag: &IfMatch,
        old_record: Option<IfMatch>,
        findings: &mut Findings,
    ) -> Result<(), Failure> {
        let is_stale = |error: &AzureError| matches!(error, AzureError::PreconditionFailed { .. });
        let update = self.azure.enroll(&self.azure.hubs[1], first_etag).await.map(drop);
        let deletion = match old_record {
            Some(if_match) => {
                unexpected("the deletion", self.azure.delete_record(&if_match).await, is_stale)?
            }
            None => Some("the registration record has no ETag".to_owned()),
        };
        let bulk = match self.azure.rewrite_in_bulk(first_etag).await {
            Ok(None) => None,
            Ok(Some(result)) => match result.errors.first() {
                Some(error) if matches!(error.error_code, Some(412 | 412_000..413_000)) => None,
                Some(error) => Some(format!("the bulk update failed with {error}")),
                None => Some("DPS accepted the bulk update".to_owned()),
            },
            Err(error) => unexpected("the bulk update", Err(error), is_stale)?,
        };
        let identical = self.check_identical_update().await?;
        let stale = unexpected("the update", update, is_stale)?.or(deletion).or(bulk);
        findings.record(&report::ETAGS, stale.or(identical));
        Ok(())
    }

    /// A rollback writes an enrollment again without a change, so that a late write fails on its ETag.
    async fn check_identical_update(&self) -> Result<Option<String>, Failure> {
        let first = self.enroll(&self.azure.hubs[1], &IfMatch::Any).await?;
        let second = self.enroll(&self.azure.hubs[1], &IfMatch::Any).await?;
        if second == first {
            return Ok(Some("an identical update kept the ETag".to_owned()));
        }
        // A bulk update that fails proves nothing.
        let is_rewritten =
            matches!(self.azure.rewrite_in_bulk(&second).await, Ok(Some(result)) if result.errors.is_empty());
        let is_kept =
            is_rewritten && self.azure.read_enrollment().await?.etag.map(IfMatch::Etag) == Some(second);
        Ok(is_kept.then(|| "an identical bulk update kept the ETag".to_owned()))
    }

    /// Does what an evacuation from a lost hub does after it has updated the enrollment.
    async fn register_without_record(&self, has_twins: bool, findings: &mut Findings) -> Result<(), Failure> {
        let [from, to] = &self.azure.hubs;
        let has_twins = has_twins && self.azure.set_tag(from, "evacuation").await?;
        // An identity that the rollback left behind would keep its twin.
        self.azure.delete_identity(to).await?;
        self.register_as_new(to, findings).await?;
        if has_twins {
            self.check_twin(&report::INITIAL_TWIN, to, INITIAL_TAG, findings).await?;
            findings.record(&report::OLD_TWIN, self.azure.other_tag(from, "evacuation").await?);
        }
        let removed =
            (!self.azure.has_identity(from).await?).then(|| format!("DPS removed it from {}", from.name));
        findings.record(&report::RECORD_DELETION, removed);
        Ok(())
    }

    async fn register_as_new(&self, hub: &Hub, findings: &mut Findings) -> Result<(), Failure> {
        let current = self.azure.record().await?.and_then(|record| record.etag);
        self.azure.delete_record(&current.map_or(IfMatch::Any, IfMatch::Etag)).await?;
        self.register_at(&report::RECORD_DELETION, hub, findings).await
    }

    /// Returns to the identity that the evacuation left, then evacuates to a standby's copy.
    async fn register_onto_copies(
        &self,
        current: &IfMatch,
        has_twins: bool,
        findings: &mut Findings,
    ) -> Result<IfMatch, Failure> {
        let [from, to] = &self.azure.hubs;
        let has_twins = has_twins && self.azure.set_tag(to, "return").await?;
        let current = self.enroll(from, current).await?;
        self.register_at(self.reprovisioning(), from, findings).await?;
        self.azure.delete_identity(to).await?;
        to.service.put_identity(&Identity::new(self.azure.device_id.clone()), &IfMatch::Absent).await?;
        if has_twins {
            self.check_twin(&report::MOVE_ONTO_COPY, from, "return", findings).await?;
            self.azure.set_tag(to, "copy").await?;
        }
        let current = self.enroll(to, &current).await?;
        self.register_as_new(to, findings).await?;
        if has_twins {
            findings.record(&report::EXISTING_TWIN, self.azure.other_tag(to, "copy").await?);
        }
        findings.record(&report::EXISTING_KEYS, self.await_state(Expected::Key(to)).await?);
        Ok(current)
    }

    async fn check_configurations(&self, findings: &mut Findings) -> Result<(), Failure> {
        for hub in &self.azure.hubs {
            match hub.service.configuration_ids().await {
                Err(error) if lacks_twins(&error) => findings.skip(&report::CONFIGURATION_RIGHT, NO_TWINS),
                Err(error @ (AzureError::Unauthorized { .. } | AzureError::Forbidden { .. })) => {
                    findings.record(&report::CONFIGURATION_RIGHT, Some(error.to_string()));
                }
                result => findings.record(&report::CONFIGURATION_RIGHT, result.map(|_| None)?),
            }
        }
        Ok(())
    }

    async fn check_statuses(&self, current: &IfMatch, findings: &mut Findings) -> Result<(), Failure> {
        let version = self.azure.dps.try_version(&self.azure.id, UNSUPPORTED_VERSION).await;
        findings
            .record(&report::API_VERSION, unexpected("the request", version, AzureError::refuses_version)?);
        // The drill only names this host, and never calls it.
        let domain = self.args.from.as_str().split_once('.').unwrap_or_default().1;
        let unlinked = HubName::parse(&format!("{}.{domain}", self.name))?;
        let update = self.azure.put_enrollment(&unlinked, current).await.map(drop);
        let is_bad_request =
            |error: &AzureError| error.details().is_some_and(|details| details.status == 400);
        findings.record(&report::UNLINKED_HOST, unexpected("the update", update, is_bad_request)?);
        Ok(())
    }

    /// Waits for the next poll. Fails at the time limit, or once the cluster says that an operator has to act.
    async fn wait_for_cluster(&self, name: &str, start: Instant, task: &str) -> Result<(), Failure> {
        self.check_signal()?;
        let migration = read::migration(&self.client, name).await?;
        let request = v1::ListMembersRequest { parent: name.to_owned(), ..Default::default() };
        let member = self.client.members(request).next().await?.unwrap_or_default().members.pop();
        let v1::MigrationMember { hindrance, hindrance_kind, .. } = member.unwrap_or_default();
        // The leader needs some time to notice that the drill has changed its group.
        let may_pass =
            self.args.group || hindrance_kind.is_empty() || Hindrance::is_transient(&hindrance_kind);
        if may_pass && next_poll(start, self.args.time_limit).await {
            return Ok(());
        }
        let cause = berth_json::format::text(&hindrance).unwrap_or_else(|| {
            let phase = migration.phase().as_str_name().trim_start_matches("MIGRATION_PHASE_");
            format!("migration {} is {phase} after --time-limit; run `berth doctor`", number(name))
        });
        Err(Failure::refused(format!("the cluster did not {task} of the drill's device: {cause}")))
    }

    /// Polls until the state is reached. Returns the last difference if `--azure-lag` passes first.
    async fn await_state(&self, expected: Expected<'_>) -> Result<Option<String>, Failure> {
        let start = Instant::now();
        loop {
            // Only a read that began after the lag is conclusive.
            let is_last = start.elapsed() >= self.args.azure_lag;
            let difference = Box::pin(self.difference(expected)).await?;
            if difference.is_none() || is_last {
                return Ok(difference);
            }
            let is_query = matches!(expected, Expected::Queried(..) | Expected::GroupRow(_));
            tokio::time::sleep(if is_query { QUERY_INTERVAL } else { POLL_INTERVAL }).await;
            self.check_signal()?;
        }
    }

    async fn difference(&self, expected: Expected<'_>) -> Result<Option<String>, Failure> {
        Ok(match expected {
            Expected::Enrolled => (!self.azure.is_enrolled().await?).then(String::new),
            Expected::Tag(hub, tag) => self.azure.other_tag(hub, tag).await?,
            Expected::DisabledTwin(hub) => self.azure.other_twin_status(hub).await?,
            Expected::Queried(hub, condition) => match self.azure.finds_device(hub, condition).await {
                Err(error @ AzureError::Refused { .. }) => Some(error.to_string()),
                found => (!found?).then(|| format!("the query at {} omits the device", hub.name)),
            },
            Expected::GroupRow(hub) => self.azure.other_group_row(hub).await?,
            Expected::Key(hub) => {
                (!self.azure.has_enrollment_key(hub).await?).then(|| format!("{} has other keys", hub.name))
            }
            Expected::NoIdentity(hub) => {
                self.azure.has_identity(hub).await?.then(|| format!("{} still has the identity", hub.name))
            }
            Expected::Record(hub) => match self.azure.record().await? {
                None => Some("DPS has no record".to_owned()),
                Some(record) => {
                    match record.assigned_hub.filter(|_| record.status == RegistrationStatus::Assigned) {
                        None => Some(format!("the record is `{}`", record.status)),
                        Some(named) => {
                            (!hub.is(&named)).then(|| format!("the record names {named}, not {}", hub.name))
                        }
                    }
                }
            },
            Expected::Lookup(hub) => {
                // The leader's own polls can be two minutes apart.
                let request =
                    v1::ReconcileDeviceRequest { device_id: self.name.clone(), ..Default::default() };
                let problem = self.client.reconcile_device(request).await?.problem;
                let found = match self.client.lookup(&self.name, None).await?.result {
                    Some(v1::lookup_response::Result::Found(found)) => found.hub,
                    _ => "no hub".to_owned(),
                };
                let has_arrived = HubName::parse(&found).is_ok_and(|found| found.same_hub(&hub.name));
                let cause = if problem.is_empty() { problem } else { format!(" ({problem})") };
                (!has_arrived).then(|| format!("lookups return {found}, not {}{cause}", hub.name))
            }
        })
    }
}

/// Names the fields that differ. It omits their values, which include keys.
fn changed_fields(before: &IndividualEnrollment, after: &IndividualEnrollment) -> Option<String> {
    let [before, after] =
        [before, after].map(|enrollment| serde_json::to_value(enrollment).unwrap_or_default());
    let names = [&before, &after].into_iter().filter_map(Value::as_object).flat_map(|fields| fields.keys());
    let mut changed: Vec<&str> = names.map(String::as_str).collect();
    changed.retain(|name| before[name] != after[name] && !CHANGING_FIELDS.contains(name));
    changed.sort_unstable();
    changed.dedup();
    (!changed.is_empty()).then(|| format!("these fields changed: {}", changed.join(", ")))
}

/// Describes the response to a request that DPS should refuse, unless it is the expected error.
fn unexpected(
    request: &str,
    result: Result<(), AzureError>,
    is_expected: fn(&AzureError) -> bool,
) -> Result<Option<String>, Failure> {
    let Err(error) = result else { return Ok(Some(format!("DPS accepted {request}"))) };
    match error.details() {
        _ if is_expected(&error) => Ok(None),
        // Throttling and outages say nothing about the assumption.
        Some(details) if !matches!(details.status, 429 | 500..) => Ok(Some(details.to_string())),
        _ => Err(error.into()),
    }
}
