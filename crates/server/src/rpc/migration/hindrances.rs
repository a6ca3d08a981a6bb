//! What keeps members of a migration from coming: the leader knows, and tells whoever lists them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::{Migration, Phase};
use berth_core::{Epoch, Mapping};
use berth_proto::error::ApiError;
use berth_proto::{internal as peer, v1};

use crate::rpc::{Api, device_of};

/// How long the leader may take to tell. Members are listed without that, too.
const WITHIN: Duration = Duration::from_secs(1);

/// True if the migration still waits for this device, in either direction.
pub(super) fn is_pending(migration: &Migration, mapping: &Mapping) -> bool {
    let Some(member) = mapping.member.filter(|member| member.migration == migration.head.no) else {
        return false;
    };
    let is_at_target = mapping.hub == Some(member.target);
    match migration.head.phase {
        Phase::RollingBack => is_at_target || member.is_told,
        _ => member.wave.0 < migration.head.released && !(is_at_target && member.is_agreed),
    }
}

impl Api {
    /// Adds the reasons that the leader has recorded for these pending members.
    pub(super) async fn add_hindrances(&self, mut open: Vec<&mut v1::MigrationMember>) {
        open.retain(|member| member.hindrance.is_empty());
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
