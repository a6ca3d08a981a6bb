//! Writing down what was decided and seen of members: in their enrollments at DPS, and in the directory.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::{DeviceId, Epoch, EvidenceSource, MemberEvent, MemberNotes, MigrationNo, Outcome, Verb};

use super::course::{ActiveMigration, PendingMember, stands};
use super::follow::POLL_INTERVAL;
use super::{ACTOR, propose};
use crate::directory::Directory;
use crate::reconcile::{self, Draft, Reconciler};

/// Result of updating a batch of enrollments.
pub(super) struct Written {
    /// Members whose enrollments were updated.
    pub(super) members: Vec<PendingMember>,
    /// The other members of the batch.
    pub(super) unwritten: Vec<PendingMember>,
    /// Delay before the next attempt, if the update failed.
    pub(super) wait: Option<Duration>,
    /// True if DPS rejected the credential.
    pub(super) is_refused: bool,
}

impl Written {
    fn none(unwritten: Vec<PendingMember>, wait: Option<Duration>) -> Self {
        Self { members: Vec::new(), unwritten, wait, is_refused: false }
    }
}

/// Has DPS told where some members are to register.
pub(super) async fn write(
    directory: Directory,
    reconciler: Reconciler,
    course: ActiveMigration,
    some: Vec<(PendingMember, Draft)>,
) -> Written {
    let (members, drafts): (Vec<PendingMember>, Vec<Draft>) = some.into_iter().unzip();
    if !stands(&directory, course) {
        return Written::none(members, None);
    }
    // Noted before it is done: what may have been told is taken back when members return.
    let untold = members.iter().filter(|member| !member.is_told && !course.way.is_back());
    let untold: Vec<_> = untold.map(PendingMember::row).collect();
    if !untold.is_empty() && !note(&directory, course.no, MemberEvent::Told, untold.clone()).await {
        return Written::none(members, Some(POLL_INTERVAL));
    }
    let reconcile::Written { devices, wait, is_refused } = reconciler.write(drafts).await;
    let (written, others): (Vec<PendingMember>, Vec<PendingMember>) =
        members.into_iter().partition(|member| devices.contains(&member.row()));
    if is_refused {
        // So it was not, and they are told in their turn once somebody has mended the credential.
        let still_untold = untold.into_iter().filter(|row| !devices.contains(row)).collect::<Vec<_>>();
        if !still_untold.is_empty() {
            note(&directory, course.no, MemberEvent::Untold, still_untold).await;
        }
    }
    Written { members: written, unwritten: others, wait, is_refused }
}

/// Notes what came of asking about members. Tells whether anything was to be noted.
pub(super) async fn keep(
    directory: Directory,
    course: ActiveMigration,
    events: BTreeMap<MemberEvent, Vec<(DeviceId, Epoch)>>,
) -> bool {
    let mut has_noted = false;
    for (event, members) in events {
        // What DPS says goes for a move that is called off, too; but nobody was told of that.
        if event != MemberEvent::Told || stands(&directory, course) {
            has_noted |= note(&directory, course.no, event, members).await;
        }
    }
    has_noted
}

/// Notes how far members are.
async fn note(
    directory: &Directory,
    no: MigrationNo,
    event: MemberEvent,
    members: Vec<(DeviceId, Epoch)>,
) -> bool {
    let notes = MemberNotes { event, evidence: EvidenceSource::Dps, members };
    match propose(directory, (ACTOR, "what DPS says"), no, None, Verb::Note(notes)).await {
        Ok(Ok(outcome)) => matches!(outcome, Outcome::MigrationStepped { members: 1.., .. }),
        // It has ended meanwhile, or the leadership has: whoever leads asks again.
        Ok(Err(rejection)) => {
            tracing::debug!(migration = no.0, %rejection, "members could not be noted");
            false
        }
        Err(error) => {
            tracing::debug!(migration = no.0, %error, "members could not be noted");
            false
        }
    }
}

/// What is to be noted of members.
#[derive(Debug, Default)]
pub(super) struct Notes {
    pub(super) events: BTreeMap<MemberEvent, Vec<(DeviceId, Epoch)>>,
    /// Members that could not be asked about now, and when they may be.
    pub(super) put_off: usize,
    pub(super) wait: Option<Duration>,
}

impl Notes {
    pub(super) fn add(&mut self, event: MemberEvent, member: &PendingMember) {
        self.events.entry(event).or_default().push(member.row());
    }

    pub(super) fn put_off(&mut self, wait: Duration, members: usize) {
        self.put_off += members;
        self.wait = Some(self.wait.map_or(wait, |known| known.min(wait)));
    }
}
