//! Adds to a member listing the reason that each pending member is blocked. Only the leader tracks these
//! reasons.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::member_check::Hindrance;
use berth_core::migration::{Migration, Mode, Phase};
use berth_core::{Epoch, Mapping};
use berth_proto::error::ApiError;
use berth_proto::{internal as peer, v1};

use crate::rpc::{Api, parse_device_id};

/// After this time, the members are listed without reasons.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// The hindrance of a queued member. A member whose check found no budget has the same kind.
pub(crate) const QUEUED: Hindrance =
    Hindrance::new("DEFERRED", "its enrollment update is queued behind the DPS, hub and --rate limits");

/// True if a cut-over has yet to direct this pending member to its target. Its phase does not show that.
pub(crate) fn is_queued(migration: &Migration, mapping: &Mapping) -> bool {
    migration.spec.mode == Mode::CutOver
        && matches!(migration.head.phase, Phase::Moving | Phase::Settling)
        && mapping.member.is_some_and(|member| !member.is_instructed)
}

impl Api {
    /// Adds the reasons that the leader has recorded for these pending members.
    pub(crate) async fn add_block_reasons(&self, mut pending: Vec<&mut v1::MigrationMember>) {
        pending.retain(|member| member.hindrance.is_empty());
        if pending.is_empty() {
            return;
        }
        if let Some(hold) = self.reconciler.directory.azure_hold() {
            for member in pending {
                member.hindrance = hold.to_string();
                member.hindrance_kind = "AZURE_HOLD".to_owned();
            }
            return;
        }
        let device_ids = pending.iter().map(|member| member.device_id.clone()).collect();
        let epochs = pending.iter().map(|member| member.epoch).collect();
        let request = peer::ReadHindrances { device_ids, epochs };
        let Ok(Ok(response)) =
            tokio::time::timeout(LEADER_TIMEOUT, self.block_reasons_from_leader(request)).await
        else {
            return;
        };
        for (member, index) in pending.iter_mut().zip(response.places) {
            let Some(index) = (index as usize).checked_sub(1) else { continue };
            member.hindrance = response.reasons.get(index).cloned().unwrap_or_default();
            member.hindrance_kind = response.kinds.get(index).cloned().unwrap_or_default();
        }
    }

    async fn block_reasons_from_leader(
        &self,
        request: peer::ReadHindrances,
    ) -> Result<peer::HindrancesRead, ApiError> {
        if self.reconciler.raft.leading_term().is_some() {
            return self.read_block_reasons(&request);
        }
        let call = Some(peer::forward_request::Call::ReadHindrances(request));
        match self.reconciler.forward(peer::ForwardRequest { call }).await?.answer {
            Some(peer::forward_response::Answer::HindrancesRead(response)) => Ok(response),
            _ => Err(ApiError::NoQuorum { cause: "unexpected response from the leader".to_owned() }),
        }
    }

    /// Returns the reasons recorded on this leader. `places` holds a 1-based index into `reasons` for each
    /// member, or 0 if it has none.
    pub(crate) fn read_block_reasons(
        &self,
        request: &peer::ReadHindrances,
    ) -> Result<peer::HindrancesRead, ApiError> {
        let members = request.device_ids.iter().zip(&request.epochs);
        let members: Result<Vec<_>, ApiError> =
            members.map(|(device, epoch)| Ok((parse_device_id(device)?, Epoch(*epoch)))).collect();
        let mut response = peer::HindrancesRead::default();
        // Each reason is sent once. A member's place counts from 1 in `reasons`, and is 0 if it has no reason.
        let mut places = BTreeMap::new();
        for reason in self.migrator.blocked_reasons(&members?) {
            let Some(reason) = reason else {
                response.places.push(0);
                continue;
            };
            let place = places.entry(reason.to_string()).or_insert_with_key(|text| {
                response.reasons.push(text.clone());
                response.kinds.push(reason.kind.to_owned());
                response.reasons.len() as u32
            });
            response.places.push(*place);
        }
        Ok(response)
    }
}
