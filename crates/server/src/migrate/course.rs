//! What is under way, and which of its members Azure has to be asked about.

use std::collections::BTreeSet;

use berth_core::migration::{Member, Migration, Mode, Phase, Ramp};
use berth_core::{DeviceId, Epoch, HubNo, Mapping, MigrationNo, ScopeNo};
use berth_store::machine::{RowDamage, Snapshot};

use super::hindered::BlockedMembers;
use super::pace::MemberPass;
use super::{MemberRow, member_rows};
use crate::directory::Directory;
use crate::reconcile::why_not_asked;

/// What is under way: a migration, and where its members go.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ActiveMigration {
    pub(super) no: MigrationNo,
    pub(super) way: Way,
    /// Waves that are on their way: with each the passes begin anew.
    pub(super) released: u16,
}

/// Where the members of a migration go.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Way {
    /// To their targets.
    There,
    /// As before, but DPS is told of nobody for now.
    Paused,
    /// Back to their sources, as they are seen there.
    Back,
    /// They are on their sources, whether or not they were seen there.
    BackAtOnce,
}

/// What a pass over the members is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PassKind {
    /// Telling DPS of those that it was not told of.
    Instruct,
    /// Looking whether those that it was told of have come.
    Poll,
}

/// A member that Azure has to be asked about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PendingMember {
    /// Its position in its chunk.
    pub(super) position: usize,
    pub(super) device: DeviceId,
    pub(super) epoch: Epoch,
    /// Where it is.
    pub(super) hub: HubNo,
    /// Where it is to register.
    pub(super) goes_to: HubNo,
    pub(super) is_told: bool,
    /// Where its migration takes it, also while it returns.
    pub(super) target: HubNo,
    /// And from where.
    pub(super) source: HubNo,
}

impl Way {
    pub(super) fn is_back(self) -> bool {
        matches!(self, Self::Back | Self::BackAtOnce)
    }
}

impl PendingMember {
    pub(super) fn row(&self) -> (DeviceId, Epoch) {
        (self.device.clone(), self.epoch)
    }

    pub(super) fn is_at_target(&self) -> bool {
        self.hub == self.target
    }
}

/// How a migration goes.
pub(super) fn ramp_of(snapshot: &Snapshot, no: MigrationNo) -> Ramp {
    snapshot.migrations().get(no).map(|migration| migration.spec.ramp.clone()).unwrap_or_default()
}

/// Whether DPS was told of all members whose waves are on their way.
pub(super) fn are_all_told(snapshot: &Snapshot, no: MigrationNo) -> bool {
    let tally = snapshot.migrations().get(no).map(Migration::on_its_way).unwrap_or_default();
    tally.told() == tally.all()
}

/// Migrations whose members are on their way.
pub(super) fn active_migrations(snapshot: &Snapshot) -> Vec<ActiveMigration> {
    let active = snapshot.migrations().open().filter_map(|migration| {
        let (head, is_cut_over) = (&migration.head, migration.spec.mode == Mode::CutOver);
        let way = match (head.phase, head.paused_in) {
            (Phase::Moving | Phase::Settling, _) => Way::There,
            // Callers are told the target of who was cut over already: DPS has to follow, whatever else is held up.
            (Phase::Paused, Some(Phase::Moving)) if is_cut_over => Way::There,
            (Phase::Paused, Some(Phase::Moving)) => Way::Paused,
            (Phase::RollingBack, _) if is_cut_over || head.returns_at_once => Way::BackAtOnce,
            (Phase::RollingBack, _) => Way::Back,
            _ => return None,
        };
        Some(ActiveMigration { no: head.no, way, released: head.released })
    });
    active.collect()
}

/// Whether a migration is still under way as it was when its members were taken on.
pub(super) fn stands(directory: &Directory, course: ActiveMigration) -> bool {
    active_migrations(&directory.newest()).contains(&course)
}

/// Whose members a pass goes through.
pub(super) struct Mine<'a> {
    /// Those of this scope.
    pub(super) scope: Option<ScopeNo>,
    /// In this chunk.
    pub(super) chunk: u32,
    /// Scopes of others that it has met there.
    pub(super) strangers: &'a mut BTreeSet<Option<ScopeNo>>,
}

/// The next members that a pass has to do with; takes it on behind them. Who would have to be moved, and has no provisioning
/// service that could be asked, is `hindered`.
pub(super) fn open_members(
    snapshot: &Snapshot,
    (course, kind): (ActiveMigration, PassKind),
    mine: Mine<'_>,
    (pass, most): (&mut MemberPass, usize),
    hindered: &mut BlockedMembers,
) -> Result<Vec<PendingMember>, RowDamage> {
    let mut open = Vec::new();
    for row in member_rows(snapshot, course.no, mine.chunk, pass.position) {
        let MemberRow { position, device, mapping, member } = row?;
        if mapping.scope != mine.scope {
            mine.strangers.insert(mapping.scope);
            continue;
        }
        if open.len() >= most {
            pass.position = position;
            return Ok(open);
        }
        if !is_open(snapshot, course.way, kind, &mapping, &member) {
            continue;
        }
        let goes_to = snapshot.migrations().hub_to_register_at(&mapping);
        let (Some(hub), Some(goes_to)) = (mapping.hub, goes_to) else { continue };
        if let Some(why) = why_not_asked(snapshot, &device, &mapping) {
            if hub != goes_to || course.way.is_back() {
                hindered.add(why, &device);
            }
            continue;
        }
        let (epoch, is_told, target, source) = (mapping.epoch, member.is_told, member.target, member.source);
        open.push(PendingMember { position, device, epoch, hub, goes_to, is_told, target, source });
    }
    (pass.chunk_index, pass.position) = (pass.chunk_index + 1, 0);
    Ok(open)
}

/// Whether something is left to do for a member.
fn is_open(snapshot: &Snapshot, way: Way, kind: PassKind, mapping: &Mapping, member: &Member) -> bool {
    let is_due = member.is_told == (kind == PassKind::Poll);
    let is_at_target = mapping.hub == Some(member.target);
    is_due
        && match way {
            Way::Back | Way::BackAtOnce => member.is_told || is_at_target,
            Way::Paused if kind == PassKind::Instruct => false,
            Way::There | Way::Paused => {
                let has_set_out = snapshot.migrations().way_of(mapping).is_some();
                has_set_out && !(is_at_target && member.is_agreed)
            }
        }
}
