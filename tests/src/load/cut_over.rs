//! Cut-overs during concurrent writes, and the migration calls that handover workers also use.

use std::future::Future;
use std::time::Instant;

use berth_proto::convert::pack_ids;
use berth_proto::v1;
use berth_proto::v1::lookup_service_client::LookupServiceClient;
use berth_proto::v1::migration_service_client::MigrationServiceClient;
use berth_proto::v1::stage_migration_request::Message;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::caller::{device_id, hub_name, hub_number};
use super::{DEVICES, DRAIN_TIMEOUT, HUBS, LoadWorker, Ordering, RETRY_DELAY, WriteAttempt, read_at};
use crate::history::{Device, Hub, Op, OpKind, OpOutcome};
use rand::RngExt;

/// Devices in one cut-over.
const POPULATION: u32 = 40;

pub(super) type MigrationClient = MigrationServiceClient<Channel>;

impl LoadWorker {
    /// Runs one cut-over, then completes it or rolls it back at random.
    pub(super) async fn run_cut_over(&mut self) {
        let first = self.random.random_range(0..=DEVICES - POPULATION);
        let devices: Vec<Device> = (first..first + POPULATION).collect();
        let target = self.random.random_range(0..HUBS);
        let Some(name) = self.create(target, v1::MigrationMode::CutOver).await else { return };
        let staged = self.stage(&name, &devices).await;
        let members = if staged { self.members(&name, &devices).await } else { None };
        let Some((revision, members)) = members else { return self.cancel(&name).await };
        let start = v1::StartMigrationRequest {
            request_id: new_request_id(),
            name: name.clone(),
            ..Default::default()
        };
        let items = members.iter().map(|(device, _)| (*device, target)).collect();
        let started = self.flip(items, (0, revision), |mut client| {
            let start = start.clone();
            async move {
                client.start_migration(start).await.map(|response| response.map(|response| response.header))
            }
        });
        let Some(started) = started.await else { return };
        if self.random.random_bool(0.5) {
            let rollback = v1::RollBackMigrationRequest {
                request_id: new_request_id(),
                name: name.clone(),
                ..Default::default()
            };
            let rolled_back = self.flip(members, (started, started), |mut client| {
                let rollback = rollback.clone();
                async move {
                    client
                        .roll_back_migration(rollback)
                        .await
                        .map(|response| response.map(|response| response.header))
                }
            });
            rolled_back.await;
        } else {
            let complete = v1::CompleteMigrationRequest {
                request_id: new_request_id(),
                name: name.clone(),
                stragglers_max: u64::MAX,
                ..Default::default()
            };
            self.call_with_retry(|mut client: MigrationClient| {
                let complete = complete.clone();
                async move { client.complete_migration(complete).await }
            })
            .await;
        }
        self.wait_for_end(&name).await;
    }

    pub(super) async fn cancel(&self, name: &str) {
        let cancel = v1::CancelMigrationRequest { name: name.to_owned(), ..Default::default() };
        self.call_with_retry(|mut client: MigrationClient| {
            let cancel = cancel.clone();
            async move { client.cancel_migration(cancel).await }
        })
        .await;
    }

    pub(super) async fn create(&self, target: Hub, mode: v1::MigrationMode) -> Option<String> {
        let place = v1::migration_place::Place::Hub(hub_name(target));
        let spec = v1::MigrationSpec {
            mode: mode as i32,
            population: Some(v1::migration_spec::Population::Listed(v1::ListedPopulation {})),
            target: Some(v1::MigrationPlace { place: Some(place) }),
            ramp: (mode == v1::MigrationMode::Handover)
                .then(|| v1::MigrationRamp { nudge_method: "reprovision".to_owned(), ..Default::default() }),
            ..Default::default()
        };
        let request = v1::CreateMigrationRequest {
            request_id: new_request_id(),
            spec: Some(spec),
            ..Default::default()
        };
        let created = self.call_with_retry(|mut client: MigrationClient| {
            let request = request.clone();
            async move { client.create_migration(request).await }
        });
        created.await?.migration.map(|migration| migration.name)
    }

    /// Stages the devices that are not already at the target. Returns false if there are none.
    pub(super) async fn stage(&self, name: &str, devices: &[Device]) -> bool {
        let start = v1::StageMigrationStart {
            name: name.to_owned(),
            on_error: v1::OnError::Continue as i32,
            seal: true,
            ..Default::default()
        };
        let ids = devices.iter().map(|device| device_id(*device)).collect::<Vec<_>>();
        let chunk = v1::StageMigrationChunk { packed_device_ids: pack_ids(&ids) };
        let messages = [Message::Start(start), Message::Chunk(chunk)];
        let staged = self.call_with_retry(|mut client: MigrationClient| {
            let messages =
                messages.clone().map(|message| v1::StageMigrationRequest { message: Some(message) });
            async move {
                let mut responses =
                    client.stage_migration(futures_util::stream::iter(messages)).await?.into_inner();
                let mut last = None;
                while let Some(response) = responses.message().await? {
                    last = Some(response);
                }
                let sealed = last.and_then(|response| response.migration);
                sealed.map(Response::new).ok_or_else(|| Status::unavailable("the staging ended early"))
            }
        });
        // A retry is refused if the first attempt already sealed the migration, so check the phase.
        let phase = match staged.await {
            Some(migration) => migration.phase(),
            None => {
                self.get_migration(name).await.map_or(v1::MigrationPhase::Unspecified, |found| found.phase())
            }
        };
        phase == v1::MigrationPhase::Staged
    }

    /// Returns the current revision and each member with its source hub.
    async fn members(&self, name: &str, devices: &[Device]) -> Option<(u64, Vec<(Device, Hub)>)> {
        let request = v1::BatchLookupRequest {
            consistency: Some(read_at::linearizable()),
            device_ids: devices.iter().map(|device| device_id(*device)).collect(),
            ..Default::default()
        };
        let lookup = self.call_with_retry(|client: Channel| {
            let request = request.clone();
            async move { LookupServiceClient::new(client).batch_lookup(request).await }
        });
        let response = lookup.await?;
        let from = |number: &u32| {
            let found = response.moves.get(usize::try_from(number.checked_sub(1)?).ok()?)?;
            (found.migration == name).then(|| hub_number(&found.from))?
        };
        let members = devices.iter().zip(&response.move_numbers);
        let members = members.filter_map(|(device, number)| Some((*device, from(number)?)));
        Some((response.header.as_ref()?.revision, members.collect()))
    }

    /// Sends a start or rollback, and records it as a conditional write.
    async fn flip<F, Fut>(
        &mut self,
        items: Vec<(Device, Hub)>,
        if_changed_in: (u64, u64),
        call: F,
    ) -> Option<u64>
    where
        F: Fn(MigrationClient) -> Fut,
        Fut: Future<Output = Result<Response<Option<v1::ResponseHeader>>, Status>>,
    {
        let invoked_ns = self.now_ns();
        let header = self.call_with_retry(call).await.flatten();
        let revision = header.map(|header| header.revision);
        let (outcome, returned_ns) = match revision {
            Some(revision) => (OpOutcome::Accepted { revision }, self.now_ns()),
            None => (OpOutcome::Unknown, u64::MAX),
        };
        if revision.is_some() {
            self.shared.moves.fetch_add(1, Ordering::Relaxed);
        }
        self.ops.push(Op {
            invoked_ns,
            returned_ns,
            kind: OpKind::Write { items, if_changed_in: Some(if_changed_in), outcome },
        });
        revision
    }

    pub(super) async fn get_migration(&self, name: &str) -> Option<v1::Migration> {
        let request = v1::GetMigrationRequest { name: name.to_owned(), ..Default::default() };
        let found = self.call_with_retry(|mut client: MigrationClient| {
            let request = request.clone();
            async move { client.get_migration(request).await }
        });
        found.await?.migration
    }

    /// Waits until the migration has released its members and reserved capacity.
    async fn wait_for_end(&self, name: &str) {
        use v1::MigrationPhase::{Completed, RolledBack};
        while !self.shared.stopped.load(Ordering::Relaxed) {
            let phase = self.get_migration(name).await.map(|found| found.phase());
            if matches!(phase, None | Some(Completed | RolledBack)) {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Retries a call across the nodes. Returns `None` on a rejection or after the drain timeout.
    pub(super) async fn call_with_retry<C, T, F, Fut>(&self, call: F) -> Option<T>
    where
        C: FromChannel,
        F: Fn(C) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let mut deadline = None;
        loop {
            if self.shared.stopped.load(Ordering::Relaxed)
                && Instant::now() > *deadline.get_or_insert_with(|| Instant::now() + DRAIN_TIMEOUT)
            {
                return None;
            }
            let node = self.shared.leader.load(Ordering::Relaxed) % self.shared.endpoints.len();
            match call(C::from_channel(self.caller.channel(node))).await {
                Ok(response) => return Some(response.into_inner()),
                Err(status) => match self.caller.classify_error(&status) {
                    WriteAttempt::Refused => return None,
                    attempt => self.switch_node(node, &attempt).await,
                },
            }
        }
    }
}

/// Constructs a gRPC client.
pub(super) trait FromChannel {
    fn from_channel(channel: Channel) -> Self;
}

impl FromChannel for Channel {
    fn from_channel(channel: Channel) -> Self {
        channel
    }
}

impl FromChannel for MigrationClient {
    fn from_channel(channel: Channel) -> Self {
        Self::new(channel)
    }
}

pub(super) fn new_request_id() -> String {
    uuid::Uuid::now_v7().to_string()
}
