//! Explains what a migration is waiting for, from a sample of its pending members.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_core::member_check::{Hindrance, LOCKED_OUT};
use berth_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use v1::{MemberPhase, MigrationPhase};

use crate::migration::{is_cut_over, is_running, is_undone, number};
use crate::names::words;

/// Number of members after which sampling stops.
const SAMPLE_SIZE: u32 = 1_000;
/// Maximum number of pages to read. A filtered page can be empty.
const PAGES_MAX: usize = 10;

/// Sampled members that wait for the same reason.
#[derive(Debug, Clone, Serialize, JsonSchema)]
pub struct Waiting {
    pub reason: String,
    pub members: u32,
    /// The ID of one such device.
    pub example: String,
    /// True if the members cannot proceed without an operator.
    #[serde(skip)]
    is_blocked: bool,
}

impl Waiting {
    pub fn describe(&self) -> String {
        let others = if self.members > 1 { " and others" } else { "" };
        format!("{}{others}: {}", self.example, self.reason)
    }
}

/// Returns the most frequent reason, and the most frequent one that needs an operator.
pub fn main_reasons(waiting: &[Waiting]) -> Vec<String> {
    let blocked = waiting.iter().position(|group| group.is_blocked);
    let main = waiting.iter().enumerate().filter(|(index, _)| *index == 0 || Some(*index) == blocked);
    main.map(|(_, group)| group.describe()).collect()
}

/// Splits a message after its first clause, which names the cause. Azure's error and the advice follow it.
pub fn split_cause(message: &str) -> (&str, &str) {
    let count = |at: usize, mark: char| message[..at].matches(mark).count();
    let is_outside = |at: &usize| count(*at, '`').is_multiple_of(2) && count(*at, '(') <= count(*at, ')');
    let end = message.match_indices("; ").map(|(at, _)| at).find(is_outside);
    end.map_or((message, ""), |at| (&message[..at], &message[at + "; ".len()..]))
}

/// Collects reasons from pages of members.
pub struct Sample<'a> {
    migration: &'a v1::Migration,
    groups: BTreeMap<(String, String), Waiting>,
    pages: usize,
}

impl<'a> Sample<'a> {
    /// Returns an empty sample and the request for its first page, or `None` if no member can be waiting.
    pub fn start(
        migration: &'a v1::Migration,
        consistency: Option<v1::Consistency>,
    ) -> Option<(Self, v1::ListMembersRequest)> {
        if !is_running(migration) {
            return None;
        }
        let request = v1::ListMembersRequest {
            parent: migration.name.clone(),
            page_size: SAMPLE_SIZE,
            phases: pending_phases(migration).iter().map(|phase| i32::from(*phase)).collect(),
            consistency,
            ..Default::default()
        };
        Some((Self { migration, groups: BTreeMap::new(), pages: 0 }, request))
    }

    /// Adds a page. Returns true if the sample needs the next one.
    pub fn add(&mut self, page: &v1::ListMembersResponse) -> bool {
        // Members that sleep fill the first pages, while the migration proceeds with its queue.
        let moving =
            self.migration.waves.iter().filter(|wave| wave.released && self.migration.not_returned.is_none());
        let queued: u64 = moving.map(|wave| wave.members.unwrap_or_default().staged).sum();
        for member in page.members.iter().filter(|member| member.hindrance_kind != LOCKED_OUT.kind) {
            let Some(Reason { text: reason, .. }) = Reason::in_released_wave(self.migration, member) else {
                continue;
            };
            // Azure's text can differ for each member.
            let key = (member.hindrance_kind.clone(), split_cause(&reason).0.to_owned());
            let example = member.device_id.clone();
            let is_passed = queued > SAMPLE_SIZE.into() && member.phase() != MemberPhase::Staged;
            let is_blocked = !is_passed
                && !member.hindrance_kind.is_empty()
                && !Hindrance::is_transient(&member.hindrance_kind);
            let group = self.groups.entry(key).or_insert(Waiting { reason, members: 0, example, is_blocked });
            group.members += 1;
        }
        self.pages += 1;
        let members: u32 = self.groups.values().map(|group| group.members).sum();
        !page.next_page_token.is_empty() && self.pages < PAGES_MAX && members < SAMPLE_SIZE
    }

    /// Returns the reasons, the most frequent first.
    pub fn finish(self) -> Vec<Waiting> {
        let mut groups: Vec<_> = self.groups.into_values().collect();
        groups.sort_by_key(|group| Reverse(group.members));
        groups
    }
}

pub(crate) fn pending_phases(migration: &v1::Migration) -> &'static [MemberPhase] {
    use MemberPhase::{Arrived, Instructed, Settled, Staged};
    match migration.phase() {
        MigrationPhase::RollingBack if is_cut_over(migration) => &[Staged, Arrived, Settled],
        _ if is_undone(migration) => &[Instructed, Arrived, Settled],
        _ => &[Staged, Instructed, Arrived],
    }
}

/// The reason why one member waits. Its wording can change.
#[derive(Debug, Clone, Serialize, JsonSchema)]
pub struct Reason {
    /// A few words for a table.
    pub label: String,
    pub text: String,
}

impl Reason {
    /// Returns `None` if the member does not wait.
    pub fn of(migration: &v1::Migration, member: &v1::MigrationMember) -> Option<Self> {
        if !member.hindrance.is_empty() {
            return Some(Self::from_hindrance(member));
        }
        if !pending_phases(migration).contains(&member.phase()) {
            return None;
        }
        match migration.phase() {
            MigrationPhase::Planned | MigrationPhase::Staging | MigrationPhase::Staged => {
                Some(Self::new("not started", "the migration has not started"))
            }
            MigrationPhase::Paused => Some(Self::new("paused", "the migration is paused")),
            MigrationPhase::Moving if !is_released(migration, member) => {
                Some(Self::new("wave not released", "its wave is not released yet"))
            }
            _ if is_running(migration) => Self::in_released_wave(migration, member),
            _ => None,
        }
    }

    /// Returns the obstacle that the leader recorded, or else the member's next step.
    fn in_released_wave(migration: &v1::Migration, member: &v1::MigrationMember) -> Option<Self> {
        if !is_released(migration, member) {
            return None;
        }
        let ramp = migration.spec.as_ref().and_then(|spec| spec.ramp.as_ref());
        let nudges = ramp
            .is_some_and(|ramp| !ramp.nudge_method.is_empty() || !ramp.nudge_property.is_empty())
            || migration.disconnect_seconds > 0;
        let is_rollback = migration.phase() == MigrationPhase::RollingBack;
        let label = if is_rollback { "not returned" } else { "not registered again" };
        Some(match member.phase() {
            _ if !member.hindrance.is_empty() => Self::from_hindrance(member),
            MemberPhase::Staged if is_rollback => return None,
            MemberPhase::Staged => {
                Self::new("queued", "its enrollment update is queued behind the DPS, hub and --rate limits")
            }
            MemberPhase::Instructed if is_rollback => {
                Self::new("queued", "the leader is restoring its enrollment")
            }
            _ if nudges => Self::new(
                label,
                "the device has not registered at its destination; the leader nudges it and polls DPS",
            ),
            _ => Self::new(
                label,
                &format!(
                    "the device has not registered at its destination, and the migration has no nudge; restart the \
                     device, wait, or set one with `berth migrate nudge {} --method METHOD`",
                    number(&migration.name)
                ),
            ),
        })
    }

    fn from_hindrance(member: &v1::MigrationMember) -> Self {
        let kind = match member.hindrance_kind.as_str() {
            // This kind includes a device that has answered with an error.
            "NUDGE_UNDELIVERED" => "NUDGE_FAILED",
            kind => kind,
        };
        Self::new(&words(kind), &member.hindrance)
    }

    fn new(label: &str, text: &str) -> Self {
        Self { label: label.to_owned(), text: text.to_owned() }
    }
}

fn is_released(migration: &v1::Migration, member: &v1::MigrationMember) -> bool {
    migration.waves.get(member.wave as usize).is_some_and(|wave| wave.released)
}
