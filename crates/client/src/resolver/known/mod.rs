//! What the cluster last said of the devices that were asked for, for the time when it says nothing.

mod file;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use berth_azure::KeySource;
use berth_proto::v1::AcceptState;
use parking_lot::Mutex;
use tokio::time::Instant;
use uuid::Uuid;

use super::answer::{NoHub, Resolved, Source};
use super::options::ResolverError;
use crate::session::Mark;
use file::File;

/// Most devices that may be remembered: they take some 100 MB, and their file 60 MB.
pub const KNOWN_DEVICES_MAX: usize = 1_000_000;
/// Parts that devices are spread over, so that callers go on while the file is written.
const PARTS: usize = 16;
/// Devices of a part at the least. Fewer than that need no parts.
const PART_DEVICES_MIN: usize = 1_000;

/// What is remembered of the cluster's answers.
#[derive(Debug, Clone)]
pub struct LastKnownOptions {
    /// Devices that are remembered, at most; those asked for longest ago are forgotten first. 0 remembers none.
    pub devices_max: usize,
    /// The fail-static limit: an answer older than this is not given any more.
    pub age_max: Duration,
    /// Where to keep it beyond the life of the process; `None` keeps it in memory.
    pub file: Option<LastKnownFile>,
}

/// A file that remembers.
#[derive(Debug, Clone)]
pub struct LastKnownFile {
    /// Its path. One resolver at a time may use it; one that was dropped may write it for some seconds yet, while its process lives. It tells which devices there are, and is made readable to its owner alone.
    pub path: PathBuf,
    /// Where the key is read from that signs it. With `None` the key is made from the file itself, which finds damage, but
    /// not what somebody has written into it on purpose.
    pub key: Option<KeySource>,
}

impl Default for LastKnownOptions {
    /// 100,000 devices, for a day, in memory.
    fn default() -> Self {
        Self { devices_max: 100_000, age_max: Duration::from_secs(86_400), file: None }
    }
}

/// The cluster that answers are of, as it was since it was last restored: epochs of another one mean nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Origin {
    cluster: Uuid,
    restore_epoch: u32,
}

/// A hub as it was told.
#[derive(Debug, PartialEq, Eq)]
struct Place {
    hub: String,
    stamp: String,
    state: AcceptState,
}

/// What was last said of a device.
#[derive(Debug, Clone)]
struct Entry {
    /// Its hub; `None` where it had none to call.
    place: Option<Arc<Place>>,
    epoch: u64,
    /// Of the mapping's last change; without a hub, the newest that was seen when that was said.
    revision: u64,
    /// When that was true, in milliseconds since the memory began; below zero where an earlier process asked.
    read_ms: i64,
}

/// When answers were read.
#[derive(Debug, Clone, Copy)]
struct Read {
    /// Their revision, or one before it.
    revision: u64,
    /// The newest revision that was seen by then.
    newest: u64,
    now_ms: i64,
}

/// What a file says.
#[derive(Debug, Default)]
struct Remembered {
    origin: Origin,
    revision: u64,
    devices: Vec<(Box<str>, Entry)>,
}

/// A part of the devices. Two generations: when the newer one has grown to half of what may be remembered it becomes the older one, which is
/// forgotten.
#[derive(Debug, Default)]
struct Memory {
    origin: Origin,
    newer: HashMap<Box<str>, Entry>,
    older: HashMap<Box<str>, Entry>,
    places: HashMap<Box<str>, Arc<Place>>,
    /// The newest revision that was seen; only in the first part.
    revision: u64,
    /// Something is remembered that the file lacks.
    has_news: bool,
    /// Something in the file is wrong by now.
    has_changes: bool,
}

/// What the cluster last said.
#[derive(Debug)]
pub(super) struct LastKnown {
    parts: Vec<Mutex<Memory>>,
    /// The mark that was taken note of last, in short: mostly the next one is the same.
    noted: AtomicU64,
    began: Instant,
    /// Of one part.
    devices_max: usize,
    age_max: Duration,
    file: Option<File>,
}

impl LastKnown {
    /// Remembers what the file says, where there is one. A damaged or foreign file is told of in the log, and replaced.
    pub(super) fn open(options: &LastKnownOptions) -> Result<Self, ResolverError> {
        if options.devices_max > KNOWN_DEVICES_MAX {
            let problem = format!("is {}; at most {KNOWN_DEVICES_MAX} are allowed", options.devices_max);
            return Err(ResolverError::Option { name: "last_known.devices_max", problem });
        }
        let parts = (options.devices_max / PART_DEVICES_MIN).clamp(1, PARTS);
        let devices_max = options.devices_max.div_ceil(parts);
        let file = options.file.as_ref().map(File::open).transpose()?;
        // What a file says is as old as that when it is read, and grows older from then on.
        let began = Instant::now();
        let mut remembered = Remembered::default();
        if let Some(file) = &file {
            match file.read(options.devices_max) {
                Ok(Some(read)) => remembered = read,
                Ok(None) => {}
                Err(problem) => {
                    tracing::warn!(path = %file.path().display(), %problem, "the last known answers cannot be used");
                }
            }
        }
        let Remembered { origin, revision, devices } = remembered;
        let part = |_| Mutex::new(Memory { origin, revision, ..Memory::default() });
        let parts = (0..parts).map(part).collect();
        let (noted, age_max) = (AtomicU64::new(0), options.age_max);
        let known = Self { parts, noted, began, devices_max, age_max, file };
        // In their two generations again, so that no more are remembered over many starts. The newer ones stand last.
        for (device_id, entry) in devices.into_iter().rev() {
            let mut memory = known.part_of(&device_id).lock();
            let half = devices_max.div_ceil(2);
            if memory.newer.len() < half {
                memory.newer.insert(device_id, entry);
            } else if memory.older.len() < half {
                memory.older.insert(device_id, entry);
            }
        }
        Ok(known)
    }

    /// Returns the hub names in recent answers of the cluster. Names can repeat.
    pub(super) fn hubs(&self) -> impl Iterator<Item = String> {
        self.parts
            .iter()
            .flat_map(|part| part.lock().places.values().map(|place| place.hub.clone()).collect::<Vec<_>>())
    }

    /// The part that a device belongs to.
    fn part_of(&self, device_id: &str) -> &Mutex<Memory> {
        let spread = |sum: usize, byte: u8| sum.wrapping_mul(31).wrapping_add(byte.into());
        &self.parts[device_id.bytes().fold(0, spread) % self.parts.len()]
    }

    fn now_ms(&self) -> i64 {
        millis(self.began.elapsed())
    }

    /// Takes note of answers of the cluster that `newest` is of, the newest mark that was seen. They were read at `read_at` or
    /// later; `None` is not before anything that is known. They are as old as the question, as nobody knows how long they were
    /// on their way.
    pub(super) fn note<'a>(
        &self,
        asked: Instant,
        newest: Option<Mark>,
        read_at: Option<Mark>,
        answers: impl IntoIterator<Item = Result<&'a Resolved, &'a NoHub>>,
    ) {
        if self.devices_max == 0 {
            return;
        }
        let now_ms = millis(asked.saturating_duration_since(self.began));
        if let Some(newest) = newest {
            self.set_mark(newest);
        }
        let read = Read {
            revision: read_at.map_or(u64::MAX, |mark| mark.revision),
            newest: newest.map_or(0, |mark| mark.revision),
            now_ms,
        };
        for answer in answers {
            let device_id = answer.map_or_else(|no_hub| &no_hub.device_id, |found| &found.device_id);
            let mut memory = self.part_of(device_id).lock();
            match answer {
                Ok(found) => memory.found(found, read, self.devices_max),
                Err(no_hub) => memory.lost(no_hub, read),
            }
        }
    }

    /// Takes note of the newest revision, and forgets everything where it is of another cluster.
    fn set_mark(&self, mark: Mark) {
        let noted = mark.cluster.as_u64_pair().1 ^ mark.revision ^ u64::from(mark.restore_epoch) << 48;
        if self.noted.swap(noted, Ordering::Relaxed) == noted {
            return;
        }
        let origin = Origin { cluster: mark.cluster, restore_epoch: mark.restore_epoch };
        let Some((first, others)) = self.parts.split_first() else { return };
        let mut first = first.lock();
        if first.origin != origin {
            first.set_origin(origin);
            others.iter().for_each(|part| part.lock().set_origin(origin));
        }
        first.revision = first.revision.max(mark.revision);
    }

    /// What was newest when the file was written: a new process shall not be told what is older.
    pub(super) fn seen(&self) -> Option<Mark> {
        let memory = self.parts.first()?.lock();
        let Origin { cluster, restore_epoch } = memory.origin;
        (memory.revision > 0).then_some(Mark { cluster, restore_epoch, revision: memory.revision })
    }

    /// What the cluster last said of a device, unless that is too old, or was that there is no hub to call.
    pub(super) fn get(&self, device_id: &str) -> Option<Resolved> {
        let now_ms = self.now_ms();
        let memory = self.part_of(device_id).lock();
        let entry = memory.entry(device_id)?;
        let age = Duration::from_millis(u64::try_from(now_ms.saturating_sub(entry.read_ms)).unwrap_or(0));
        let place = entry.place.as_ref().filter(|_| age <= self.age_max)?;
        Some(Resolved {
            device_id: device_id.to_owned(),
            hub: place.hub.clone(),
            stamp: place.stamp.clone(),
            hub_state: place.state,
            epoch: entry.epoch,
            revision: entry.revision,
            moving: None,
            source: Source::LastKnown,
            age,
        })
    }

    /// How long ago the cluster last said something of a device, and on which hub it was then.
    pub(super) fn last_said(&self, device_id: &str) -> Option<(Duration, Option<String>)> {
        let now_ms = self.now_ms();
        let memory = self.part_of(device_id).lock();
        let entry = memory.entry(device_id)?;
        let age = u64::try_from(now_ms.saturating_sub(entry.read_ms)).unwrap_or(0);
        Some((Duration::from_millis(age), entry.place.as_ref().map(|place| place.hub.clone())))
    }

    /// A hub has said that this is wrong: it is not told again.
    pub(super) fn disprove(&self, wrong: &Resolved) {
        let mut memory = self.part_of(&wrong.device_id).lock();
        if let Some(entry) = memory.entry_mut(&wrong.device_id)
            && entry.epoch == wrong.epoch
            && entry.place.as_ref().is_some_and(|place| place.hub == wrong.hub)
        {
            // The cluster may say it again, once it says anything.
            (entry.place, entry.epoch) = (None, entry.epoch.saturating_sub(1));
            memory.has_changes = true;
        }
    }

    /// Whether the file is to be written: at once where it is wrong, else only where that is wanted.
    pub(super) fn is_due(&self, with_news: bool) -> bool {
        let is_due = |memory: &Memory| memory.has_changes || with_news && memory.has_news;
        self.file.is_some() && self.parts.iter().any(|part| is_due(&part.lock()))
    }

    /// Writes the file, where there is one and it is not up to date. Blocks.
    pub(super) fn save(&self) -> std::io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let _one_at_a_time = file.writing();
        if !self.is_due(true) {
            return Ok(());
        }
        let mut draft = file.draft();
        for part in &self.parts {
            let mut memory = part.lock();
            (memory.has_news, memory.has_changes) = (false, false);
            draft.add(&memory, self.now_ms());
        }
        file.write(draft).inspect_err(|_| self.parts.iter().for_each(|part| part.lock().has_news = true))
    }
}

impl Memory {
    fn entry(&self, device_id: &str) -> Option<&Entry> {
        self.newer.get(device_id).or_else(|| self.older.get(device_id))
    }

    fn entry_mut(&mut self, device_id: &str) -> Option<&mut Entry> {
        match self.newer.get_mut(device_id) {
            Some(entry) => Some(entry),
            None => self.older.get_mut(device_id),
        }
    }

    /// Forgets what another cluster said, or this one before it was restored.
    fn set_origin(&mut self, origin: Origin) {
        if self.origin != origin {
            let has_changes = !self.newer.is_empty() || !self.older.is_empty();
            *self = Self { origin, has_changes, ..Self::default() };
        }
    }

    fn found(&mut self, found: &Resolved, read: Read, devices_max: usize) {
        let read_ms = read.now_ms.saturating_sub(millis(found.age));
        if let Some(known) = self.newer.get_mut(found.device_id.as_str()) {
            let is_same = known.epoch == found.epoch;
            if is_same && known.place.as_ref().is_some_and(|place| place.is_that_of(found)) {
                known.read_ms = known.read_ms.max(read_ms);
                self.has_news = true;
                return;
            }
        }
        let known = self.entry(&found.device_id);
        // Epochs of a device never fall, so that a lower one is an answer that was long on its way. One of a device that has
        // no hub to call by now is known by what it was read at: it may have its hub again under the same epoch.
        let is_older = |known: &Entry| {
            found.epoch < known.epoch || known.place.is_none() && read.revision < known.revision
        };
        if known.is_some_and(is_older) {
            return;
        }
        self.has_changes |= known.is_some_and(|known| known.epoch != found.epoch);
        self.has_news = true;
        let place = Some(self.place_of(found));
        let entry = Entry { place, epoch: found.epoch, revision: found.revision, read_ms };
        self.put(found.device_id.as_str().into(), entry, devices_max);
    }

    fn lost(&mut self, no_hub: &NoHub, read: Read) {
        if let Some(known) = self.entry_mut(&no_hub.device_id)
            // A device that is not there has no epoch. It may have come, or come back, since that was read.
            && (if no_hub.epoch == 0 { read.revision >= known.revision } else { no_hub.epoch >= known.epoch })
            && (known.place.is_some() || known.epoch < no_hub.epoch)
        {
            known.place = None;
            known.epoch = known.epoch.max(no_hub.epoch);
            known.revision = known.revision.max(read.newest);
            known.read_ms = read.now_ms;
            self.has_changes = true;
        }
    }

    fn put(&mut self, device_id: Box<str>, entry: Entry, devices_max: usize) {
        if self.newer.len() >= devices_max.div_ceil(2) && !self.newer.contains_key(&device_id) {
            self.older = std::mem::take(&mut self.newer);
            self.places.retain(|_, place| Arc::strong_count(place) > 1);
        }
        self.newer.insert(device_id, entry);
    }

    fn place_of(&mut self, found: &Resolved) -> Arc<Place> {
        if let Some(place) = self.places.get(found.hub.as_str())
            && place.is_that_of(found)
        {
            return Arc::clone(place);
        }
        let (hub, stamp) = (found.hub.clone(), found.stamp.clone());
        let place = Arc::new(Place { hub, stamp, state: found.hub_state });
        self.places.insert(found.hub.as_str().into(), Arc::clone(&place));
        place
    }
}

impl Place {
    fn is_that_of(&self, found: &Resolved) -> bool {
        self.hub == found.hub && self.stamp == found.stamp && self.state == found.hub_state
    }
}

fn millis(of: Duration) -> i64 {
    i64::try_from(of.as_millis()).unwrap_or(i64::MAX)
}
