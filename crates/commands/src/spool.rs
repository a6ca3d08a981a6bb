//! Buffers stdout in a temporary file, so that a slow reader does not delay the command.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::sync::mpsc::{self, Receiver, SyncSender};

/// At 8 KiB for each write, the file can be 2 GiB ahead of the reader.
const WRITES_AHEAD_MAX: usize = 1 << 18;

pub(crate) struct Spool {
    file: File,
    /// The length of each write. Zero asks for a flush.
    writes: SyncSender<usize>,
    /// The result of each flush, or the error that has ended the thread.
    results: Receiver<io::Result<()>>,
}

impl Spool {
    /// `reader` is a second handle of the empty `file`.
    pub(crate) fn start([file, reader]: [File; 2], mut out: Box<dyn Write + Send>) -> Self {
        let (writes, lengths) = mpsc::sync_channel(WRITES_AHEAD_MAX);
        let (report, results) = mpsc::sync_channel(1);
        #[expect(clippy::disallowed_methods, reason = "only a flush waits for this thread, and it blocks")]
        std::thread::spawn(move || {
            let mut offset = 0;
            for length in lengths {
                let mut bytes = vec![0; length];
                let copied = reader.read_exact_at(&mut bytes, offset).and_then(|()| out.write_all(&bytes));
                offset += length as u64;
                if copied.is_err() {
                    return drop(report.send(copied));
                }
                if length == 0 && report.send(out.flush()).is_err() {
                    return;
                }
            }
        });
        Self { file, writes, results }
    }

    fn next_result(&self) -> io::Result<()> {
        self.results.recv().unwrap_or_else(|_| Err(io::ErrorKind::BrokenPipe.into()))
    }
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_all(bytes)?;
        if !bytes.is_empty() && self.writes.send(bytes.len()).is_err() {
            self.next_result()?;
        }
        Ok(bytes.len())
    }

    /// Waits until the reader has taken everything.
    fn flush(&mut self) -> io::Result<()> {
        // If the thread has ended, its error is the next result.
        let _ = self.writes.send(0);
        self.next_result()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn spool_into_pipe() -> (Spool, io::PipeReader) {
        let ((reader, writer), file) = (io::pipe().unwrap(), tempfile::tempfile().unwrap());
        (Spool::start([file.try_clone().unwrap(), file], Box::new(writer)), reader)
    }

    #[test]
    fn writes_do_not_wait_for_the_reader() {
        let (mut spool, mut reader) = spool_into_pipe();
        let written = Vec::from_iter((0..1 << 20).map(|at: u32| (at % 251) as u8));
        written.chunks(5_000).for_each(|chunk| spool.write_all(chunk).unwrap());
        let mut read = vec![0; written.len()];
        reader.read_exact(&mut read).unwrap();
        spool.flush().unwrap();
        assert!(read == written);
    }

    #[test]
    fn closed_reader_is_reported() {
        let (mut spool, _) = spool_into_pipe();
        let result = spool.write_all(b"line").and_then(|()| spool.flush());
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
