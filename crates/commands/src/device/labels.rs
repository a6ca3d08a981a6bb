//! Checks what `berth device assign --label` does to the stored labels.

use berth_client::{Client, v1};

use crate::failure::Failure;
use crate::replaced::{LABELS, Labels, label_members, merge_labels};
use crate::screen::Screen;

pub(super) struct LabelChange<'a> {
    pub(super) id: &'a str,
    pub(super) given: Labels,
    pub(super) keeps_stored: bool,
}

impl LabelChange<'_> {
    /// Returns the labels of the request. Fails if the cluster would skip them, or drop one without consent.
    pub(super) fn label_set(&self, stored: &Labels, may_drop: bool) -> Result<v1::LabelSet, Failure> {
        let owner = format!("`{}`", self.id);
        if !self.keeps_stored {
            LABELS.check(&owner, [&label_members(stored), &label_members(&self.given)], may_drop)?;
            return Ok(v1::LabelSet { labels: self.given.clone() });
        }
        merge_labels(&owner, stored.clone(), self.given.clone())?;
        // The prefix makes the cluster merge the labels, so a concurrent change is kept too.
        let labels = self.given.iter().map(|(key, value)| (format!("+{key}"), value.clone())).collect();
        Ok(v1::LabelSet { labels })
    }

    /// The cluster skips a merge without an error if another writer has filled the set since the first read.
    pub(super) async fn warn_if_skipped(&self, client: &Client, screen: &mut Screen) {
        let has_all = |mapping: v1::Mapping| {
            self.given.iter().all(|(key, value)| mapping.labels.get(key) == Some(value))
        };
        if self.keeps_stored && !super::read(client, self.id).await.is_ok_and(has_all) {
            screen.print_diagnostic(&format!(
                "warning: the new labels of `{}` may not have fit; check them with `berth device get {}`",
                self.id,
                berth_io::shell::operand(self.id)
            ));
        }
    }
}
