//! Checks what `berth device assign --label` does to the stored labels.

use berth_client::{Client, Error, v1};

use crate::failure::Failure;
use crate::replaced::{LABELS, Labels, label_members, merge_labels};
use crate::screen::Screen;

pub(super) struct LabelChange<'a> {
    id: &'a str,
    stored: Result<Labels, Error>,
    /// The revision of the stored mapping.
    revision: u64,
    given: Labels,
    keeps_stored: bool,
}

impl<'a> LabelChange<'a> {
    /// Reads the stored labels. Returns `None` if no label is given.
    pub(super) async fn read(
        client: &Client,
        id: &'a str,
        given: Labels,
        keeps_stored: bool,
    ) -> Option<Self> {
        if given.is_empty() {
            return None;
        }
        let mapping = super::read(client, id).await;
        let revision = mapping.as_ref().map_or(0, |mapping| mapping.revision);
        let stored = match mapping {
            Err(error) if error.is_not_found() => Ok(Labels::new()),
            result => result.map(|mapping| mapping.labels),
        };
        Some(Self { id, stored, revision, given, keeps_stored })
    }

    /// Returns the labels of the request. Fails if the cluster would skip them.
    pub(super) fn label_set(&self) -> Result<v1::LabelSet, Failure> {
        if !self.keeps_stored {
            return Ok(v1::LabelSet { labels: self.given.clone() });
        }
        if let Ok(stored) = &self.stored {
            merge_labels(&format!("`{}`", self.id), stored.clone(), self.given.clone())?;
        }
        // The prefix makes the cluster merge the labels, so a concurrent change is kept too.
        let labels = self.given.iter().map(|(key, value)| (format!("+{key}"), value.clone())).collect();
        Ok(v1::LabelSet { labels })
    }

    /// Returns true if the write at `revision` preceded the read. A repeated request ID changes nothing.
    pub(super) fn is_repeat(&self, revision: u64) -> bool {
        revision < self.revision
    }

    /// Names the labels that the finished write has dropped.
    pub(super) async fn warn(&self, client: &Client, dry_run: bool, screen: &mut Screen) {
        let owner = format!("`{}`", self.id);
        if !self.keeps_stored {
            let given = label_members(&self.given);
            match &self.stored {
                Ok(stored) => LABELS.warn_dropped(&owner, &label_members(stored), &given, dry_run, screen),
                Err(error) => LABELS.warn_unread(&owner, error, screen),
            }
        } else if !dry_run && !self.is_stored(client).await {
            screen.print_diagnostic(&format!(
                "warning: the new labels of {owner} may not have fit; check them with `berth device get {}`",
                berth_io::shell::operand(self.id)
            ));
        }
    }

    /// The cluster skips a merge without an error if another writer has filled the set since the first read.
    async fn is_stored(&self, client: &Client) -> bool {
        let Ok(mapping) = super::read(client, self.id).await else { return false };
        self.given.iter().all(|(key, value)| mapping.labels.get(key) == Some(value))
    }
}
