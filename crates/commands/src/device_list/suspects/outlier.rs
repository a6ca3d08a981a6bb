//! Finds IDs that are unlike all others. This catches titles and totals that the word lists lack.
//!
//! An ID is reduced to the set of character classes that it uses. Only a few rows are candidates: the first, the
//! last, words in sparse table rows, and `0`, which a spreadsheet shows for an empty cell.

use berth_core::DeviceId;

pub(super) const DIGIT: u32 = 1;
pub(super) const LETTER: u32 = LOWER | UPPER;
/// A letter that is not a hexadecimal digit.
pub(super) const WORD_LETTER: u32 = 1 << 3;
/// The text is not a device ID.
pub(super) const INVALID: u32 = 1 << 4;
const LOWER: u32 = 1 << 1;
const UPPER: u32 = 1 << 2;
/// One class for each byte of [`SYMBOL_BYTES`].
const SYMBOLS: u32 = !0 << 5;
const SYMBOL_BYTES: &[u8] = b"-.+%_#*?!(),=@$':;";
const ID_BYTES_MAX: usize = 128;

/// Maximum number of candidates between the first and last row. A list with more has no outliers there.
const CANDIDATES_MAX: usize = 100;
/// Number of other rows from which a difference in style is significant.
const STYLE_ROWS_MIN: u64 = 5;
/// Number of other rows from which a lone word is significant, even among several styles.
const MIXED_ROWS_MIN: u64 = 20;

const CLASSES: [u32; 256] = {
    let mut table = [INVALID; 256];
    let mut at = 0;
    while at < table.len() {
        table[at] = match at as u8 {
            b'0'..=b'9' => DIGIT,
            b'a'..=b'f' => LOWER,
            b'A'..=b'F' => UPPER,
            b'g'..=b'z' => LOWER | WORD_LETTER,
            b'G'..=b'Z' => UPPER | WORD_LETTER,
            _ => INVALID,
        };
        at += 1;
    }
    at = 0;
    while at < SYMBOL_BYTES.len() {
        table[SYMBOL_BYTES[at] as usize] = 1 << (SYMBOLS.trailing_zeros() as usize + at);
        at += 1;
    }
    table
};

/// Returns the classes of all bytes in `id`.
pub(super) fn classes(id: &str) -> u32 {
    if id.is_empty() || id.len() > ID_BYTES_MAX {
        return INVALID;
    }
    let classes = id.bytes().fold(0, |classes, byte| classes | CLASSES[usize::from(byte)]);
    debug_assert_eq!(classes & INVALID == 0, DeviceId::parse(id).is_ok());
    classes
}

#[derive(Clone, Copy, Default)]
pub(super) struct Row {
    pub(super) line: u64,
    pub(super) classes: u32,
    /// See [`Device::blank_cells`](crate::device_list::Device::blank_cells).
    pub(super) blank_cells: u64,
}

impl Row {
    /// Returns true if the ID has no digit and is not hexadecimal.
    fn is_words(self) -> bool {
        self.classes & (DIGIT | WORD_LETTER) == WORD_LETTER
    }
}

/// The common features of a set of rows.
#[derive(Clone, Copy)]
struct Style {
    rows: u64,
    /// The classes that every row has.
    all: u32,
    /// The classes that any row has.
    any: u32,
    has_words: bool,
    len_min: usize,
    blank_cells: u64,
}

impl Default for Style {
    fn default() -> Self {
        Self { rows: 0, all: !0, any: 0, has_words: false, len_min: usize::MAX, blank_cells: 0 }
    }
}

impl Style {
    fn add(&mut self, row: Row, id: &str) {
        self.rows += 1;
        self.all &= row.classes;
        self.any |= row.classes;
        self.has_words |= row.is_words();
        self.len_min = self.len_min.min(id.len());
        self.blank_cells |= row.blank_cells;
    }

    /// Returns true for a word whose row lacks a value that all others have, as in `Osszeg,,7`.
    fn is_subtotal(&self, row: Row) -> bool {
        row.is_words() && !self.has_words && self.rows > 0 && row.blank_cells & !self.blank_cells != 0
    }

    /// Returns true if `id` does not fit this style.
    fn excludes(&self, row: Row, id: &str) -> bool {
        let differs = |mask: u32| ((row.classes & !self.any) | (self.all & !row.classes)) & mask != 0;
        let is_uniform = (self.all ^ self.any) & (SYMBOLS | WORD_LETTER) == 0;
        if self.rows < 2 {
            return false;
        }
        if row.is_words() || is_labelled_number(id) {
            let is_comparable = !self.has_words && (is_uniform || self.rows >= MIXED_ROWS_MIN);
            return is_comparable && (differs(SYMBOLS | LETTER) || is_one_word(id));
        }
        if row.classes == DIGIT {
            let has_no_numbers = self.all & (SYMBOLS | WORD_LETTER) != 0;
            let is_count = id.parse().is_ok_and(|count: u64| count.abs_diff(self.rows) <= 1);
            if (has_no_numbers && is_count) || (is_uniform && id.len() * 3 <= self.len_min) {
                return true;
            }
        }
        is_uniform && self.rows >= STYLE_ROWS_MIN && differs(SYMBOLS | WORD_LETTER)
    }
}

/// Matches `rows=2` and `Anzahl:2`.
fn is_labelled_number(id: &str) -> bool {
    id.split_once([':', '='])
        .is_some_and(|(label, number)| label.len() > 2 && is_one_word(label) && number.parse::<u64>().is_ok())
}

/// Matches `word`, `Word` and `WORD`, but not random letters of both cases.
fn is_one_word(id: &str) -> bool {
    id.bytes().all(|byte| byte.is_ascii_alphabetic())
        && classes(id.get(1..).unwrap_or_default()) & LETTER != LETTER
}

/// The candidates of a list, and the style of its other rows.
#[derive(Default)]
pub(super) struct Outliers {
    first: Option<(Row, String)>,
    /// The latest row after the first.
    last: Option<(Row, String)>,
    between: Vec<(Row, String)>,
    others: Style,
}

impl Outliers {
    pub(super) fn add(&mut self, row: Row, id: &str) {
        let Some((_, first_id)) = &self.first else {
            self.first = Some((row, id.to_owned()));
            return;
        };
        let Some((previous, previous_id)) = &mut self.last else {
            self.last = Some((row, id.to_owned()));
            return;
        };
        let is_candidate = match previous.is_words() {
            // A repeat of the first line is the header of an appended list.
            true => previous.blank_cells != 0 || previous_id == first_id,
            false => previous_id == "0",
        };
        if is_candidate && self.between.len() < CANDIDATES_MAX {
            self.between.push((*previous, previous_id.clone()));
        } else {
            self.others.add(*previous, previous_id);
        }
        *previous = row;
        id.clone_into(previous_id);
    }

    /// Returns the lines and IDs of the outliers.
    pub(super) fn finish(self, is_complete: bool) -> Vec<(u64, String)> {
        let Self { first, last, between, mut others } = self;
        let first_id = first.as_ref().map(|(_, id)| id.clone());
        // A word is ordinary after all if other rows have the same blank cells.
        let base = others;
        let is_candidate = |(row, id): &(Row, String)| {
            id == "0" || Some(id) == first_id.as_ref() || row.blank_cells & !base.blank_cells != 0
        };
        let (between, ordinary): (Vec<_>, Vec<_>) = between.into_iter().partition(is_candidate);
        ordinary.iter().for_each(|(row, id)| others.add(*row, id));
        // In a short list, each end counts toward the style for the other. In a longer one, both can be outliers.
        let style_with = |ends: &[&Option<(Row, String)>]| {
            let mut style = others;
            if others.rows < STYLE_ROWS_MIN {
                ends.iter().copied().flatten().for_each(|(row, id)| style.add(*row, id));
            }
            style
        };
        let is_outlier = |(row, id): &(Row, String), style: Style, may_differ: bool| {
            style.is_subtotal(*row) || (may_differ && style.excludes(*row, id))
        };
        let title = first.as_ref().filter(|end| is_outlier(end, style_with(&[&last]), true));
        let footer = last.as_ref().filter(|end| is_outlier(end, style_with(&[&first]), is_complete));
        let style = style_with(&[
            if title.is_none() { &first } else { &None },
            if footer.is_none() { &last } else { &None },
        ]);
        let between = between.iter().filter(|candidate @ (_, id)| {
            title.is_some_and(|(_, title)| title == id) || is_outlier(candidate, style, id == "0")
        });
        let outliers = title.into_iter().chain(between).chain(footer);
        outliers.map(|(row, id)| (row.line, id.clone())).collect()
    }
}
