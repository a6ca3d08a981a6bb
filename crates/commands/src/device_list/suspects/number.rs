//! Recognizes numeric IDs that a tool has formatted as numbers.
//!
//! `417.0` is either a float or a version, and `356938000000000` is either rounded or a round number. A tool
//! formats a whole column, so such a value is ordinary if the list has a similar one that no tool would write.

use super::{EXAMPLES_MAX, Values};

/// Digits from which a number is too large for the first part of a version or an address.
const LONG_DIGITS: usize = 7;
/// Digits from which a spreadsheet shows a number in scientific notation, with six significant digits.
const ROUNDED_DIGITS: usize = 12;
/// Significant digits that a spreadsheet stores.
const PRECISION: usize = 15;

#[derive(Clone, Copy)]
enum Family {
    /// Has separators, and starts like a version.
    Short,
    /// Has separators, and starts with many digits.
    Long,
    /// Has many digits and no separator.
    Integer,
}

/// The formatted numbers of each [`Family`]. An entry is `None` once the list has shown an ordinary member.
pub(super) struct Numbers([Option<Values>; 3]);

impl Default for Numbers {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Some(Values::default())))
    }
}

impl Numbers {
    /// Returns true if `id` is formatted beyond doubt. Keeps a doubtful ID for [`Numbers::finish`].
    pub(super) fn check(&mut self, line: u64, id: &str) -> bool {
        if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_digit() || b".,'$".contains(&byte)) {
            return false;
        }
        let (family, is_formatted) = match id.bytes().position(|byte| !byte.is_ascii_digit()) {
            None if id.len() < ROUNDED_DIGITS => return false,
            None => (Family::Integer, is_rounded(id)),
            Some(0) => return id.strip_prefix('$').is_some_and(is_formatted),
            Some(LONG_DIGITS..) => (Family::Long, is_formatted(id)),
            // No version or address has this many groups of three digits.
            Some(_) if id.len() >= "10.000.000.000.000".len() && is_formatted(id) => return true,
            Some(_) => (Family::Short, is_formatted(id)),
        };
        match &mut self.0[family as usize] {
            Some(values) if is_formatted => values.add(line, id, EXAMPLES_MAX),
            values => *values = None,
        }
        false
    }

    pub(super) fn finish(self) -> impl Iterator<Item = Values> {
        self.0.into_iter().flatten()
    }
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns true if zeros stand where a spreadsheet drops digits.
fn is_rounded(digits: &str) -> bool {
    let significant = digits.trim_end_matches('0').len();
    let is_cut = significant <= PRECISION && digits.len() >= PRECISION + 2;
    !digits.starts_with('0') && (significant <= 6 || is_cut)
}

/// Returns true for a whole number with a zero fraction, thousands separators or both.
fn is_formatted(id: &str) -> bool {
    let has_zero_fraction = id.rsplit_once(['.', ',']).is_some_and(|(whole, fraction)| {
        let is_zero = !fraction.is_empty() && fraction.bytes().all(|byte| byte == b'0');
        let point = char::from(id.as_bytes()[whole.len()]);
        is_zero && (is_digits(whole) || (!whole.contains(point) && is_grouped(whole)))
    });
    !id.starts_with('0') && (has_zero_fraction || is_grouped(id))
}

fn is_grouped(id: &str) -> bool {
    let Some(at @ 1..=3) = id.find(['.', ',', '\'']) else { return false };
    let separator = char::from(id.as_bytes()[at]);
    let groups = || id.split(separator);
    let is_ip_address = || groups().count() == 4 && groups().all(|group| group.parse::<u8>().is_ok());
    // `1.100` and `1.100.200` are more likely versions.
    let is_version = separator == '.' && id.len() < "1.000.000.000".len();
    groups().all(is_digits)
        && groups().skip(1).all(|group| group.len() == 3)
        && !is_version
        && !is_ip_address()
}

/// Matches `3.5E14`, `3.5e+014` and `3e+14`, but not the hexadecimal `3e14`.
pub(super) fn is_scientific(id: &str) -> bool {
    let [b'1'..=b'9', b'.' | b',' | b'E' | b'e', ..] = id.as_bytes() else { return false };
    let Some((fraction, exponent)) = id[1..].split_once(['E', 'e']) else { return false };
    let digits = exponent.strip_prefix('+').unwrap_or(exponent);
    let has_form = if fraction.is_empty() { digits != exponent } else { is_digits(&fraction[1..]) };
    has_form && is_digits(digits) && (2..=3).contains(&digits.len())
}
