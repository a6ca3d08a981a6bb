//! Reads migrations and their members from the directory, and proposes their steps.

use berth_consensus::directory::Directory;
use berth_core::member_check::{MoveDirection, MoveState};
use berth_core::migration::{Member, Memo};
use berth_core::risk::RiskKinds;
use berth_core::{
    ChunkNo, Command, DeviceId, Epoch, Mapping, MigrationAction, MigrationNo, MigrationStep, Outcome,
    Proposal, Rejection, Revision,
};
use berth_proto::disk::REASON_BYTES_MAX;
use berth_proto::error::ApiError;
use berth_reconcile::{QueryError, QueryResult, Term};
use berth_store::machine::{RowDamage, Snapshot};

/// The actor recorded for automatic steps.
pub const ACTOR: &str = berth_core::history::OWN_ACTOR;

/// A migration whose members are moving. A new direction, wave, nudge or consent makes it a different value, which restarts the passes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ActiveMigration {
    pub no: MigrationNo,
    pub direction: MoveDirection,
    /// See [`berth_core::migration::Migration::guarded`].
    pub guarded: Option<RiskKinds>,
    released_waves: u16,
    nudge_revision: Option<Revision>,
}

impl ActiveMigration {
    /// Returns true if the migration equals `earlier`, apart from its released waves and its consent.
    pub fn continues(self, earlier: Self) -> bool {
        Self { released_waves: earlier.released_waves, guarded: earlier.guarded, ..self } == earlier
    }

    pub fn is_current(self, directory: &Directory) -> bool {
        active_migrations(&directory.newest()).contains(&self)
    }
}

pub fn active_migrations(snapshot: &Snapshot) -> Vec<ActiveMigration> {
    let active = snapshot.migrations().open().filter_map(|migration| {
        let direction = MoveDirection::from_migration(migration)?;
        Some(ActiveMigration {
            no: migration.head.no,
            direction,
            guarded: migration.guarded(),
            released_waves: migration.head.released,
            nudge_revision: migration.nudge_revision(),
        })
    });
    active.collect()
}

/// A member that needs a check.
#[derive(Debug, Clone)]
pub struct PendingMember {
    pub chunk: u32,
    /// The position in its chunk.
    pub position: usize,
    pub device: DeviceId,
    pub epoch: Epoch,
    pub state: MoveState,
}

/// Proposes a migration step. Truncates a reason that is too long.
pub(crate) async fn propose(
    directory: &Directory,
    (actor, reason): (&str, &str),
    migration: MigrationNo,
    expected: Option<Revision>,
    action: MigrationAction,
) -> Result<Result<Outcome, Rejection>, ApiError> {
    let proposal = Proposal {
        request_id: None,
        payload_hash: 0,
        actor: actor.to_owned(),
        reason: reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned(),
        command: Command::Migration(MigrationStep { migration, expected, action }),
    };
    directory.try_propose(proposal).await
}

/// Stores a memo, unless it adds nothing.
pub async fn remember(term: &Term, no: MigrationNo, memo: Memo) -> QueryResult<()> {
    let snapshot = term.directory.newest();
    let is_new = snapshot.migrations().get(no).is_some_and(|migration| migration.merge_memo(&memo).is_some());
    if !is_new {
        return Ok(());
    }
    propose(&term.directory, (ACTOR, ""), no, None, MigrationAction::Remember(memo))
        .await
        .map(drop)
        .map_err(QueryError::temporary)
}

/// A current member of a chunk.
pub struct MemberRow {
    pub position: usize,
    pub device: DeviceId,
    pub mapping: Mapping,
    pub member: Member,
}

/// Returns the devices of a chunk that are still members.
pub fn chunk_members(
    snapshot: &Snapshot,
    no: MigrationNo,
    chunk: u32,
) -> Result<Vec<(DeviceId, Mapping, Member)>, RowDamage> {
    let members = member_rows(snapshot, no, chunk, 0);
    members.map(|row| row.map(|row| (row.device, row.mapping, row.member))).collect()
}

/// Iterates over the devices of a chunk that are still members, starting at position `from`.
pub fn member_rows(
    snapshot: &Snapshot,
    no: MigrationNo,
    chunk: u32,
    from: usize,
) -> impl Iterator<Item = Result<MemberRow, RowDamage>> {
    let (chunk, damage) = match snapshot.chunk(no, ChunkNo(chunk)) {
        Ok(chunk) => (chunk, None),
        Err(damage) => (None, Some(Err(damage))),
    };
    let members = chunk.into_iter().flat_map(|chunk| chunk.members).enumerate().skip(from);
    let rows = members.filter_map(move |(position, (device, _))| {
        let mapping = match snapshot.device(&device) {
            Ok(mapping) => mapping?,
            Err(damage) => return Some(Err(damage)),
        };
        let member = mapping.member.filter(|member| member.migration == no)?;
        Some(Ok(MemberRow { position, device, mapping, member }))
    });
    damage.into_iter().chain(rows)
}
