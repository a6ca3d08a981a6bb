//! Applies changed files while a node or a gateway runs.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use berth_azure::{CredentialLoader, HubCredentials, LoadedHubCredentials};
use berth_io::blocking::{FILE_TIMEOUT, SharedReads, check_regular};
use futures_util::future::BoxFuture;

use crate::config_file::read_text;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Polls a text file for changes.
pub(crate) struct FileWatcher {
    path: PathBuf,
    reads: SharedReads<Result<String, Arc<io::Error>>>,
    previous: Option<Result<String, String>>,
    is_reported: bool,
}

impl FileWatcher {
    pub(crate) fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            reads: SharedReads::new(FILE_TIMEOUT),
            previous: None,
            is_reported: false,
        }
    }

    /// Waits for one interval and reads the file. Returns each version once, including the first.
    pub(crate) async fn poll(&mut self) -> Option<io::Result<String>> {
        tokio::time::sleep(POLL_INTERVAL).await;
        let path = self.path.clone();
        let text = self.reads.run("", move || read_regular(&path).map_err(Arc::new)).await;
        let text = text.and_then(|text| text.map_err(|error| io::Error::new(error.kind(), error)));
        let current = Some(text.as_ref().cloned().map_err(ToString::to_string));
        // Wait for two equal reads. A half-written file can be valid, and would revoke the missing entries.
        if current != self.previous {
            (self.previous, self.is_reported) = (current, false);
            return None;
        }
        (!std::mem::replace(&mut self.is_reported, true)).then_some(text)
    }
}

pub(crate) fn read_regular(path: &Path) -> io::Result<String> {
    check_regular(path)?;
    read_text(path)
}

/// Follows `azure.hub_credentials` in a configuration file.
///
/// `parse` extracts the table from the file's text. `apply` gets each usable table, or the reason why `current` stays.
pub fn follow_hub_credentials<'a>(
    path: &'a Path,
    parse: fn(&str) -> Result<HubCredentials, String>,
    mut current: HubCredentials,
    loader: &'a CredentialLoader,
    apply: &'a (dyn Fn(Result<LoadedHubCredentials, String>) + Sync),
) -> BoxFuture<'a, !> {
    Box::pin(async move {
        let (mut file, mut pending, mut reported) = (FileWatcher::new(path), None, None);
        loop {
            if let Some(text) = file.poll().await {
                pending = Some(match text {
                    Ok(text) if text.is_empty() && current != HubCredentials::default() => {
                        Err("the file is empty".to_owned())
                    }
                    Ok(text) => parse(&text),
                    Err(error) => Err(error.to_string()),
                });
            }
            // A table stays pending until it loads, because its key files can arrive after it.
            let result = match pending.clone() {
                Some(Ok(table)) => loader.load_hubs(table, &current).await.map_err(|error| error.to_string()),
                Some(Err(problem)) => Err(problem),
                None => continue,
            };
            match result {
                Ok(loaded) => {
                    let is_changed = loaded.table != current;
                    (current, pending, reported) = (loaded.table.clone(), None, None);
                    apply(Ok(loaded));
                    if is_changed {
                        tracing::info!("reloaded azure.hub_credentials");
                    }
                }
                Err(error) if reported.as_ref() != Some(&error) => {
                    reported = Some(error.clone());
                    apply(Err(error.clone()));
                    let file = path.display();
                    tracing::error!(%file, error, "cannot reload azure.hub_credentials; keeping the last valid table");
                }
                Err(_) => {}
            }
        }
    })
}
