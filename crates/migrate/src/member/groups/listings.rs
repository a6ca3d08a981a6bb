//! The leader's cache of a scope's enrollment groups, and the progress of their listings.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_reconcile::{Cursor, GroupRow, Listing, QueryError, QueryResult, RegistrationRow, id_hash};

/// A complete listing of a group is repeated after this time for each page that it had.
const LIFETIME_PER_PAGE: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct ScopeGroups {
    pub rows: Vec<GroupRow>,
    /// The error of the last read of the rows.
    failure: Option<QueryError>,
    /// The monotonic time at which that read ended.
    pub read_at: Option<Duration>,
    /// Increases whenever the rows change.
    pub version: u64,
    /// True once the leader has asked Resource Manager for the links.
    pub has_links: bool,
    listings: BTreeMap<String, GroupListing>,
}

/// The progress of listing one group's registrations.
#[derive(Default)]
struct GroupListing {
    pages: u32,
    next: Option<Cursor>,
    /// The monotonic time until which the listing counts as complete.
    complete_until: Option<Duration>,
}

impl ScopeGroups {
    /// Stores the result of a read. A failure keeps the previous rows.
    pub fn set_rows(&mut self, rows: QueryResult<Vec<GroupRow>>, read_at: Duration) {
        self.read_at = Some(read_at);
        self.failure = rows.as_ref().err().cloned();
        if let Ok(rows) = rows
            && rows != self.rows
        {
            self.listings.retain(|name, _| rows.iter().any(|row| row.name == *name));
            self.rows = rows;
            self.version += 1;
        }
    }

    /// Returns the groups that may have a registration. `known` is its entry in the [`berth_reconcile::GroupIndex`].
    pub fn candidates(&mut self, known: Option<u64>, now: Duration) -> QueryResult<Vec<GroupRow>> {
        if let Some(error) = &self.failure {
            return Err(error.clone());
        }

        if let Some(row) = self.rows.iter().find(|row| Some(id_hash(&row.name)) == known) {
            return Ok(vec![row.clone()]);
        }
        self.listings.retain(|_, listing| listing.complete_until.is_none_or(|until| now < until));
        let unlisted = Vec::from_iter(self.rows.iter().filter(|row| !self.is_listed(row)).cloned());
        // A device without a registration record is in no listing.
        Ok(if unlisted.is_empty() { self.rows.clone() } else { unlisted })
    }

    /// Returns the next page to read. The groups take turns, so the largest is rarely listed to its end.
    pub fn next_page(&self, is_wanted: impl Fn(&GroupRow) -> bool) -> Option<(String, Option<Cursor>)> {
        let pages = |row: &&GroupRow| self.listings.get(&row.name).map_or(0, |listing| listing.pages);
        let row = self.rows.iter().filter(|row| is_wanted(row) && !self.is_listed(row)).min_by_key(pages)?;
        let cursor = self.listings.get(&row.name).and_then(|listing| listing.next.clone());
        Some((row.name.clone(), cursor))
    }

    pub fn add_page(&mut self, group: String, page: Listing<RegistrationRow>, now: Duration) {
        let listing = self.listings.entry(group).or_default();
        listing.pages = listing.pages.saturating_add(1);
        listing.next = page.next;
        if listing.next.is_none() {
            listing.complete_until = Some(now + LIFETIME_PER_PAGE * listing.pages);
        }
    }

    fn is_listed(&self, row: &GroupRow) -> bool {
        self.listings.get(&row.name).is_some_and(|listing| listing.complete_until.is_some())
    }
}
