//! The framing of a backup: a signature, then records.
//!
//! ```text
//! length u32, little-endian | payload | SHA-256 of all preceding bytes of the backup
//! ```
//!
//! The chained checksums locate damage, and detect missing or reordered records.

use std::io::{self, ErrorKind, Read, Write};

use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use crate::file::BackupError;

const SIGNATURE: &[u8] = b"berth backup\n";
/// Twice the size of the largest chunk or manifest.
pub(crate) const RECORD_BYTES_MAX: usize = 2 << 20;

/// Counts and hashes the bytes that pass through a reader or writer.
pub struct Hashed<T> {
    pub inner: T,
    pub bytes: u64,
    hash: Context,
}

impl<T> Hashed<T> {
    pub fn new(inner: T) -> Self {
        Self { inner, bytes: 0, hash: Context::new(&SHA256) }
    }

    /// The SHA-256 so far, in hexadecimal.
    pub fn sha256(&self) -> String {
        HEXLOWER.encode(self.hash.clone().finish().as_ref())
    }

    fn add(&mut self, bytes: &[u8]) {
        self.hash.update(bytes);
        self.bytes += bytes.len() as u64;
    }
}

impl<W: Write> Write for Hashed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.inner.write(bytes).inspect(|&count| self.add(&bytes[..count]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read> Read for Hashed<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.inner.read(bytes).inspect(|&count| self.add(&bytes[..count]))
    }
}

pub(crate) struct RecordWriter<'a>(Hashed<&'a mut dyn Write>);

impl<'a> RecordWriter<'a> {
    pub(crate) fn new(out: &'a mut dyn Write) -> io::Result<Self> {
        let mut out = Hashed::new(out);
        out.write_all(SIGNATURE)?;
        Ok(Self(out))
    }

    pub(crate) fn write(&mut self, payload: &[u8]) -> io::Result<()> {
        self.0.write_all(&u32::try_from(payload.len()).map_err(io::Error::other)?.to_le_bytes())?;
        self.0.write_all(payload)?;
        let checksum = self.0.hash.clone().finish();
        self.0.write_all(checksum.as_ref())
    }
}

pub(crate) struct RecordReader<'a> {
    input: Hashed<&'a mut dyn Read>,
    /// Offset of the current record.
    start: u64,
}

impl<'a> RecordReader<'a> {
    pub(crate) fn new(input: &'a mut dyn Read) -> Result<Self, BackupError> {
        let mut reader = Self { input: Hashed::new(input), start: 0 };
        let mut signature = [0; SIGNATURE.len()];
        reader.fill(&mut signature)?;
        if signature == SIGNATURE { Ok(reader) } else { Err(BackupError::NotABackup) }
    }

    pub(crate) fn read(&mut self) -> Result<Vec<u8>, BackupError> {
        self.start = self.input.bytes;
        let mut length = [0; 4];
        self.fill(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > RECORD_BYTES_MAX {
            return Err(self.damaged(format!("invalid record length {length}")));
        }
        let (mut payload, mut checksum) = (vec![0; length], [0; SHA256_OUTPUT_LEN]);
        self.fill(&mut payload)?;
        let expected = self.input.hash.clone().finish();
        self.fill(&mut checksum)?;
        if checksum == expected.as_ref() { Ok(payload) } else { Err(self.damaged("checksum mismatch")) }
    }

    /// Checks that the input ends here.
    pub(crate) fn finish(mut self) -> Result<(), BackupError> {
        self.start = self.input.bytes;
        match self.input.read(&mut [0]).map_err(|error| self.read_error(error))? {
            0 => Ok(()),
            _ => Err(self.damaged("unexpected data after the last record")),
        }
    }

    pub(crate) fn damaged(&self, problem: impl ToString) -> BackupError {
        BackupError::Damaged { offset: self.start, problem: problem.to_string() }
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), BackupError> {
        self.input.read_exact(bytes).map_err(|error| self.read_error(error))
    }

    fn read_error(&self, error: io::Error) -> BackupError {
        let offset = self.input.bytes;
        match error.kind() {
            ErrorKind::UnexpectedEof => BackupError::Truncated { offset },
            ErrorKind::InvalidData => {
                BackupError::Damaged { offset, problem: format!("altered or truncated data ({error})") }
            }
            _ => error.into(),
        }
    }
}
