//! Names the stragglers of a handover, which lookups would no longer follow after `berth migrate forget`. The node refuses
//! to forget those of a cut-over.

use berth_client::{Client, Error, v1};
use berth_core::counted;
use berth_json::migration::number;

use crate::observations;
use crate::screen::Screen;

const SAMPLE_SIZE: usize = 10;
const PAGE_SIZE: u32 = 10_000;

pub(super) async fn warn(client: &Client, name: &str, screen: &mut Screen) {
    let no = number(name);
    match awaited(&client.with_deadline(observations::TIMEOUT), name).await {
        Ok((0, _)) => {}
        Ok((count, sample)) => screen.print_diagnostic(&format!(
            "warning: migration {no} awaits {} ({}{}); once it is forgotten, only a report, an event or a sweep \
             finds their arrival",
            counted(count, "straggler"),
            sample.join(", "),
            if count > sample.len() as u64 { ", ..." } else { "" }
        )),
        // The command itself reports an unknown migration.
        Err(error) if error.is_not_found() => {}
        Err(error) => {
            screen.print_diagnostic(&format!("warning: cannot count the stragglers of migration {no}: {error}"));
        }
    }
}

/// Returns the number of awaited stragglers, and the first IDs.
async fn awaited(client: &Client, name: &str) -> Result<(u64, Vec<String>), Error> {
    let mut pages = client.members(v1::ListMembersRequest {
        parent: name.to_owned(),
        page_size: PAGE_SIZE,
        outcomes: vec![v1::MemberOutcome::Straggler.into()],
        ..Default::default()
    });
    let (mut count, mut sample) = (0, Vec::new());
    while let Some(page) = pages.next().await? {
        for member in page.members.into_iter().filter(is_awaited) {
            count += 1;
            if sample.len() < SAMPLE_SIZE {
                sample.push(member.device_id);
            }
        }
    }
    Ok((count, sample))
}

/// A straggler keeps its outcome after it has arrived or been removed, but its hub is then another.
fn is_awaited(member: &v1::MigrationMember) -> bool {
    use v1::StragglerReason::{NotCome, NotTold};
    matches!(member.straggler_reason(), NotTold | NotCome)
        && !member.hub.is_empty()
        && member.hub == member.from
}
