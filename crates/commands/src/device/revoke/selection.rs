//! Finds the devices of a list, before any is revoked.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_client::{ApiError, Client, v1};
use berth_core::counted;

use crate::failure::{EXIT_NOT_FOUND, EXIT_UNAVAILABLE, Failure};
use crate::migrate::ids::IdList;
use crate::migrate::mappings;
use crate::progress::Progress;
use crate::screen::Screen;

/// The selection is held in memory.
const DEVICES_MAX: u64 = 1_000_000;
/// DPS answers about five searches a second, so a wrong file would otherwise take hours to be refused.
const SEARCHES_MAX: usize = 1_000;
/// A budget refills within this time. An outage of DPS asks for a longer delay.
const SEARCH_DELAY_MAX: Duration = Duration::from_secs(3);
const SEARCH_ATTEMPTS_MAX: usize = 20;
const SCOPES_PAGE_SIZE: u32 = 1_000;

/// A device to revoke. Its hub and its scope may be empty.
pub(super) struct Target {
    pub(super) id: String,
    pub(super) hub: String,
    pub(super) scope: String,
}

/// Returns each device once. `invalid_code` is the exit code for a malformed ID.
pub(super) async fn select(
    client: &Client,
    ids: &IdList,
    invalid_code: u8,
    screen: &mut Screen,
) -> Result<Vec<Target>, Failure> {
    validate(ids, invalid_code, screen)?;
    let mut targets = BTreeMap::new();
    let mut add = |mapping: v1::Mapping| {
        let v1::Mapping { device_id: id, hub, scope, .. } = mapping;
        targets.insert(id.clone(), Target { id, hub, scope });
    };
    let mut unmapped = BTreeMap::new();
    mappings::for_each(client, ids, screen, |line, id, mapping, _| match mapping {
        Some(mapping) => add(mapping),
        None => _ = unmapped.entry(id).or_insert(line),
    })
    .await?;

    let mut unmapped = Vec::from_iter(unmapped);
    unmapped.sort_by_key(|(_, line)| *line);
    let may_search = unmapped.len() <= SEARCHES_MAX;
    let mut progress = Progress::new("IDs searched in DPS", Some(unmapped.len() as u64));
    let mut unknown = 0;
    let mut outage = None;
    for (done, (id, line)) in (1..).zip(unmapped) {
        let mut is_searched = false;
        if may_search && outage.is_none() {
            match search(client, &id).await {
                Ok(Some(mapping)) => {
                    add(mapping);
                    progress.update(done, screen);
                    continue;
                }
                Ok(None) => is_searched = true,
                Err(failure) => outage = Some(failure),
            }
        }
        unknown += 1;
        let doubt = if is_searched { "" } else { ", and was not searched in DPS" };
        let note = format!("{}: device `{id}` is not in the directory{doubt}", ids.location(line));
        progress.suspend(|| screen.print_note(&note));
        progress.update(done, screen);
    }
    progress.finish();
    if let Some(Failure { code, message }) = outage {
        let advice =
            "repeat the command, or omit the IDs above; if the search keeps failing, run `berth doctor`";
        let message = format!("nothing was revoked, because a search in DPS has failed: {message}; {advice}");
        return Err(Failure { code, message });
    }
    if unknown > 0 {
        return Err(unknown_ids(unknown, may_search));
    }
    Ok(targets.into_values().collect())
}

fn validate(ids: &IdList, invalid_code: u8, screen: &mut Screen) -> Result<(), Failure> {
    let mut invalid = 0;
    let valid = ids.scan(|bad| {
        invalid += 1;
        screen.print_note(&format!("{}: {}", ids.location(bad.line), bad.problem));
    })?;
    if invalid > 0 {
        let invalid = counted(invalid, "invalid ID");
        let message = format!("the list has {invalid}, so nothing was revoked; correct the list");
        return Err(Failure { code: invalid_code, message });
    }
    if valid == 0 {
        return Err(Failure::refused("the list has no device ID, so nothing was revoked; check the file"));
    }
    if valid > DEVICES_MAX {
        return Err(Failure::refused(format!("the list has more than {DEVICES_MAX} IDs; split the file")));
    }
    Ok(())
}

fn unknown_ids(count: u64, is_searched: bool) -> Failure {
    let advice = if is_searched {
        "correct the list (IDs are case-sensitive), or add a device that has never registered with `berth device assign \
         ID --hub HUB --scope SCOPE`"
    } else {
        "correct the list, or run `berth reconcile sweep` if the devices are new"
    };
    let message = format!("the list has {}, so nothing was revoked; {advice}", counted(count, "unknown ID"));
    Failure { code: EXIT_NOT_FOUND, message }
}

/// Finds a device that has registered since the last sweep.
///
/// A lookup alone could miss it: the leader remembers a recent miss, and a scope may have no read-through.
async fn search(client: &Client, id: &str) -> Result<Option<v1::Mapping>, Failure> {
    let mut problem = String::new();
    for _ in 0..SEARCH_ATTEMPTS_MAX {
        let request = v1::ReconcileDeviceRequest { device_id: id.to_owned(), ..Default::default() };
        let response = match client.reconcile_device(request).await {
            Err(error) if error.is_not_found() => return Ok(None),
            result => result?,
        };
        let is_stale = response.finding() == v1::ReportFinding::Stale;
        let is_decided = !is_stale && response.finding() != v1::ReportFinding::NotVerified;
        if is_decided || response.mapping.is_some() {
            return Ok(response.mapping);
        }
        problem = response.problem;
        match response.again_after.and_then(|delay| Duration::try_from(delay).ok()) {
            Some(delay) if delay <= SEARCH_DELAY_MAX => tokio::time::sleep(delay).await,
            // Another call has changed the directory meanwhile.
            None if is_stale => {}
            _ => break,
        }
    }
    // That search always fails in a fleet without DPS, or if a scope has no credential. A lookup skips such scopes.
    if can_search_all_scopes(client).await? {
        return Err(Failure { code: EXIT_UNAVAILABLE, message: problem });
    }
    if let Err(error) = client.lookup(id, berth_client::linearizable()).await
        && !error.is_not_found()
        && !matches!(error.api_error(), Some(ApiError::NoHub { .. } | ApiError::NotAdopted { .. }))
    {
        return Err(error.into());
    }
    match crate::device::read(client, id).await {
        Err(error) if error.is_not_found() => Ok(None),
        result => Ok(Some(result?)),
    }
}

async fn can_search_all_scopes(client: &Client) -> Result<bool, Failure> {
    let request = v1::ListScopesRequest { page_size: SCOPES_PAGE_SIZE, ..Default::default() };
    let mut scopes = client.list_scopes(request).await?.scopes;
    scopes.retain(|scope| !scope.service_host.is_empty());
    Ok(!scopes.is_empty() && scopes.iter().all(|scope| !scope.credential_ref.is_empty()))
}
