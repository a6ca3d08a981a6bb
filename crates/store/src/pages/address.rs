//! Linear hashing: maps a hash to a page and chooses the next page to split.

/// Returns the page for `hash`. `page_count` must be between 1 and [`super::PAGES_MAX`].
///
/// With `n` pages and `2^level <= n < 2^(level+1)`, the pages below `n - 2^level` have already split. One
/// more bit of the hash selects between their halves.
pub(crate) fn page_of(hash: u64, page_count: u32) -> u32 {
    let base = floor_power_of_two(page_count);
    let wide = low_bits(hash, base * 2 - 1);
    if wide < page_count { wide } else { low_bits(hash, base - 1) }
}

/// Returns the page to split when the table grows by one. The new page has number `page_count`.
pub(crate) fn split_source(page_count: u32) -> u32 {
    page_count - floor_power_of_two(page_count)
}

/// The top byte of the hash, which locates a row within its page. Page numbers do not use it.
pub(crate) fn fingerprint(hash: u64) -> u8 {
    (hash >> 56) as u8
}

fn floor_power_of_two(page_count: u32) -> u32 {
    1 << (31 - page_count.max(1).leading_zeros())
}

fn low_bits(hash: u64, mask: u32) -> u32 {
    (hash & u64::from(mask)) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn split_moves_rows_only_from_source_page(hash: u64, count in 1_u32..5_000) {
            let before = page_of(hash, count);
            let after = page_of(hash, count + 1);
            prop_assert!(before < count);
            if before == split_source(count) {
                prop_assert!(after == before || after == count);
            } else {
                prop_assert_eq!(before, after);
            }
        }
    }

    #[test]
    fn single_page_takes_every_hash() {
        for hash in [0, 1, u64::MAX, 0x8000_0000_0000_0000] {
            assert_eq!(page_of(hash, 1), 0);
        }
        assert_eq!(split_source(1), 0);
        assert_eq!(split_source(2), 0);
        assert_eq!(split_source(3), 1);
        assert_eq!(split_source(4), 0);
    }
}
