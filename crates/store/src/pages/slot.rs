//! Version chains of pages.
//!
//! Each page has an atomic slot that holds its newest version. A version links to its predecessor for as long
//! as a live root may need it. A reader follows the chain to the newest version that is not newer than its
//! root.

use arc_swap::{ArcSwapAny, Guard};
use parking_lot::Mutex;
use std::mem::ManuallyDrop;
use std::sync::Arc;
use triomphe::ThinArc;

/// Slots per chunk of a [`SlotArray`]. Growing a table copies only the list of chunks.
pub(crate) const CHUNK_SLOTS: usize = 1_024;

/// Room for further rows in a draft that has been resized.
const SPARE_BYTES: usize = 512;
/// Pages whose cache misses overlap.
pub(crate) const GROUP_PAGES: usize = 32;

/// One immutable version of a page: a single allocation, one pointer wide.
pub(crate) type PageVersion = ThinArc<VersionHeader, u8>;

pub(crate) struct VersionHeader {
    /// The version of the root that wrote this page.
    pub(crate) version: u64,
    /// The replaced version, while a live root may need it. A mutex is sufficient: only readers of old roots
    /// lock it, and the writer clears it once per written page.
    previous: Mutex<Option<PageVersion>>,
}

pub(crate) fn new_version(version: u64, previous: Option<PageVersion>, bytes: &[u8]) -> PageVersion {
    ThinArc::from_header_and_slice(VersionHeader { version, previous: Mutex::new(previous) }, bytes)
}

pub(crate) fn version_of(page: &PageVersion) -> u64 {
    page.header.header.version
}

/// An unpublished version of a page.
pub(crate) struct PageDraft {
    /// The allocation that will be published, unless the page is resized again.
    page: PageVersion,
    /// The bytes after such a change. Further changes then need no copy.
    resized: Option<Vec<u8>>,
}

impl PageDraft {
    pub(crate) fn new(version: u64, previous: Option<PageVersion>, bytes: &[u8]) -> Self {
        Self { page: new_version(version, previous, bytes), resized: None }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        self.resized.as_deref().unwrap_or(&self.page.slice)
    }

    /// Returns the bytes for a change that can alter their length.
    pub(crate) fn resizable(&mut self) -> &mut Vec<u8> {
        self.resized.get_or_insert_with(|| {
            let mut bytes = Vec::with_capacity(self.page.slice.len() + SPARE_BYTES);
            bytes.extend_from_slice(&self.page.slice);
            bytes
        })
    }

    pub(crate) fn overwrite(&mut self, offset: usize, value: &[u8]) {
        let write = |bytes: &mut [u8]| {
            bytes.get_mut(offset..offset + value.len()).map(|target| target.copy_from_slice(value))
        };
        match &mut self.resized {
            Some(bytes) => write(bytes),
            // The draft is unpublished, so this is the only reference.
            None => self.page.with_arc_mut(|page| write(triomphe::Arc::get_mut(page)?.slice_mut())),
        };
    }

    /// Returns the version to publish. Do not change the draft after cloning it.
    pub(crate) fn finish(&mut self) -> &PageVersion {
        if let Some(bytes) = self.resized.take() {
            let previous = self.page.header.header.previous.lock().take();
            self.page = new_version(version_of(&self.page), previous, &bytes);
        }
        &self.page
    }
}

/// A page version held by a reader. The common case updates no shared reference count.
pub(crate) enum PageGuard {
    /// The newest version, read from its slot.
    Newest(Guard<Option<PageVersion>>),
    /// An older one, for an older root.
    Older(PageVersion),
}

impl PageGuard {
    /// Converts this into a counted reference.
    pub(crate) fn detach(self) -> Self {
        match self {
            Self::Newest(guard) => Self::Newest(Guard::from_inner(Guard::into_inner(guard))),
            older => older,
        }
    }

    /// Empty if the slot was never written.
    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Self::Newest(guard) => guard.as_ref().map_or(&[], |page| &page.slice),
            Self::Older(page) => &page.slice,
        }
    }

    /// 0 if the slot was never written.
    pub(crate) fn version(&self) -> u64 {
        match self {
            Self::Newest(guard) => guard.as_ref().map_or(0, version_of),
            Self::Older(page) => version_of(page),
        }
    }
}

/// The newest version of one page.
pub(crate) struct Slot(ManuallyDrop<ArcSwapAny<Option<PageVersion>>>);

impl Drop for Slot {
    /// `ArcSwap`'s own drop visits every thread of the process, even for an empty slot. Most slots of a small table are empty.
    fn drop(&mut self) {
        if self.0.load().is_some() {
            self.0.store(None);
        }
    }
}

impl Slot {
    fn empty() -> Self {
        Self(ManuallyDrop::new(ArcSwapAny::new(None)))
    }

    /// The newest page version that is visible to a root of `version`.
    pub(crate) fn at(&self, version: u64) -> Option<PageGuard> {
        let newest = self.0.load();
        let page = newest.as_ref()?;
        if version_of(page) <= version {
            return Some(PageGuard::Newest(newest));
        }
        let mut older = page.header.header.previous.lock().clone()?;
        while version_of(&older) > version {
            let next = older.header.header.previous.lock().clone()?;
            older = next;
        }
        Some(PageGuard::Older(older))
    }

    /// The newest version, regardless of visibility. Only for the writer.
    pub(crate) fn newest(&self) -> Option<PageVersion> {
        self.0.load_full()
    }

    /// Replaces the newest version with a copy, unless the writer replaces it first. Returns the copy's address.
    pub(crate) fn relocate(&self) -> Option<usize> {
        let current = self.newest();
        // The writer would unlink an older version only from the original.
        let page = current.as_ref().filter(|page| page.header.header.previous.lock().is_none())?;
        let copy = new_version(version_of(page), None, &page.slice);
        let address = copy.as_ptr().addr();
        self.0.compare_and_swap(&current, Some(copy));
        Some(address)
    }

    pub(crate) fn put(&self, page: PageVersion) {
        self.0.store(Some(page));
    }
}

/// Unlinks the page version that the root of version `released` could see, unless a live root also sees it.
///
/// `live` lists the versions of the live roots in ascending order. If any of them needs the page version,
/// this returns the index of the newest such root. Call it again when that root is released. Only the writer
/// may call this.
pub(crate) fn release(newest: PageVersion, released: u64, live: &[u64]) -> Option<usize> {
    let mut newer = newest;
    loop {
        let older = newer.header.header.previous.lock().clone()?;
        if version_of(&older) > released {
            newer = older;
            continue;
        }
        let below_newer = live.partition_point(|&root| root < version_of(&newer));
        let needed_by = below_newer.checked_sub(1).filter(|&index| live[index] >= version_of(&older));
        if needed_by.is_none() && version_of(&newer) > released {
            // Clone the link instead of taking it, because a reader may be traversing `older`.
            let next = older.header.header.previous.lock().clone();
            let dropped = std::mem::replace(&mut *newer.header.header.previous.lock(), next);
            drop(dropped);
        }
        return needed_by;
    }
}

/// The number of older versions in the chain.
#[cfg(test)]
pub(crate) fn older_version_count(newest: &PageVersion) -> usize {
    std::iter::successors(newest.header.header.previous.lock().clone(), |page| {
        page.header.header.previous.lock().clone()
    })
    .count()
}

/// The slots of one table. The array only grows, and all roots share the slots.
#[derive(Clone)]
pub(crate) struct SlotArray {
    chunks: Arc<Vec<Arc<[Slot]>>>,
}

impl SlotArray {
    pub(crate) fn empty() -> Self {
        Self { chunks: Arc::default() }
    }

    pub(crate) fn slot(&self, page: u32) -> Option<&Slot> {
        let page = page as usize;
        self.chunks.get(page / CHUNK_SLOTS)?.get(page % CHUNK_SLOTS)
    }

    /// Starts to load the cache lines that usually hold the header, fingerprints and lengths of each page of a group.
    pub(crate) fn prefetch(&self, pages: impl Iterator<Item = u32> + Clone) {
        let slots = pages.filter_map(|page| self.slot(page));
        slots.clone().for_each(|slot| prefetch(slot));
        // An atomic load would wait for the address translation of each earlier prefetch.
        let mut starts = slots.filter_map(|slot| Some(slot.0.load().as_ref()?.as_ptr()));
        for start in std::array::from_fn::<_, GROUP_PAGES, _>(|_| starts.next()).into_iter().flatten() {
            [0, 64, 128].into_iter().for_each(|offset| prefetch(start.wrapping_byte_add(offset)));
        }
    }

    pub(crate) fn grow(&mut self, pages: u32) {
        let chunks = (pages as usize).div_ceil(CHUNK_SLOTS);
        if chunks > self.chunks.len() {
            let mut grown = Vec::with_capacity(chunks);
            grown.extend(self.chunks.iter().cloned());
            grown.resize_with(chunks, || std::iter::repeat_with(Slot::empty).take(CHUNK_SLOTS).collect());
            self.chunks = Arc::new(grown);
        }
    }
}

/// Starts to load a cache line, and does not wait for it.
pub(crate) fn prefetch<T>(address: *const T) {
    branches::prefetch_read_data::<T, 0>(address);
}
