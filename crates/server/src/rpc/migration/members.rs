//! Lists the members of a migration. All pages of a listing read the same revision.

use std::collections::BTreeSet;

use berth_consensus::directory::data_loss;
use berth_core::member_check::{LOCKED_OUT, MoveState, RETIRED};
use berth_core::migration::TwinFate;
use berth_core::{ChunkNo, HubNo, Mapping, MigrationNo, Status};
use berth_edge::listener::Holder;
use berth_edge::scan_pool;
use berth_migrate::twin_fate;
use berth_proto::convert::{Consistency, Violations, member_message, member_phase_from, parse_enum};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_reconcile::{has_dps, missing_dps_reason};
use berth_store::machine::{RowDamage, Snapshot};
use xxhash_rust::xxh3::xxh3_64;

use super::{parse_migration_name, unknown_migration};
use crate::diagnose::blocked::{QUEUED, is_queued};
use crate::rpc::Api;
use crate::rpc::list::parse_token;
use crate::rpc::scan::ScanCursor;

const PAGE_SIZE_DEFAULT: u32 = 1_000;
const PAGE_SIZE_MAX: u32 = 10_000;
/// Maximum members scanned per page. A selective filter can therefore return a short page.
const SCANNED_MAX: usize = 200_000;
/// Keeps the response, including its header, within the message size limit.
const PAGE_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The room that a page leaves for the reason of each pending member.
const HINDRANCE_BYTES: usize = 400;

struct MemberRow {
    member: v1::MigrationMember,
    /// Only the leader knows its reason.
    needs_reason: bool,
    is_queued: bool,
}

struct MemberFilter {
    phases: BTreeSet<i32>,
    outcomes: BTreeSet<i32>,
}

impl MemberFilter {
    fn is_empty(&self) -> bool {
        self.phases.is_empty() && self.outcomes.is_empty()
    }

    fn matches(&self, member: &v1::MigrationMember) -> bool {
        self.is_empty() || self.phases.contains(&member.phase) || self.outcomes.contains(&member.outcome)
    }

    fn hash(&self, no: MigrationNo) -> u64 {
        xxh3_64(format!("{no} {:?} {:?}", self.phases, self.outcomes).as_bytes())
    }
}

impl Api {
    pub(super) async fn member_page(
        &self,
        holder: Holder,
        request: v1::ListMembersRequest,
    ) -> Result<v1::ListMembersResponse, ApiError> {
        let count = match request.page_size {
            0 => PAGE_SIZE_DEFAULT,
            size @ 1..=PAGE_SIZE_MAX => size,
            size => {
                let problem = format!("{size} members; 1 to {PAGE_SIZE_MAX} are allowed");
                return Err(ApiError::invalid("page_size", problem));
            }
        };
        let no = parse_migration_name(&request.parent).map_err(|_| {
            ApiError::invalid("parent", "is not the name of a migration, such as `migrations/7`")
        })?;
        let filter = parse_filter(&request)?;
        let hash = filter.hash(no);
        let (fresh, pin, from) = match request.page_token.as_str() {
            "" => {
                let consistency = Consistency::from_message(request.consistency.as_ref())?;
                let find = |snapshot: &Snapshot| match snapshot.migrations().get(no) {
                    Some(_) => Ok(()),
                    None => Err(unknown_migration(no)),
                };
                let (fresh, (), pin) = self.start_listing(&holder, consistency, find).await?;
                (fresh, pin, None)
            }
            token => {
                let token = parse_token("page_token", token)?;
                (self.pinned_snapshot(&token)?, Some(token.pin), Some(token))
            }
        };
        if from.is_some_and(|token| token.filter != hash) {
            return Err(ApiError::invalid(
                "page_token",
                "belongs to another listing; start again without it",
            ));
        }
        let cursor = from.map(|token| ScanCursor { page: token.page, row: token.row }).unwrap_or_default();
        let snapshot = fresh.snapshot.clone();
        let hubs = snapshot.topology().hubs().filter(|hub| self.reconciler.has_credential(hub));
        let credentials = BTreeSet::from_iter(hubs.map(|hub| hub.no));
        let task = move || scan_members(&snapshot, no, &filter, &credentials, cursor, count as usize);
        let (mut members, next) = scan_pool::run(task).await?.map_err(|damage| data_loss(&damage))?;
        let pending = members.iter_mut().filter(|row| row.needs_reason).map(|row| &mut row.member).collect();
        self.add_block_reasons(pending).await;
        for row in members.iter_mut().filter(|row| row.is_queued && row.member.hindrance.is_empty()) {
            row.member.hindrance = QUEUED.to_string();
            row.member.hindrance_kind = QUEUED.kind.to_owned();
        }
        // Its straggler reason would say that a revoked device has yet to register.
        for row in members.iter_mut().filter(|row| row.member.hindrance_kind == LOCKED_OUT.kind) {
            row.member.set_straggler_reason(v1::StragglerReason::Unspecified);
        }
        let members = Vec::from_iter(members.into_iter().map(|row| row.member));
        let next_page_token = self.next_token(&holder, &fresh, pin, next, hash)?;
        Ok(v1::ListMembersResponse { header: Some(self.header(&fresh)), members, next_page_token })
    }
}

fn parse_filter(request: &v1::ListMembersRequest) -> Result<MemberFilter, ApiError> {
    let mut violations = Violations::default();
    for phase in &request.phases {
        violations.check("phases", member_phase_from(*phase));
    }
    for outcome in &request.outcomes {
        violations.check("outcomes", parse_enum::<v1::MemberOutcome>("member outcome", *outcome));
    }
    violations.finish()?;
    // Ignore UNSPECIFIED (0): every member has either no phase or no outcome, so it would match unintended
    // members.
    let specified = |numbers: &[i32]| numbers.iter().copied().filter(|number| *number != 0).collect();
    Ok(MemberFilter { phases: specified(&request.phases), outcomes: specified(&request.outcomes) })
}

/// Returns the matching members and the next cursor. Here a cursor's `page` is a chunk number.
fn scan_members(
    snapshot: &Snapshot,
    no: MigrationNo,
    filter: &MemberFilter,
    credentials: &BTreeSet<HubNo>,
    from: ScanCursor,
    count: usize,
) -> Result<(Vec<MemberRow>, Option<ScanCursor>), RowDamage> {
    let Some(migration) = snapshot.migrations().get(no) else { return Ok((Vec::new(), None)) };
    let (mut members, mut bytes, mut scanned) = (Vec::new(), 0, 0);
    let mut cursor = from;
    let mut lost = snapshot.migrations().lost_sources(snapshot.topology());
    lost.retain(|source| source.migration.head.no == no);
    while cursor.page < migration.head.chunks {
        let chunk = snapshot.chunk(no, ChunkNo(cursor.page))?;
        for (index, (device, _)) in
            chunk.iter().flat_map(|chunk| &chunk.members).enumerate().skip(cursor.row as usize)
        {
            let next = ScanCursor { page: cursor.page, row: u32::try_from(index).unwrap_or(u32::MAX) };
            if members.len() >= count || bytes >= PAGE_BYTES_MAX || scanned >= SCANNED_MAX {
                return Ok((members, Some(next)));
            }
            scanned += 1;
            let mapping = snapshot.device(device)?;
            let outcome = snapshot.member_outcome(no, device)?;
            let Some(chunk) = &chunk else { continue };
            let mut message =
                member_message(snapshot.topology(), migration, chunk, index, mapping.as_ref(), outcome);
            if let Some(member) = &mut message
                && let Some(source) = lost.iter().find(|source| source.hub.no == chunk.source)
                && let Some(fate) =
                    twin_fate(snapshot, source, device, mapping.as_ref(), |hub| credentials.contains(&hub))?
            {
                set_twin(member, fate);
            }
            if outcome.is_some_and(|outcome| outcome.is_retired())
                || mapping.as_ref().is_some_and(|mapping| is_resting_retired(snapshot, no, mapping))
            {
                // Callers filter by phase to find the members that a migration waits for.
                if let Some(mut member) = message
                    && (filter.is_empty() || filter.outcomes.contains(&member.outcome))
                {
                    member.hindrance = RETIRED.to_string();
                    member.hindrance_kind = RETIRED.kind.to_owned();
                    bytes += prost::Message::encoded_len(&member) + 4;
                    members.push(MemberRow { member, needs_reason: false, is_queued: false });
                }
            } else if let Some(mut member) = message.filter(|member| filter.matches(member)) {
                let destination = |mapping: &Mapping| snapshot.migrations().hub_to_register_at(mapping);
                let is_pending = mapping.as_ref().is_some_and(|mapping| migration.is_pending(mapping));
                let awaits_update = |mapping: &Mapping| {
                    (mapping.is_retired() || is_queued(migration, mapping))
                        && has_dps(snapshot, device, mapping)
                };
                let is_queued = is_pending && mapping.as_ref().is_some_and(awaits_update);
                // A straggler may be revoked.
                let is_disabled = mapping.as_ref().is_some_and(|mapping| mapping.status == Status::Disabled);
                let needs_reason =
                    is_pending || (is_disabled && outcome.is_some_and(|outcome| outcome.is_straggler()));
                let must_move = |mapping: &Mapping| is_pending && destination(mapping) != mapping.hub;
                let mapping = mapping.filter(must_move);
                if let Some(reason) =
                    mapping.and_then(|mapping| missing_dps_reason(snapshot, device, &mapping))
                {
                    member.hindrance = reason.to_string();
                    member.hindrance_kind = reason.kind.to_owned();
                }
                bytes += prost::Message::encoded_len(&member) + 4;
                if needs_reason {
                    bytes += HINDRANCE_BYTES;
                }
                members.push(MemberRow { member, needs_reason, is_queued });
            }
        }
        cursor = ScanCursor { page: cursor.page + 1, row: 0 };
    }
    Ok((members, None))
}

fn set_twin(member: &mut v1::MigrationMember, fate: TwinFate) {
    member.set_twin(match fate {
        TwinFate::Waits => v1::MemberTwin::Waits,
        TwinFate::Restored | TwinFate::Returned => v1::MemberTwin::Restored,
        TwinFate::Overwritten => v1::MemberTwin::Overwritten,
        _ => v1::MemberTwin::StaysBehind,
    });
    member.twin_reason = fate.obstacle().unwrap_or_default().to_owned();
}

/// Returns true for a retired member of this migration whose enrollment needs no check now.
fn is_resting_retired(snapshot: &Snapshot, no: MigrationNo, mapping: &Mapping) -> bool {
    mapping.member.is_some_and(|member| member.migration == no && member.is_retired)
        && MoveState::pending(snapshot.migrations(), mapping).is_none()
}
