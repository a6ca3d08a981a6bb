//! A folder as a target. The local store of `object_store` cannot set a file mode or list partial uploads.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use berth_io::fs::{MODE_PRIVATE, Replacement, sync_parent, write_options};

use super::{Store, Upload};

pub(super) const PARTIAL_SUFFIX: &str = ".partial";

pub(super) struct Folder(pub(super) PathBuf);

impl Store for Folder {
    fn list(&self) -> io::Result<BTreeSet<String>> {
        match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
            entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
        }
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn Upload>> {
        let missing: Vec<_> = self.0.ancestors().take_while(|path| !path.exists()).collect();
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        missing.into_iter().try_for_each(sync_parent)?;
        let partial = self.0.join(format!("{name}{PARTIAL_SUFFIX}"));
        let file = write_options(MODE_PRIVATE).create_new(true).open(&partial)?;
        Ok(Box::new(FileUpload(Replacement::new(file, partial, self.0.join(name)))))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(File::open(self.0.join(name))?))
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.0.join(name))
    }
}

struct FileUpload(Replacement);

impl Write for FileUpload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.file().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for FileUpload {
    fn finish(self: Box<Self>) -> io::Result<()> {
        Ok(self.0.commit()?)
    }
}
