//! Tells which finalized members of a cut-over Azure has not confirmed.
//!
//! The replicated counters lose that distinction, so each node counts them once in the member list.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_consensus::directory::data_loss;
use berth_core::migration::{MemberOutcome, Migration, Mode, Phase};
use berth_core::{ChunkNo, MigrationNo};
use berth_edge::scan_pool;
use berth_proto::convert::migration_message;
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_reconcile::has_dps;
use berth_store::machine::{RowDamage, Snapshot};
use parking_lot::Mutex;

use crate::rpc::Api;

/// The counts of each stored cut-over that has finalized members.
pub(crate) type FinalizedCounts = Arc<Mutex<BTreeMap<MigrationNo, Counts>>>;

#[derive(Debug, Clone, Default)]
pub(crate) struct Counts {
    /// Number of chunks counted.
    chunks: u32,
    /// Members without DPS, and unsettled members, by wave.
    waves: BTreeMap<usize, (u64, u64)>,
}

impl Api {
    /// Converts a migration of `snapshot` to its message. Its counts may omit the revoked members.
    pub(crate) async fn describe(
        &self,
        snapshot: &Snapshot,
        migration: &Migration,
    ) -> Result<v1::Migration, ApiError> {
        let (head, mut message) = (&migration.head, migration_message(snapshot.topology(), migration));
        if migration.is_paused_by_traffic() {
            use v1::MigrationVerb::{Complete, Resume, RollBack};
            message.next_steps = vec![Resume.into(), Complete.into(), RollBack.into()];
        }
        if migration.spec.mode != Mode::CutOver || !matches!(head.phase, Phase::Completing | Phase::Completed)
        {
            return Ok(message);
        }
        let (no, chunks) = (head.no, head.finalized_chunks);
        let cached = self.finalized_counts.lock().get(&no).filter(|counts| counts.chunks <= chunks).cloned();
        let mut counts = cached.unwrap_or_default();
        if counts.chunks < chunks {
            let (snapshot, cache) = (snapshot.clone(), Arc::clone(&self.finalized_counts));
            // The task fills the cache, so a call that times out still helps its retry.
            let task = scan_pool::run(move || {
                counts.extend(&snapshot, no, chunks)?;
                let mut cache = cache.lock();
                cache.retain(|no, _| snapshot.migrations().get(*no).is_some());
                cache.insert(no, counts.clone());
                Ok::<_, RowDamage>(counts)
            });
            counts = task.await?.map_err(|damage| data_loss(&damage))?;
        }
        let stored = snapshot.migrations().get(no).unwrap_or(migration);
        for (index, (without_dps, unsettled)) in counts.waves {
            let omitted = finalized_at_target(stored, index) - finalized_at_target(migration, index);
            if let Some(wave) = message.waves.get_mut(index) {
                wave.without_dps += without_dps;
                wave.let_go_unsettled = unsettled.saturating_sub(omitted);
            }
        }
        Ok(message)
    }
}

fn finalized_at_target(migration: &Migration, wave: usize) -> u64 {
    let pairs = migration.waves.get(wave).into_iter().flat_map(|wave| wave.pairs.values());
    pairs.map(|counts| counts.finalized_at_target).sum()
}

impl Counts {
    /// Adds the chunks below `end`.
    fn extend(&mut self, snapshot: &Snapshot, no: MigrationNo, end: u32) -> Result<(), RowDamage> {
        for chunk in self.chunks..end {
            for (device, wave) in snapshot.chunk(no, ChunkNo(chunk))?.iter().flat_map(|chunk| &chunk.members)
            {
                let (without_dps, unsettled) = self.waves.entry(wave.0.into()).or_default();
                match snapshot.member_outcome(no, device)? {
                    None => {
                        let mapping = snapshot.device(device)?;
                        // A removed device may have had any scope.
                        let any_dps = || snapshot.topology().has_dps();
                        let had_dps =
                            mapping.map_or_else(any_dps, |mapping| has_dps(snapshot, device, &mapping));
                        *without_dps += u64::from(!had_dps);
                    }
                    Some(outcome) => {
                        *unsettled += u64::from(matches!(
                            outcome,
                            MemberOutcome::Straggler | MemberOutcome::StragglerFound
                        ))
                    }
                }
            }
        }
        self.chunks = end;
        Ok(())
    }
}
