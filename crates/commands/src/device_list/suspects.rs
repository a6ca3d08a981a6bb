//! Finds valid IDs that are probably not devices, such as `Total`, `NULL` or `417.0`.
//!
//! Azure accepts each of these values, and a script may list them on purpose. They are therefore read like any
//! other ID, and cause a warning. Some values are suspect by themselves. Others depend on the rest of the list,
//! so [`Suspects::report`] decides when the list ends.

mod number;
mod outlier;
#[cfg(test)]
mod tests;
mod words;

use berth_core::DeviceId;

use super::header::normalize;
use super::{Device, Options, Purpose, Warnings, redact};
use number::Numbers;
use outlier::{DIGIT, INVALID, LETTER, Outliers, Row, WORD_LETTER, classes};
pub(super) use words::names_devices;

/// Maximum number of values in one warning.
const VALUES_MAX: usize = 100;
/// The same for faults that usually affect every row.
const EXAMPLES_MAX: usize = 10;

/// The reason why an ID is suspect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Summary,
    Missing,
    SpreadsheetError,
    Heading,
    Punctuation,
    Quoted,
    Number,
    ErrorRecord,
    Outlier,
}

impl Kind {
    const ALL: [Self; 9] = [
        Self::Summary,
        Self::Missing,
        Self::SpreadsheetError,
        Self::Heading,
        Self::Punctuation,
        Self::Quoted,
        Self::Number,
        Self::ErrorRecord,
        Self::Outlier,
    ];

    /// Returns the problem and the remedy.
    fn describe(self) -> (&'static str, &'static str) {
        let delete = "delete the line";
        match self {
            Self::Summary => ("looks like a summary row", delete),
            Self::Missing => ("looks like a missing value", delete),
            Self::SpreadsheetError => ("looks like a spreadsheet error or formula", "correct the cell"),
            Self::Heading => ("looks like a header", delete),
            Self::Punctuation => ("looks like a rule or a placeholder", delete),
            Self::Quoted => ("includes quotes", "remove the quotes"),
            Self::Number => ("looks like a reformatted number", "export the column as text"),
            Self::ErrorRecord => ("is in a record that reports an error", delete),
            Self::Outlier => ("is unlike the other IDs, as a title or a total would be", delete),
        }
    }
}

/// The first distinct values of one kind, with their lines.
#[derive(Default)]
struct Values {
    listed: Vec<(u64, String)>,
    unlisted: u64,
}

impl Values {
    fn add(&mut self, line: u64, id: &str, listed_max: usize) {
        if self.listed.len() < listed_max && self.listed.iter().all(|(_, listed)| listed != id) {
            self.listed.push((line, id.to_owned()));
        } else {
            self.unlisted += 1;
        }
    }
}

/// The suspect IDs of one list. Its size does not depend on the length of the list.
#[derive(Default)]
pub(super) struct Suspects {
    /// The normalized names in the list's own header.
    headings: Vec<String>,
    found: [Values; Kind::ALL.len()],
    numbers: Numbers,
    outliers: Outliers,
}

impl Suspects {
    pub(super) fn new(header: &[String]) -> Self {
        Self { headings: header.iter().map(|name| normalize(name)).collect(), ..Self::default() }
    }

    /// Examines one device. An ordinary ID costs one pass over its bytes and no allocation.
    pub(super) fn check(&mut self, line: u64, device: &Device<'_>, options: &Options) {
        let id = &*device.id;
        let classes = classes(id);
        // The caller rejects an invalid ID, and quotes it.
        if classes & INVALID != 0 {
            return;
        }
        let kind = if is_quoted(id) {
            Some(Kind::Quoted)
        } else if classes & WORD_LETTER == 0 && self.numbers.check(line, id) {
            Some(Kind::Number)
        } else if classes & DIGIT != 0 && number::is_scientific(id) {
            (!options.args.allow_scientific_ids).then_some(Kind::Number)
        } else if !device.mapping_origin.is_empty() {
            // Berth exported this device. Only a later tool can have altered its ID.
            return;
        } else if device.has_error {
            Some(Kind::ErrorRecord)
        } else if classes & (DIGIT | LETTER) == 0 {
            Some(Kind::Punctuation)
        } else if is_spreadsheet_error(id) {
            Some(Kind::SpreadsheetError)
        } else if classes & DIGIT == 0 {
            words::kind(id).or_else(|| self.is_heading(id).then_some(Kind::Heading))
        } else {
            None
        };
        match kind {
            Some(kind) => self.add(kind, line, id),
            None => self.outliers.add(Row { line, classes, blank_cells: device.blank_cells }, id),
        }
    }

    fn is_heading(&self, id: &str) -> bool {
        let letters =
            || id.bytes().filter(|byte| !b"_-".contains(byte)).map(|byte| byte.to_ascii_lowercase());
        self.headings.iter().any(|name| letters().eq(name.bytes()))
    }

    fn add(&mut self, kind: Kind, line: u64, id: &str) {
        let is_systematic = matches!(kind, Kind::Quoted | Kind::Number | Kind::ErrorRecord);
        self.found[kind as usize].add(line, id, if is_systematic { EXAMPLES_MAX } else { VALUES_MAX });
    }

    /// Records one warning per kind. `is_complete` is false if reading stopped before the last line.
    pub(super) fn report(mut self, is_complete: bool, options: &Options, warnings: &Warnings) {
        for values in std::mem::take(&mut self.numbers).finish() {
            values.listed.iter().for_each(|(line, id)| self.add(Kind::Number, *line, id));
            self.found[Kind::Number as usize].unlisted += values.unlisted;
        }
        for (line, id) in std::mem::take(&mut self.outliers).finish(is_complete) {
            self.found[Kind::Outlier as usize].listed.push((line, id));
        }
        let undo = match options.purpose {
            Purpose::Import => ", and undo its import with `berth device remove`",
            Purpose::DeviceIds | Purpose::RegistrationIds => "",
        };
        for (kind, Values { mut listed, unlisted }) in Kind::ALL.into_iter().zip(self.found) {
            listed.retain(|(_, id)| DeviceId::parse(id).is_ok());
            listed.sort();
            if listed.is_empty() {
                continue;
            }
            let values: Vec<_> = listed.iter().map(|(line, id)| format!("`{id}` (line {line})")).collect();
            let more = if unlisted > 0 { format!(" and {unlisted} more") } else { String::new() };
            let (problem, remedy) = kind.describe();
            warnings.always(redact(&format!(
                "read an ID that {problem}: {}{more}; if it is not a device, {remedy}{undo}",
                values.join(", ")
            )));
        }
    }
}

/// Matches a spreadsheet's text prefix, SQL strings, and Python's strings, bytes and tuples.
fn is_quoted(id: &str) -> bool {
    matches!(id.as_bytes(), [b'\'', ..] | [b'(', b'\'', ..] | [.., b'\''] | [.., b'\'', b',' | b')'])
}

/// Matches by form, because spreadsheets translate their errors: `#REF!`, `#BEZUG!`, `#NOM?`.
fn is_spreadsheet_error(id: &str) -> bool {
    match id.as_bytes() {
        [b'#', .., b'!' | b'?'] | [b'=', .., b')'] => true,
        [b'E', b'r', b'r', b':', code @ ..] => code.len() == 3 && code.iter().all(u8::is_ascii_digit),
        [b'1', b'.', b'#', ..] | [b'-', b'1', b'.', b'#', ..] => true,
        [b'#', ..] => words::is_error_name(id),
        _ => false,
    }
}
