//! Streams a migration's state: once immediately, and then whenever it changes.

use std::time::Duration;

use berth_consensus::directory::GateState;
use berth_core::migration::Phase;
use berth_core::{MigrationNo, Revision};
use berth_proto::convert::Consistency;
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_store::machine::Snapshot;
use futures_util::FutureExt;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{parse_migration_name, unknown_migration};
use crate::rpc::Api;

/// Minimum interval between updates. A migration can change 100 times per second.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// An unchanged migration is sent again after this time, to show that the stream is alive.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);
/// A small buffer keeps the updates recent for a slow reader.
const RESPONSE_BUFFER: usize = 1;

pub type WatchStream = ReceiverStream<Result<v1::WatchMigrationResponse, Status>>;

impl Api {
    pub(super) async fn start_watching(
        &self,
        request: &v1::WatchMigrationRequest,
    ) -> Result<WatchStream, ApiError> {
        let no = parse_migration_name(&request.name)?;
        let find = |snapshot: &Snapshot| match snapshot.migrations().get(no) {
            Some(_) => Ok(()),
            None => Err(unknown_migration(no)),
        };
        // The first update must include all writes that completed before the call.
        self.directory.find(Consistency::Linearizable, find).await?;
        let (responses, receiver) = mpsc::channel(RESPONSE_BUFFER);
        tokio::spawn(self.clone().send_updates(no, responses).boxed());
        Ok(ReceiverStream::new(receiver))
    }

    /// Runs until the migration ends, the node stops or loses its quorum, or the client disconnects.
    async fn send_updates(
        self,
        no: MigrationNo,
        responses: mpsc::Sender<Result<v1::WatchMigrationResponse, Status>>,
    ) {
        let mut positions = self.directory.positions();
        let mut serving = self.directory.serving().watch();
        loop {
            positions.borrow_and_update();
            let update = self.read_update(no).await;
            let version = update.as_ref().ok().map(|(version, _)| *version);
            let response = update.map(|(_, response)| response).map_err(Status::from);
            if responses.send(response).await.is_err() {
                return;
            }
            let Some(version) = version.filter(|(phase, _)| !phase.is_terminal()) else { return };
            let sent_at = Instant::now();
            let next_change = async {
                sleep_until(sent_at + UPDATE_INTERVAL_MIN).await;
                while self.migration_version(no) == Some(version) {
                    if positions.changed().await.is_err() {
                        return;
                    }
                }
            };
            tokio::select! {
                () = responses.closed() => return,
                _ = timeout_at(sent_at + HEARTBEAT_INTERVAL, next_change) => {}
                // The next read fails, and the client receives that error.
                _ = serving.wait_for(|state| *state == GateState::Stopping) => {}
            }
        }
    }

    fn migration_version(&self, no: MigrationNo) -> Option<(Phase, Revision)> {
        let newest = self.directory.newest();
        newest.migrations().get(no).map(|migration| (migration.head.phase, migration.head.revision))
    }

    /// Uses a bounded read, so that an isolated node ends the stream and the client tries another node.
    async fn read_update(
        &self,
        no: MigrationNo,
    ) -> Result<((Phase, Revision), v1::WatchMigrationResponse), ApiError> {
        let fresh = self.directory.read(Consistency::Bounded(HEARTBEAT_INTERVAL)).await?;
        let migration = fresh.snapshot.migrations().get(no).ok_or_else(|| unknown_migration(no))?;
        let response = v1::WatchMigrationResponse {
            header: Some(self.header(&fresh)),
            migration: Some(self.describe_live(&fresh.snapshot, migration).await?.0),
        };
        Ok(((migration.head.phase, migration.head.revision), response))
    }
}
