//! Copy-on-write counters, indexed by the internal number of a hub, stamp, scope or label set.

use std::sync::Arc;

/// Counters per chunk. An update copies at most one chunk of 2 KiB.
const CHUNK_LEN: usize = 256;
/// Hub numbers take three bytes in a row, and the other kinds are fewer. A higher number is bogus and would
/// allocate memory for all numbers below it.
const NUMBERS_MAX: usize = 1 << 24;

/// Clones share their chunks, so publishing a new version is cheap.
#[derive(Debug, Clone, Default)]
pub(crate) struct CounterArray {
    chunks: Vec<Arc<[u64; CHUNK_LEN]>>,
}

impl CounterArray {
    pub(crate) fn get(&self, no: usize) -> u64 {
        self.chunks.get(no / CHUNK_LEN).and_then(|chunk| chunk.get(no % CHUNK_LEN)).copied().unwrap_or(0)
    }

    /// Adds `delta`. Returns `false` if `no` is too high or the count would wrap, which means that it was
    /// already wrong.
    #[must_use]
    pub(crate) fn add(&mut self, no: usize, delta: i64) -> bool {
        if no >= NUMBERS_MAX {
            return false;
        }
        if self.chunks.len() <= no / CHUNK_LEN {
            // The new chunks share one zeroed allocation.
            self.chunks.resize(no / CHUNK_LEN + 1, Arc::new([0; CHUNK_LEN]));
        }
        let count = self
            .chunks
            .get_mut(no / CHUNK_LEN)
            .and_then(|chunk| Arc::make_mut(chunk).get_mut(no % CHUNK_LEN));
        match count {
            Some(count) => match count.checked_add_signed(delta) {
                Some(sum) => {
                    *count = sum;
                    true
                }
                None => false,
            },
            None => false,
        }
    }

    /// The non-zero counts, ordered by number.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, u64)> {
        let counts = self.chunks.iter().flat_map(|chunk| chunk.iter().copied());
        counts.enumerate().filter(|(_, count)| *count > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clone_is_unaffected_by_updates() {
        let mut counts = CounterArray::default();
        assert!(counts.add(300, 5));
        let before = counts.clone();
        assert!(counts.add(300, -2));
        assert_eq!((before.get(300), counts.get(300), counts.get(1)), (5, 3, 0));
        assert_eq!(counts.iter().collect::<Vec<_>>(), [(300, 3)]);
    }

    #[test]
    fn count_never_wraps() {
        let mut counts = CounterArray::default();
        assert!(!counts.add(0, -1));
        assert_eq!(counts.get(0), 0);
    }

    #[test]
    fn out_of_range_number_is_rejected() {
        let mut counts = CounterArray::default();
        assert!(!counts.add(u32::MAX as usize, 1));
        assert!(counts.add(NUMBERS_MAX - 1, 1));
        assert_eq!(counts.iter().collect::<Vec<_>>(), [(NUMBERS_MAX - 1, 1)]);
    }
}
