//! Explains what a migration is waiting for, from a sample of its pending members.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_client::{Client, v1};
use serde_json::{Value, json};
use v1::{MemberPhase, MigrationPhase};

use crate::screen::Column;

/// Number of members after which sampling stops.
const SAMPLE_SIZE: u32 = 1_000;
/// Maximum number of pages to read. A filtered page can be empty.
const PAGES_MAX: usize = 10;

pub(super) const COLUMNS: [Column; 3] =
    [Column("SAMPLED", "/members"), Column("EXAMPLE", "/example"), Column("WAITING BECAUSE", "/reason")];

/// Returns one row for each reason, the most frequent first. If members cannot be listed, the result is empty.
pub(super) async fn reasons(
    client: &Client,
    migration: &v1::Migration,
    consistency: v1::Consistency,
) -> Vec<Value> {
    use MemberPhase::{Arrived, Instructed, Settled, Staged};
    let is_cut_over = migration.spec.as_ref().is_some_and(|spec| spec.mode() == v1::MigrationMode::CutOver);
    let phases: &[MemberPhase] = match migration.phase() {
        MigrationPhase::Moving | MigrationPhase::Settling => &[Staged, Instructed, Arrived],
        MigrationPhase::RollingBack if is_cut_over => &[Staged],
        MigrationPhase::RollingBack => &[Instructed, Arrived, Settled],
        _ => return Vec::new(),
    };
    let mut pages = client.members(v1::ListMembersRequest {
        parent: migration.name.clone(),
        page_size: SAMPLE_SIZE,
        phases: phases.iter().map(|phase| i32::from(*phase)).collect(),
        consistency: Some(consistency),
        ..Default::default()
    });
    let mut groups: BTreeMap<String, (u32, String)> = BTreeMap::new();
    for _ in 0..PAGES_MAX {
        let Ok(Some(page)) = pages.next().await else { break };
        for member in &page.members {
            if let Some(reason) = reason(migration, member) {
                groups.entry(reason.to_owned()).or_insert_with(|| (0, member.device_id.clone())).0 += 1;
            }
        }
        if groups.values().map(|(count, _)| count).sum::<u32>() >= SAMPLE_SIZE {
            break;
        }
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(_, (count, _))| Reverse(*count));
    groups
        .into_iter()
        .map(|(reason, (members, example))| json!({ "reason": reason, "members": members, "example": example }))
        .collect()
}

/// Returns the obstacle that the leader recorded, or else the member's next step.
fn reason<'a>(migration: &v1::Migration, member: &'a v1::MigrationMember) -> Option<&'a str> {
    migration.waves.get(member.wave as usize).filter(|wave| wave.released)?;
    let ramp = migration.spec.as_ref().and_then(|spec| spec.ramp.as_ref());
    let nudges = ramp.is_some_and(|ramp| !ramp.nudge_method.is_empty() || !ramp.nudge_property.is_empty());
    let is_rollback = migration.phase() == MigrationPhase::RollingBack;
    Some(match member.phase() {
        _ if !member.hindrance.is_empty() => &member.hindrance,
        MemberPhase::Staged if is_rollback => return None,
        MemberPhase::Staged => "its enrollment update is queued behind the DPS, hub and --rate limits",
        MemberPhase::Instructed if is_rollback => "the leader is restoring its enrollment",
        _ if nudges => "the device has not registered again; the leader nudges it and polls DPS",
        _ => {
            "the device has not registered again, and the migration has no nudge; restart the device or wait"
        }
    })
}
