//! A blocking view of a container prefix. Azure discards the blocks of an unfinished upload after a week.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use object_store::azure::MicrosoftAzure;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt};
use tokio::runtime::Handle;

use super::{Store, Upload};

/// Size of each uploaded or downloaded block.
const BLOCK_BYTES: usize = 4 << 20;

/// A blob or a prefix.
pub(super) struct BlobStore {
    client: Arc<MicrosoftAzure>,
    path: Path,
    runtime: Handle,
}

impl BlobStore {
    pub(super) fn new(client: MicrosoftAzure, path: &str) -> io::Result<Self> {
        let path = Path::parse(path).map_err(io::Error::other)?;
        Ok(Self { client: Arc::new(client), path, runtime: Handle::try_current().map_err(io::Error::other)? })
    }

    fn child(&self, name: &str) -> io::Result<Self> {
        let path = Path::parse(format!("{}/{name}", self.path)).map_err(io::Error::other)?;
        Ok(Self { client: Arc::clone(&self.client), path, runtime: self.runtime.clone() })
    }

    /// Runs a request as a task, so that a runtime shutdown ends the wait.
    fn call<T, F>(&self, request: impl FnOnce(Arc<MicrosoftAzure>, Path) -> F) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = object_store::Result<T>> + Send + 'static,
    {
        let task = self.runtime.spawn(request(Arc::clone(&self.client), self.path.clone()));
        self.runtime.block_on(task)?.map_err(io_error)
    }
}

/// Keeps only the root cause. The outer errors repeat the URL.
fn io_error(error: object_store::Error) -> io::Error {
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| (*error).source());
    let cause = causes.last().map(ToString::to_string).unwrap_or_default();
    let cause = cause.replace("Server returned non-2xx status code:", "Blob Storage returned");
    let hint = if cause.contains("ContainerNotFound") {
        "; create the container"
    } else if cause.contains("403 Forbidden") || cause.contains("401 Unauthorized") {
        "; check the key, the SAS permissions or the role Storage Blob Data Contributor"
    } else {
        ""
    };
    io::Error::new(io::Error::from(error).kind(), format!("{cause}{hint}"))
}

impl Store for BlobStore {
    fn list(&self) -> io::Result<BTreeSet<String>> {
        let listing =
            self.call(|client, path| async move { client.list_with_delimiter(Some(&path)).await })?;
        Ok(listing
            .objects
            .iter()
            .filter_map(|object| object.location.filename())
            .map(str::to_owned)
            .collect())
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn Upload>> {
        let blob = self.child(name)?;
        let parts = blob.call(|client, path| async move { client.put_multipart(&path).await })?;
        Ok(Box::new(BlobUpload { blob, parts, block: Vec::new() }))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn Read + Send>> {
        let blob = self.child(name)?;
        let size = blob.call(|client, path| async move { client.head(&path).await })?.size;
        Ok(Box::new(BlobReader { blob, unfetched: 0..size, block: Bytes::new() }))
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.child(name)?.call(|client, path| async move { client.delete(&path).await })
    }
}

struct BlobUpload {
    blob: BlobStore,
    parts: Box<dyn MultipartUpload>,
    block: Vec<u8>,
}

impl Write for BlobUpload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.block.len() == BLOCK_BYTES {
            self.flush()?;
        }
        self.block.write(&bytes[..bytes.len().min(BLOCK_BYTES - self.block.len())])
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.block.is_empty() {
            return Ok(());
        }
        self.blob.call(|_, _| self.parts.put_part(std::mem::take(&mut self.block).into()))
    }
}

impl Upload for BlobUpload {
    fn finish(mut self: Box<Self>) -> io::Result<()> {
        self.flush()?;
        let Self { blob, mut parts, .. } = *self;
        blob.call(|_, _| async move { parts.complete().await.map(drop) })
    }
}

struct BlobReader {
    blob: BlobStore,
    unfetched: Range<u64>,
    block: Bytes,
}

impl Read for BlobReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.block.is_empty() && !self.unfetched.is_empty() {
            let range =
                self.unfetched.start..self.unfetched.end.min(self.unfetched.start + BLOCK_BYTES as u64);
            self.block =
                self.blob.call(|client, path| async move { client.get_range(&path, range).await })?;
            self.unfetched.start += self.block.len() as u64;
        }
        (&mut self.block).reader().read(buffer)
    }
}
