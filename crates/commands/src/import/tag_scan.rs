//! Checks, before anything is written, that the file has the tags that `--label-tag` names.
//!
//! Tags replace all labels of a device, so a mistyped tag would remove a label from the whole fleet.

use std::io::{self, Cursor, Read};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::labels::{LabelTag, Tags};
use crate::device_list::{DeviceList, Entry, Options, Origin, Warnings, redact};
use crate::failure::Failure;
use crate::text;

/// Maximum size of the part of a pipe that is searched. It stays in memory, because it can hold device keys.
const PIPE_BYTES_MAX: usize = 32 << 20;

type Input = Box<dyn Read + Send>;

/// A pipe, and the bytes that were read from it.
#[derive(Clone)]
struct Recorder(Arc<Mutex<(Input, Vec<u8>)>>);

impl Read for Recorder {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (pipe, recorded) = &mut *self.0.lock();
        let room = buffer.len().min(PIPE_BYTES_MAX - recorded.len());
        let len = if room == 0 { 0 } else { pipe.read(&mut buffer[..room])? };
        recorded.extend_from_slice(&buffer[..len]);
        Ok(len)
    }
}

/// Returns the unread file, and whether each tag occurs in it. Reading stops when all tags were found.
pub(super) fn open(
    path: &Path,
    options: &Options,
    tags: &[LabelTag],
    warnings: &Warnings,
) -> Result<(Input, bool), Failure> {
    let file = text::open(path)?;
    if tags.is_empty() {
        return Ok((file, true));
    }
    let (missing, file, is_partial) = if path != Path::new("-") && path.is_file() {
        (find_missing(file, options, tags), text::open(path)?, false)
    } else {
        let recorder = Recorder(Arc::new(Mutex::new((file, Vec::new()))));
        let missing = find_missing(Box::new(recorder.clone()), options, tags);
        let (pipe, recorded) =
            std::mem::replace(&mut *recorder.0.lock(), (Box::new(io::empty()), Vec::new()));
        let is_partial = recorded.len() == PIPE_BYTES_MAX;
        (missing, Box::new(Cursor::new(recorded).chain(pipe)) as Input, is_partial)
    };
    let within =
        if is_partial { format!(" in the first {} MiB", PIPE_BYTES_MAX >> 20) } else { String::new() };
    for (tag, spelling) in &missing {
        let problem = format!("no record{within} has a value for the tag `{tag}`");
        if let Some(spelling) = spelling {
            return Err(Failure::refused(redact(&format!(
                "{problem}, so nothing was imported; tags are case-sensitive, and the file has `{spelling}`"
            ))));
        }
        warnings.once(&format!("{problem}, so the import removes no labels; check --label-tag"));
    }
    Ok((file, missing.is_empty()))
}

/// Returns the tags that no record has, each with a spelling in the file that differs only in case.
///
/// It ignores errors, which the import itself reports.
fn find_missing<'a>(
    file: Input,
    options: &Options,
    tags: &'a [LabelTag],
) -> Vec<(&'a LabelTag, Option<String>)> {
    let Ok(mut list) = DeviceList::open(file, options.clone(), Warnings::default()) else {
        return Vec::new();
    };
    let mut missing: Vec<_> = tags.iter().map(|tag| (tag, None)).collect();
    let mut has_devices = false;
    while !missing.is_empty() && matches!(list.advance(), Ok(Some(_))) {
        let Ok(Entry::Device(device)) = list.entry() else { continue };
        if !has_devices && matches!(device.origin, Origin::Table | Origin::IdList) {
            break;
        }
        has_devices = true;
        let Some(Ok(found)) = device.tags.map(Tags::parse) else { continue };
        missing.retain_mut(|(tag, spelling)| {
            if spelling.is_none() {
                *spelling = found.other_spelling(tag);
            }
            !found.has_value(tag)
        });
    }
    if has_devices { missing } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;
    use crate::device_list::{ListArgs, Purpose};

    #[test]
    fn pipe_is_replayed_after_the_search() {
        let text = "{\"id\":\"a\",\"tags\":{}}\n{\"id\":\"b\",\"tags\":{\"ring\":1}}\n";
        for (tag, is_found) in [("ring", true), ("site", false)] {
            let (reader, mut writer) = io::pipe().unwrap();
            writer.write_all(text.as_bytes()).unwrap();
            drop(writer);
            let path = format!("/dev/fd/{}", reader.as_raw_fd());
            let options = Options { purpose: Purpose::Import, format: None, args: ListArgs::default() };
            let tags = [LabelTag::parse(tag).unwrap()];
            let (file, has_all) = open(path.as_ref(), &options, &tags, &Warnings::default()).unwrap();
            assert_eq!((io::read_to_string(file).unwrap().as_str(), has_all), (text, is_found));
        }
    }
}
