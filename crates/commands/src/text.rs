//! Text input: opens files, decodes them and normalizes line ends.

use std::fs::File;
use std::io::{self, Cursor, Read};
use std::path::Path;

use berth_io::text::ZERO_BYTES;
use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};
use encoding_rs_io::DecodeReaderBytesBuilder;
use memchr::{memchr, memchr_iter};

use crate::failure::Failure;

/// Maximum size of a file that is read into memory.
const FILE_BYTES_MAX: usize = 16 << 20;
/// Number of leading bytes that are searched for a signature, and for zeros.
const HEAD_BYTES: u64 = 100;
/// Size of one read.
const READ_BYTES: usize = 1 << 18;

/// Signatures of files that cannot be read as text, with the next step for each.
const UNSUPPORTED: [(&[u8], &str); 5] = [
    (b"PK\x03\x04", "it is an Excel workbook or a ZIP archive; save it as CSV or unpack it"),
    (b"\xd0\xcf\x11\xe0", "it is an Excel workbook; save it as CSV"),
    (b"\x1f\x8b", "it is compressed with gzip; unpack it"),
    (b"\xff\xfe\0\0", "it is encoded in UTF-32; save it as UTF-8"),
    (b"\0\0\xfe\xff", "it is encoded in UTF-32; save it as UTF-8"),
];

/// Opens a file. `-` is stdin.
pub(crate) fn open(path: &Path) -> Result<Box<dyn Read + Send>, Failure> {
    if path == Path::new("-") {
        return Ok(Box::new(io::stdin()));
    }
    let file = File::open(path).map_err(|e| Failure::file("read", path, &e))?;
    if file.metadata().is_ok_and(|metadata| metadata.is_dir()) {
        return Err(Failure::refused(format!("cannot read `{}`: it is a folder", path.display())));
    }
    Ok(Box::new(file))
}

/// Returns true if the file has one of these extensions, in any letter case.
pub(crate) fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().is_some_and(|found| extensions.iter().any(|known| found.eq_ignore_ascii_case(known)))
}

/// Reads a whole file in UTF-8, or in UTF-16 with a byte order mark.
pub fn read_file(path: &Path) -> Result<String, Failure> {
    read_all(open(path)?, FILE_BYTES_MAX).map_err(|e| Failure::file("read", path, &e))
}

/// Reads a file that holds a key or a token. `-` is stdin.
pub fn read_secret(path: &Path) -> Result<berth_azure::Secret, Failure> {
    let text = berth_io::text::read(&mut open(path)?, berth_azure::SECRET_BYTES_MAX);
    text.map_err(|e| Failure::file("read", path, &e))
}

/// Reads a whole file of at most `bytes_max` bytes, which is a multiple of 1 MiB.
pub(crate) fn read_all(file: Box<dyn Read + Send>, bytes_max: usize) -> io::Result<String> {
    let mut input = Input::new(file, None)?;
    // Unused capacity costs no memory, but growing would hold two copies.
    let mut bytes = Vec::with_capacity(bytes_max);
    while input.fill_to(1)? {
        if bytes.len() + input.buffered().len() > bytes_max {
            return Err(io::Error::other(format!("it is larger than the limit of {} MiB", bytes_max >> 20)));
        }
        bytes.extend_from_slice(input.buffered());
        input.consume(input.buffered().len());
    }
    String::from_utf8(bytes).map_err(|error| {
        let line = count_lines(&error.as_bytes()[..error.utf8_error().valid_up_to()]) + 1;
        io::Error::other(format!("line {line} is not UTF-8; save the file as UTF-8"))
    })
}

/// Counts line feeds.
pub(crate) fn count_lines(bytes: &[u8]) -> u64 {
    memchr_iter(b'\n', bytes).count() as u64
}

/// A buffered stream with lookahead. It has no byte order mark, and every line end is LF.
///
/// UTF-16 and explicit encodings are converted to UTF-8. Other input is not validated.
pub(crate) struct Input {
    source: Box<dyn Read + Send>,
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    /// The previous read ended in CR, so a leading LF belongs to the same line end.
    after_cr: bool,
    at_eof: bool,
    line: u64,
}

impl Input {
    /// A byte order mark overrides `encoding`, which is `None` if the command has no `--encoding`.
    pub(crate) fn new(
        mut file: Box<dyn Read + Send>,
        encoding: Option<&'static Encoding>,
    ) -> io::Result<Self> {
        let mut head = Vec::new();
        file.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
        if let Some((_, problem)) = UNSUPPORTED.iter().find(|(signature, _)| head.starts_with(signature)) {
            return Err(io::Error::other(*problem));
        }
        let advice = if encoding.is_some() { ", or pass --encoding utf-16le or utf-16be" } else { "" };
        let (encoding, bom_len) = Encoding::for_bom(&head).unwrap_or((encoding.unwrap_or(UTF_8), 0));
        if head.contains(&0) && ![UTF_16LE, UTF_16BE].contains(&encoding) {
            return Err(io::Error::other(format!("{ZERO_BYTES}{advice}")));
        }
        let mut source: Box<dyn Read + Send> = Box::new(Cursor::new(head.split_off(bom_len)).chain(file));
        if encoding != UTF_8 {
            source = Box::new(DecodeReaderBytesBuilder::new().encoding(Some(encoding)).build(source));
        }
        Ok(Self { source, buffer: Vec::new(), start: 0, end: 0, after_cr: false, at_eof: false, line: 1 })
    }

    /// The bytes that were read but not consumed.
    pub(crate) fn buffered(&self) -> &[u8] {
        &self.buffer[self.start..self.end]
    }

    /// The line number of the next byte, from 1.
    pub(crate) fn line(&self) -> u64 {
        self.line
    }

    /// Discards `len` buffered bytes.
    pub(crate) fn consume(&mut self, len: usize) {
        self.line += count_lines(&self.buffered()[..len]);
        self.start += len;
    }

    /// Reads until `len` bytes are buffered. Returns false if the input ends first.
    pub(crate) fn fill_to(&mut self, len: usize) -> io::Result<bool> {
        while self.end - self.start < len && !self.at_eof {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
            if self.buffer.len() < self.end + READ_BYTES {
                self.buffer.resize(self.end + READ_BYTES, 0);
            }
            match self.source.read(&mut self.buffer[self.end..self.end + READ_BYTES]) {
                Ok(0) => self.at_eof = true,
                Ok(read) => self.append_normalized(read),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(self.end - self.start >= len)
    }

    /// Accepts `len` new bytes, replacing CR and CRLF with LF in place.
    fn append_normalized(&mut self, len: usize) {
        let (mut from, stop) = (self.end, self.end + len);
        while from < stop {
            from += usize::from(self.after_cr && self.buffer[from] == b'\n');
            let cr = memchr(b'\r', &self.buffer[from..stop]);
            let to = cr.map_or(stop, |at| from + at + 1);
            self.buffer.copy_within(from..to, self.end);
            self.end += to - from;
            self.after_cr = cr.is_some();
            if self.after_cr {
                self.buffer[self.end - 1] = b'\n';
            }
            from = to;
        }
    }

    /// Copies the next line into `line`, truncated to `len_max` bytes. Returns false at the end of the input.
    pub(crate) fn read_line(&mut self, line: &mut Vec<u8>, len_max: usize) -> io::Result<bool> {
        line.clear();
        let has_line = self.fill_to(1)?;
        while self.fill_to(1)? {
            let bytes = self.buffered();
            let lf = memchr(b'\n', bytes);
            let len = lf.unwrap_or(bytes.len());
            line.extend_from_slice(&bytes[..len.min(len_max - line.len())]);
            self.start += len;
            if lf.is_some() {
                self.start += 1;
                self.line += 1;
                break;
            }
        }
        Ok(has_line)
    }

    /// Discards the input before line `number`.
    pub(crate) fn skip_to_line(&mut self, number: u64) -> io::Result<()> {
        while self.line < number && self.read_line(&mut Vec::new(), 0)? {}
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_files_are_decoded_and_bounded() {
        let read =
            |bytes: &'static [u8]| read_all(Box::new(bytes), FILE_BYTES_MAX).map_err(|e| e.to_string());
        assert_eq!(read(b"\xef\xbb\xbfa\r\nb\rc\n").unwrap(), "a\nb\nc\n");
        assert_eq!(read(b"\xff\xfea\0\xe9\0").unwrap(), "aé");
        assert!(read(b"a\n\xff").unwrap_err().contains("line 2 is not UTF-8"));
        assert_eq!(read(b"a\0b\0").unwrap_err(), ZERO_BYTES);
        assert!(read(b"PK\x03\x04...").unwrap_err().contains("Excel workbook"));
        let spaces = || io::repeat(b' ').take(FILE_BYTES_MAX as u64);
        assert_eq!(read_all(Box::new(spaces()), FILE_BYTES_MAX).unwrap().len(), FILE_BYTES_MAX);
        let error = read_all(Box::new(spaces().chain("é".as_bytes())), FILE_BYTES_MAX).unwrap_err();
        assert!(error.to_string().contains("limit of 16 MiB"), "{error}");
    }
}
