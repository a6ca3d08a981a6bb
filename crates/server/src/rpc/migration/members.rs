//! Listing the members of a migration, page by page at one revision.

use std::collections::BTreeSet;

use berth_core::{ChunkNo, Mapping, MigrationNo};
use berth_proto::convert::{Consistency, Violations, known_kind, member_message, member_phase_from};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_store::machine::{RowDamage, Snapshot};
use xxhash_rust::xxh3::xxh3_64;

use super::hindrances::is_pending;
use super::{named, unknown};
use crate::directory::data_loss;
use crate::reconcile::why_not_asked;
use crate::rpc::Api;
use crate::rpc::answer::misfit_task;
use crate::rpc::list::read_token;
use crate::rpc::scan::Place;

/// Members of a page where the caller does not say.
const PAGE_SIZE_DEFAULT: u32 = 1_000;
/// Most members of a page.
const PAGE_SIZE_MAX: u32 = 10_000;
/// Members that one page looks at: where few of them fit, it ends before it is full.
const LOOKED_MAX: usize = 200_000;
/// Bytes of the members of a page: with its header it stays below the longest answer.
const PAGE_BYTES_MAX: usize = 2 * 1024 * 1024;

struct Row {
    member: v1::MigrationMember,
    is_pending: bool,
}

/// Which members.
struct Filter {
    phases: BTreeSet<i32>,
    outcomes: BTreeSet<i32>,
}

impl Filter {
    fn fits(&self, member: &v1::MigrationMember) -> bool {
        let is_open = self.phases.is_empty() && self.outcomes.is_empty();
        is_open || self.phases.contains(&member.phase) || self.outcomes.contains(&member.outcome)
    }

    fn hash(&self, no: MigrationNo) -> u64 {
        xxh3_64(format!("{no} {:?} {:?}", self.phases, self.outcomes).as_bytes())
    }
}

impl Api {
    /// One page.
    pub(super) async fn members(
        &self,
        asked: v1::ListMembersRequest,
    ) -> Result<v1::ListMembersResponse, ApiError> {
        let count = match asked.page_size {
            0 => PAGE_SIZE_DEFAULT,
            size @ 1..=PAGE_SIZE_MAX => size,
            size => {
                let problem = format!("{size} members; 1 to {PAGE_SIZE_MAX} are allowed");
                return Err(ApiError::invalid("page_size", problem));
            }
        };
        let no = named(&asked.parent).map_err(|_| {
            ApiError::invalid("parent", "is not the name of a migration, such as `migrations/7`")
        })?;
        let filter = read_filter(&asked)?;
        let hash = filter.hash(no);
        let (fresh, from) = match asked.page_token.as_str() {
            "" => {
                let consistency = Consistency::from_message(asked.consistency.as_ref())?;
                let find = |snapshot: &Snapshot| match snapshot.migrations().get(no) {
                    Some(_) => Ok(()),
                    None => Err(unknown(no)),
                };
                (self.directory.find(consistency, find).await?.0, None)
            }
            token => {
                let token = read_token("page_token", token)?;
                (self.pinned(&token)?, Some(token))
            }
        };
        if from.is_some_and(|token| token.filter != hash) {
            return Err(ApiError::invalid("page_token", "is of another listing; start again without it"));
        }
        let place = from.map(|token| Place { page: token.page, row: token.row }).unwrap_or_default();
        let snapshot = fresh.snapshot.clone();
        let walk = move || page(&snapshot, no, &filter, place, count as usize);
        let (mut members, next) = match tokio::task::spawn_blocking(walk).await {
            Ok(found) => found.map_err(|damage| data_loss(&damage))?,
            Err(error) => return Err(misfit_task(&error)),
        };
        let pending = members.iter_mut().filter(|row| row.is_pending).map(|row| &mut row.member).collect();
        self.add_hindrances(pending).await;
        let members = members.into_iter().map(|row| row.member).collect();
        let next_page_token = self.next_token(&fresh, from, next, hash)?;
        Ok(v1::ListMembersResponse { header: Some(self.header(&fresh)), members, next_page_token })
    }
}

fn read_filter(asked: &v1::ListMembersRequest) -> Result<Filter, ApiError> {
    let mut violations = Violations::default();
    for phase in &asked.phases {
        violations.check("phases", member_phase_from(*phase));
    }
    for outcome in &asked.outcomes {
        violations.check("outcomes", known_kind::<v1::MemberOutcome>("outcome of members", *outcome));
    }
    violations.finish()?;
    // Left unset they are of no phase and no outcome, which every member has one of.
    let named = |numbers: &[i32]| numbers.iter().copied().filter(|number| *number != 0).collect();
    Ok(Filter { phases: named(&asked.phases), outcomes: named(&asked.outcomes) })
}

/// The members from a place on that fit, and where to go on. A place is a chunk, and a position in it.
fn page(
    snapshot: &Snapshot,
    no: MigrationNo,
    filter: &Filter,
    from: Place,
    count: usize,
) -> Result<(Vec<Row>, Option<Place>), RowDamage> {
    let Some(migration) = snapshot.migrations().get(no) else { return Ok((Vec::new(), None)) };
    let (mut members, mut bytes, mut looked) = (Vec::new(), 0, 0);
    let mut place = from;
    while place.page < migration.head.chunks {
        let chunk = snapshot.chunk(no, ChunkNo(place.page))?;
        for (at, (device, _)) in
            chunk.iter().flat_map(|chunk| &chunk.members).enumerate().skip(place.row as usize)
        {
            let at_next = Place { page: place.page, row: u32::try_from(at).unwrap_or(u32::MAX) };
            if members.len() >= count || bytes >= PAGE_BYTES_MAX || looked >= LOOKED_MAX {
                return Ok((members, Some(at_next)));
            }
            looked += 1;
            let mapping = snapshot.device(device)?;
            let outcome = snapshot.member_outcome(no, device)?;
            let Some(chunk) = &chunk else { continue };
            let told = member_message(snapshot.topology(), migration, chunk, at, mapping.as_ref(), outcome);
            if let Some(mut member) = told.filter(|member| filter.fits(member)) {
                let goes_to = |mapping: &Mapping| snapshot.migrations().hub_to_register_at(mapping);
                let is_pending = mapping.as_ref().is_some_and(|mapping| is_pending(migration, mapping));
                let is_away = |mapping: &Mapping| is_pending && goes_to(mapping) != mapping.hub;
                let mapping = mapping.filter(is_away);
                if let Some(why) = mapping.and_then(|mapping| why_not_asked(snapshot, device, &mapping)) {
                    why.clone_into(&mut member.hindrance);
                }
                bytes += prost::Message::encoded_len(&member) + 4;
                members.push(Row { member, is_pending });
            }
        }
        place = Place { page: place.page + 1, row: 0 };
    }
    Ok((members, None))
}
