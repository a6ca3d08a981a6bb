//! What keeps members of a migration from coming: the leader knows, and tells whoever lists them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::Epoch;
use berth_proto::error::ApiError;
use berth_proto::{internal as peer, v1};

use crate::rpc::{Api, device_of};

/// How long the leader may take to tell. Members are listed without that, too.
const WITHIN: Duration = Duration::from_secs(1);

/// Whether a member has neither come nor left.
pub(super) fn is_on_its_way(member: &v1::MigrationMember) -> bool {
    member.outcome == 0 && member.phase() != v1::MemberPhase::Settled
}

impl Api {
    /// Puts into a page of members what keeps some of them from coming.
    pub(super) async fn add_hindrances(&self, members: &mut [v1::MigrationMember]) {
        let is_open =
            |member: &&mut v1::MigrationMember| is_on_its_way(member) && member.hindrance.is_empty();
        let mut open: Vec<_> = members.iter_mut().filter(is_open).collect();
        if open.is_empty() {
            return;
        }
        let device_ids = open.iter().map(|member| member.device_id.clone()).collect();
        let epochs = open.iter().map(|member| member.epoch).collect();
        let asked = peer::ReadHindrances { device_ids, epochs };
        let Ok(Ok(read)) = tokio::time::timeout(WITHIN, self.hindrances(asked)).await else { return };
        for (member, place) in open.iter_mut().zip(read.places) {
            let reason =
                usize::try_from(place).ok().and_then(|place| read.reasons.get(place.checked_sub(1)?));
            member.hindrance = reason.cloned().unwrap_or_default();
        }
    }

    async fn hindrances(&self, asked: peer::ReadHindrances) -> Result<peer::HindrancesRead, ApiError> {
        if self.reconciler.leading_term().is_some() {
            return self.read_hindrances(&asked);
        }
        let call = Some(peer::forward_request::Call::ReadHindrances(asked));
        match self.reconciler.forward(peer::ForwardRequest { call }).await?.answer {
            Some(peer::forward_response::Answer::HindrancesRead(read)) => Ok(read),
            _ => Err(ApiError::NoQuorum { cause: "the leader gave no answer to the call".to_owned() }),
        }
    }

    /// What keeps members from coming, by what this leader has found.
    pub(in crate::rpc) fn read_hindrances(
        &self,
        asked: &peer::ReadHindrances,
    ) -> Result<peer::HindrancesRead, ApiError> {
        let members = asked.device_ids.iter().zip(&asked.epochs);
        let members: Result<Vec<_>, ApiError> =
            members.map(|(device, epoch)| Ok((device_of(device)?, Epoch(*epoch)))).collect();
        let mut places: BTreeMap<Arc<str>, u32> = BTreeMap::new();
        let place = |why: Option<Arc<str>>| {
            let next = u32::try_from(places.len()).unwrap_or(u32::MAX).saturating_add(1);
            why.map_or(0, |why| *places.entry(why).or_insert(next))
        };
        let told = self.reconciler.hindrances(&members?).into_iter().map(place).collect();
        let mut reasons: Vec<_> = places.into_iter().collect();
        reasons.sort_by_key(|(_, place)| *place);
        Ok(peer::HindrancesRead {
            reasons: reasons.into_iter().map(|(why, _)| why.to_string()).collect(),
            places: told,
        })
    }
}
