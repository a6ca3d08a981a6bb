//! The state file: a format version line, then one JSON line per object. The serde names of all stored types
//! are part of the format.

use std::io::{self, BufRead, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::enrollment::Enrollment;
use super::feedback::FeedbackRecord;
use super::identity::Identity;
use super::registration::Registration;
use super::{DpsKey, Profile, QueuedMessage, ScheduledEvent, World};
use crate::clock::Time;

/// The only supported format version.
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
enum StateRecord {
    Format(u32),
    Enrollment {
        scope: String,
        value: Box<Enrollment>,
    },
    Group {
        scope: String,
        value: Box<Enrollment>,
    },
    Registration {
        scope: String,
        value: Box<Registration>,
    },
    Identity {
        hub: String,
        id: Box<str>,
        value: Box<Identity>,
    },
    /// Follows the identity of its device.
    Message {
        hub: Arc<str>,
        value: Arc<QueuedMessage>,
    },
    /// Locks and delivery counts are not stored.
    Feedback {
        hub: Arc<str>,
        value: FeedbackRecord,
    },
    Profile(Box<Profile>),
    /// A scheduled removal of a moved device from its old hub.
    Removal {
        hub: Arc<str>,
        id: Box<str>,
        generation: u64,
    },
}

/// Replaces the state file atomically. This blocks, so do not hold the world lock.
pub(crate) fn write(path: &Path, text: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let mut options = std::fs::OpenOptions::new();
    // Only the owner may read the file, because it contains device keys.
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(&temp_path)?;
    file.write_all(text)?;
    file.sync_all()?;
    std::fs::rename(&temp_path, path)
}

#[derive(Debug, Error)]
pub enum LoadError {
    #[error("the state file could not be read")]
    Io(#[from] io::Error),
    #[error("line {line} of the state file is damaged: remove the file to start with an empty state")]
    Damaged {
        /// Starts at 1.
        line: usize,
    },
    #[error("the state file has format {found}, but only format {FORMAT} is supported")]
    Format { found: u32 },
}

impl World {
    /// Serializes the whole state in memory, so that the caller can write it without holding the world lock.
    pub(crate) fn serialize_state(&self) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        let mut line = |line: &StateRecord| -> io::Result<()> {
            serde_json::to_writer(&mut out, line)?;
            out.write_all(b"\n")
        };
        line(&StateRecord::Format(FORMAT))?;
        for dps in &self.dps {
            let scope = || dps.id_scope.clone();
            for value in dps.individual.values() {
                line(&StateRecord::Enrollment { scope: scope(), value: Box::new(value.clone()) })?;
            }
            for value in dps.groups.values() {
                line(&StateRecord::Group { scope: scope(), value: Box::new(value.clone()) })?;
            }
            for value in dps.registrations.values() {
                line(&StateRecord::Registration { scope: scope(), value: Box::new(value.clone()) })?;
            }
        }
        for hub in &self.hubs {
            for (id, value) in &hub.devices {
                let (hub, id, value) = (hub.host.to_string(), id.clone(), Box::new(value.clone()));
                line(&StateRecord::Identity { hub, id, value })?;
            }
            for value in hub.stored_messages().cloned() {
                line(&StateRecord::Message { hub: Arc::clone(&hub.host), value })?;
            }
            for value in hub.feedback.records().cloned() {
                line(&StateRecord::Feedback { hub: Arc::clone(&hub.host), value })?;
            }
        }
        for profile in &self.profiles {
            line(&StateRecord::Profile(Box::new(profile.clone())))?;
        }
        for due in self.due.values() {
            if let ScheduledEvent::Remove { host, device_id, generation } = due {
                let (hub, id) = (Arc::clone(host), device_id.clone());
                line(&StateRecord::Removal { hub, id, generation: *generation })?;
            }
        }
        Ok(out)
    }

    /// Loads a state file if it exists, and skips services that are no longer configured. Pending assignments
    /// resume. An assignment that was waiting for a webhook is dropped, so its device must register again.
    pub(crate) fn load(&mut self, path: &Path, now: Time) -> Result<(), LoadError> {
        let file = match std::fs::File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let mut has_header = false;
        for (index, text) in io::BufReader::new(file).lines().enumerate() {
            let damaged = LoadError::Damaged { line: index + 1 };
            let line: StateRecord =
                serde_json::from_str(&text?).map_err(|_| LoadError::Damaged { line: index + 1 })?;
            match line {
                StateRecord::Format(FORMAT) if index == 0 => has_header = true,
                StateRecord::Format(found) if index == 0 => return Err(LoadError::Format { found }),
                _ if !has_header => return Err(damaged),
                line => self.load_line(line, now),
            }
        }
        match has_header {
            true => Ok(()),
            false => Err(LoadError::Damaged { line: 1 }),
        }
    }

    fn load_line(&mut self, line: StateRecord, now: Time) {
        let dps_index = |scope: &str| self.dps.iter().position(|dps| dps.id_scope == scope);
        match line {
            StateRecord::Format(_) => {}
            StateRecord::Enrollment { scope, value } => {
                if let Some(index) = dps_index(&scope) {
                    self.dps[index].individual.insert(DpsKey::new(&value.id), *value);
                }
            }
            StateRecord::Group { scope, value } => {
                if let Some(index) = dps_index(&scope) {
                    self.dps[index].groups.insert(DpsKey::new(&value.id), *value);
                }
            }
            StateRecord::Registration { scope, mut value } => {
                let Some(index) = dps_index(&scope) else { return };
                value.pending = value.pending.filter(|pending| pending.target.is_some());
                let (key, operation) = (DpsKey::new(&value.id), value.operation);
                if value.pending.is_some() {
                    self.schedule(now, ScheduledEvent::Finish { dps: index, key: key.clone(), operation });
                }
                self.dps[index].restore(key, *value);
            }
            StateRecord::Identity { hub, id, value } => {
                if let Some(hub) = self.hub_mut(&hub) {
                    hub.restore(id, *value);
                }
            }
            StateRecord::Message { hub, value } => {
                if let Some(hub) = self.hub_mut(&hub) {
                    hub.store_message(value);
                }
            }
            StateRecord::Feedback { hub, value } => {
                if let Some(hub) = self.hub_mut(&hub) {
                    hub.feedback.push(value);
                }
            }
            StateRecord::Removal { hub, id, generation } => {
                self.schedule(now, ScheduledEvent::Remove { host: hub, device_id: id, generation });
            }
            StateRecord::Profile(stored) => {
                let same = |profile: &&mut Profile| {
                    profile.is(&stored.subscription, &stored.resource_group, &stored.name)
                };
                if let Some(profile) = self.profiles.iter_mut().find(same) {
                    *profile = *stored;
                }
            }
        }
    }
}
