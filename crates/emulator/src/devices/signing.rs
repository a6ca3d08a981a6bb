//! SAS tokens for simulated devices.

use crate::auth::{decode_key, derive_key, sign};
use crate::clock::Time;
use crate::world::{DpsKey, World};

const TOKEN_LIFETIME_SECONDS: u64 = 3_600;

/// Returns a device's `Authorization` header, or `None` if it has no symmetric-key enrollment.
pub(super) fn authorization(
    world: &World,
    dps_index: usize,
    group: Option<&DpsKey>,
    id: &str,
    now: Time,
) -> Option<String> {
    let dps = world.dps.get(dps_index)?;
    let key = match group {
        Some(group) => derive_key(&decode_key(dps.groups.get(group)?.attestation.primary_key()?)?, id),
        None => decode_key(dps.individual.get(&DpsKey::new(id))?.attestation.primary_key()?)?,
    };
    let resource = format!("{}%2Fregistrations%2F{id}", dps.id_scope);
    Some(sign(&resource, &key, now.unix_seconds() + TOKEN_LIFETIME_SECONDS, "registration"))
}
