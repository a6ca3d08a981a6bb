//! The flags that select retired devices. The API filters only by status, so the command does the rest.

use std::time::Duration;

use berth_client::{Client, v1};
use clap::Args;

use crate::parse;
use crate::screen::Screen;

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct RetiredArgs {
    /// Only retired devices, whose hubs have no identity for them; they may be scrapped, boxed or in repair
    #[arg(long, conflicts_with = "statuses")]
    retired: bool,
    /// Only devices that have been retired for at least this long, such as 90d
    #[arg(long, value_name = "DURATION", value_parser = parse_age, conflicts_with = "statuses")]
    retired_for: Option<Duration>,
}

/// `6m`, meant as six months, would remove the devices that were retired this morning.
fn parse_age(text: &str) -> Result<Duration, String> {
    let age = parse::duration(text)?;
    if text.ends_with('m') {
        let (days, seconds) = (age.as_secs() / 2, age.as_secs());
        return Err(format!(
            "`m` means minutes; write months as days, such as {days}d, or minutes as {seconds}s"
        ));
    }
    Ok(age)
}

impl RetiredArgs {
    pub(crate) fn is_set(self) -> bool {
        self.retired || self.retired_for.is_some()
    }

    pub(crate) fn narrow(self, mut filter: v1::DeviceFilter) -> v1::DeviceFilter {
        if self.is_set() {
            filter.statuses = vec![v1::MappingStatus::Unassigned.into()];
        }
        filter
    }

    /// Returns the test for the rows of a narrowed filter.
    pub(crate) fn selects(self) -> impl Fn(&v1::Mapping) -> bool {
        let latest = self
            .retired_for
            .map(|age| i128::from(berth_host::since_epoch().as_secs()) - i128::from(age.as_secs()));
        move |mapping| {
            !self.is_set()
                || retired_at(mapping).is_some_and(|at| latest.is_none_or(|latest| i128::from(at) <= latest))
        }
    }
}

/// An operator may assign refurbished stock to the hub that it has. Only a new hub or status changes the evidence.
pub(super) async fn warn_if_still_retired(client: &Client, id: &str, screen: &mut Screen) {
    if super::read(client, id).await.is_ok_and(|mapping| retired_at(&mapping).is_some()) {
        screen.print_diagnostic(&format!(
            "warning: `{id}` stays retired, so `berth device remove --retired` selects it; to place it, remove it and \
             assign it again"
        ));
    }
}

/// Returns the Unix time at which a device was retired. A device that an operator has placed has other evidence.
fn retired_at(mapping: &v1::Mapping) -> Option<i64> {
    let evidence = mapping.evidence.filter(|evidence| evidence.source() == v1::EvidenceSource::Dps)?;
    let is_retired = mapping.status() == v1::MappingStatus::Unassigned && !mapping.hub.is_empty();
    Some(evidence.time.filter(|_| is_retired)?.seconds)
}
