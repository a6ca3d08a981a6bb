//! A standby's copies of the devices that use DPS, and the check that Berth takes none of them for its device.

use berth_azure::IfMatch;
use berth_azure::hub::Identity;
use berth_core::{Mapping, Origin, Status};

use super::case::DEVICES;
use super::checks::Invariant;
use super::world::Fleet;
use crate::bed::device;

/// The commands by which an operator can choose a copy.
const CHOOSING: [&str; 4] = ["device ", "import ", "undo ", "reconcile resolve "];

impl Fleet {
    /// Copies the identities of the other hubs to `hub`. Like the standby's script, it does not run during a move.
    pub async fn fill_standby(&mut self, hub: &'static str) -> Option<()> {
        if self.bed.node.directory().newest().migrations().open().next().is_some() {
            return None;
        }
        for original in self.devices {
            let has_identity = original.hub.is_some_and(|own| self.identity(original.id, own) == Some(true));
            let is_mapped_elsewhere = self.stored(original).await.is_some_and(|mapping| mapping.hub != hub);
            if has_identity && is_mapped_elsewhere && self.identity(original.id, hub).is_none() {
                let copy = Identity::new(device(original.id));
                self.bed.hubs[hub].attempts(1).put_identity(&copy, &IfMatch::Absent).await.ok()?;
                self.log(format!("{} is copied to {hub}", original.id));
            }
        }
        Some(())
    }

    /// Forgets the mappings that a command may change in a way that [`Self::check_copies`] would blame on Berth.
    pub fn excuse_copies(&mut self, command: &str) {
        let is_choice = CHOOSING.iter().any(|start| command.starts_with(start));
        let may_switch = !command.starts_with("reconcile ");
        for mapping in &mut self.absent_mappings {
            mapping.take_if(|mapping| is_choice || (may_switch && !mapping.is_retired()));
        }
    }

    /// Checks the devices that have neither their identity nor a record. Any identity of theirs is an unused copy.
    pub fn check_copies(&mut self) {
        let snapshot = self.bed.node.directory().newest();
        for index in 0..DEVICES {
            let absent = self.devices[index];
            let is_absent = absent.is_boxed && self.assignment(absent).is_none();
            let mapping = snapshot.device(&absent.id.parse().unwrap()).unwrap().filter(|_| is_absent);
            let earlier = std::mem::replace(&mut self.absent_mappings[index], mapping.clone());
            if let Some((earlier, mapping)) = earlier.filter(is_confirmed).zip(mapping)
                && mapping.status == Status::Assigned
                && mapping.scope == earlier.scope
                && (earlier.is_retired() || mapping.hub != earlier.hub)
            {
                self.violate(
                    Invariant::CopiesMoveNothing,
                    format!("{} is mapped to an unused copy", absent.id),
                );
            }
        }
    }
}

fn is_confirmed(mapping: &Mapping) -> bool {
    let is_guess = mapping.member.is_some() || mapping.is_switched() || mapping.origin == Origin::Imported;
    mapping.is_retired() || !is_guess
}
