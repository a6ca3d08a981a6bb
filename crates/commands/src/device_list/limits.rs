//! Limits of one record. They bound the time and memory that any file can take per record.

use memchr::memchr2_iter;

/// Maximum size of a line, a table row, or a JSON field that is parsed. A full twin takes about 100 KiB.
pub(crate) const LINE_BYTES_MAX: usize = 1 << 20;
/// Maximum size of a record or a skipped section of a JSON document. A hub state export includes modules.
pub(super) const VALUE_BYTES_MAX: usize = 32 << 20;
/// Maximum number of columns in a table or fields in a JSON record. A spreadsheet has this many columns.
pub(super) const FIELDS_MAX: usize = 16_384;
/// Maximum depth of a JSON record. Azure allows ten levels in a twin's tags and properties.
const DEPTH_MAX: usize = 128;

/// Refuses JSON that is nested too deeply.
pub(super) fn check_depth(json: &str) -> Result<(), String> {
    // Most records have too few brackets to need the slower scan.
    if memchr2_iter(b'{', b'[', json.as_bytes()).nth(DEPTH_MAX).is_none() {
        return Ok(());
    }
    let (mut depth, mut in_string, mut bytes) = (0_usize, false, json.bytes());
    while let Some(byte) = bytes.next() {
        match (byte, in_string) {
            (b'"', _) => in_string = !in_string,
            (b'\\', true) => drop(bytes.next()),
            (b'{' | b'[', false) if depth == DEPTH_MAX => {
                return Err(format!(
                    "the record is nested more than {DEPTH_MAX} levels deep; remove unused fields"
                ));
            }
            (b'{' | b'[', false) => depth += 1,
            (b'}' | b']', false) => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    Ok(())
}
