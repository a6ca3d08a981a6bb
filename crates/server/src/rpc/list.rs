//! Lists devices. All pages of a listing read the same revision.

use berth_consensus::directory::{FreshSnapshot, data_loss};
use berth_edge::listener::Holder;
use berth_edge::scan_pool;
use berth_proto::SnapshotToken;
use berth_proto::convert::Consistency;
use berth_proto::error::ApiError;
use berth_proto::v1::{ListRequest, ListResponse};
use berth_store::machine::Snapshot;
use tokio::time::Instant;

use super::Api;
use super::scan::{self, ScanCursor, ScanFilter};

const PAGE_SIZE_DEFAULT: u32 = 1_000;
const PAGE_SIZE_MAX: u32 = 10_000;

impl Api {
    pub(super) async fn list_devices(
        &self,
        holder: Holder,
        request: ListRequest,
    ) -> Result<ListResponse, ApiError> {
        let count = match request.page_size {
            0 => PAGE_SIZE_DEFAULT,
            size @ 1..=PAGE_SIZE_MAX => size,
            size => {
                let problem = format!("{size} devices; 1 to {PAGE_SIZE_MAX} are allowed");
                return Err(ApiError::invalid("page_size", problem));
            }
        };
        let parse_filter = |snapshot: &Snapshot| ScanFilter::parse(snapshot, request.filter.as_ref());
        let (fresh, filter, pin, from) = match request.page_token.as_str() {
            "" => {
                let consistency = Consistency::from_message(request.consistency.as_ref())?;
                let (fresh, filter, pin) = self.start_listing(&holder, consistency, parse_filter).await?;
                (fresh, filter, pin, None)
            }
            token => {
                let token = parse_token("page_token", token)?;
                let fresh = self.pinned_snapshot(&token)?;
                let filter = parse_filter(&fresh.snapshot)?;
                (fresh, filter, Some(token.pin), Some(token))
            }
        };
        if from.is_some_and(|token| token.filter != filter.hash) {
            return Err(ApiError::invalid("page_token", "belongs to another filter; start again without it"));
        }
        let cursor = from.map(|token| ScanCursor { page: token.page, row: token.row }).unwrap_or_default();
        let hash = filter.hash;
        let snapshot = fresh.snapshot.clone();
        let step = move || scan::step(&snapshot, &filter, cursor, snapshot.device_pages(), count as usize);
        let (devices, next) = scan_pool::run(step).await?.map_err(|damage| data_loss(&damage))?;
        let next_page_token = self.next_token(&holder, &fresh, pin, next, hash)?;
        Ok(ListResponse { header: Some(self.header(&fresh)), devices, next_page_token })
    }

    /// Runs `find` on the snapshot of a new listing. A bounded or local listing gets its pin before it scans, so that
    /// concurrent first pages share it too.
    pub(super) async fn start_listing<T>(
        &self,
        holder: &Holder,
        consistency: Consistency,
        find: impl Fn(&Snapshot) -> Result<T, ApiError>,
    ) -> Result<(FreshSnapshot, T, Option<u64>), ApiError> {
        let read_at = Instant::now();
        let (fresh, found) = self.directory.find(consistency, &find).await?;
        let pins = self.directory.pins();
        if matches!(consistency, Consistency::Bounded(_) | Consistency::Local)
            && let Some((pin, shared)) = pins.share(holder, consistency, &fresh, read_at)
        {
            match find(&shared.snapshot) {
                Ok(found) => return Ok((shared, found, Some(pin))),
                // The request names an object that is newer than the shared snapshot.
                Err(_) => pins.release(pin),
            }
        }
        Ok((fresh, found, None))
    }

    /// Returns the pinned snapshot that `token` refers to.
    pub(super) fn pinned_snapshot(&self, token: &SnapshotToken) -> Result<FreshSnapshot, ApiError> {
        if token.node_id != self.directory.node().id {
            return Err(ApiError::SnapshotElsewhere { node_id: token.node_id });
        }
        let pinned = self.directory.pins().find(token.pin);
        match pinned.filter(|pinned| pinned.snapshot.revision().0 == token.revision) {
            // The token fixes the revision, so there is no age bound.
            Some(pinned) => Ok(FreshSnapshot {
                snapshot: pinned.snapshot,
                age_bound: std::time::Duration::MAX,
                role: self.directory.role(),
            }),
            None => Err(ApiError::SnapshotExpired { revision: token.revision }),
        }
    }

    /// Returns the next page's token, and pins the snapshot if it has no `pin` yet. After the last page,
    /// releases the pin and returns an empty token.
    pub(super) fn next_token(
        &self,
        holder: &Holder,
        fresh: &FreshSnapshot,
        pin: Option<u64>,
        next: Option<ScanCursor>,
        filter: u64,
    ) -> Result<String, ApiError> {
        let Some(cursor) = next else {
            if let Some(pin) = pin {
                self.directory.pins().release(pin);
            }
            return Ok(String::new());
        };
        let pin = match pin {
            Some(pin) => pin,
            None => self.directory.pins().hold(holder, fresh.snapshot.clone(), 1)?.pin,
        };
        let token = SnapshotToken {
            node_id: self.directory.node().id,
            pin,
            revision: fresh.snapshot.revision().0,
            page: cursor.page,
            row: cursor.row,
            filter,
        };
        Ok(token.encode())
    }
}

pub(super) fn parse_token(field: &str, text: &str) -> Result<SnapshotToken, ApiError> {
    SnapshotToken::decode(text).map_err(|error| ApiError::invalid(field, error))
}
