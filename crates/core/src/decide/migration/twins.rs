//! Stores what has become of the twins at a lost source.

use std::collections::BTreeSet;

use super::super::DecideResult;
use super::StepContext;
use super::members::check_size;
use crate::migration::{MigrationChange, TwinFate, TwinMark};
use crate::{Delta, MarkTwins, View, levels};

impl<V: View> StepContext<'_, V> {
    /// Keeps the migration's revision, so that it fails no operator's conditional step.
    pub(super) fn mark_twins(&self, MarkTwins { hub, fate, devices }: &MarkTwins) -> DecideResult {
        if self.view.feature_level() < levels::LEFT_TWINS {
            return Err(self.invalid("marks of twins need feature level 11".to_owned()));
        }
        check_size(devices.len())?;
        // `forget` finds the marks through the chunks, so nothing would delete the mark of a chunk that is gone.
        if self.migration.head.chunks < self.migration.head.finalized_chunks {
            return Err(self.wrong_phase("updated", "it is being forgotten"));
        }
        let mut delta = Delta::default();
        for device in BTreeSet::from_iter(devices) {
            let stored = self.view.twin_mark(self.no(), device);
            if !fate.may_follow(stored.map(|mark| mark.fate)) {
                continue;
            }
            let revision = match stored {
                Some(restored) if *fate == TwinFate::Returned => restored.revision,
                _ => self.revision,
            };
            let mark = TwinMark { hub: *hub, fate: *fate, revision };
            delta.migrations.push(MigrationChange::Twin(self.no(), device.clone(), Some(mark)));
        }
        let (outcome, _) = self.accept(self.draft(), Vec::new())?;
        Ok((outcome, delta))
    }
}
