//! Stages the members of a migration. The API and the console share this.

use berth_json::migration::{Staging, done, is_listed};
use berth_ops::action::Outcome;
use berth_ops::read;
use berth_proto::method::STAGE_MIGRATION;
use berth_proto::v1;
use v1::stage_migration_request::Message;

use crate::input::pack_ids;
use crate::problem::Problem;
use crate::rpc::Rpc;

/// Stages the selected devices, or `ids` if the migration is listed. Only a list has counts.
pub(crate) async fn stage(
    rpc: &Rpc,
    start: v1::StageMigrationStart,
    ids: Option<&[String]>,
) -> Result<(Outcome, Option<Staging>), Problem> {
    // The node ignores a list that it does not expect.
    match (is_listed(&read::migration(rpc, &start.name).await?), ids) {
        (true, None) => {
            return Err(Problem::invalid("device_ids", "is missing; this migration takes a list"));
        }
        (false, Some(_)) => {
            return Err(Problem::invalid("device_ids", "must be omitted; this migration has a selector"));
        }
        _ => {}
    }
    // Staging is not atomic, so a dry run looks for rejected devices first.
    if ids.is_some() && start.on_error() != v1::OnError::Continue && !start.validate_only {
        let (_, checked) =
            send_members(rpc, v1::StageMigrationStart { validate_only: true, ..start.clone() }, ids).await?;
        if let Some(refused) = checked.iter().flat_map(|staging| &staging.refused_lines).next() {
            let problem =
                format!("{}; nothing was staged. Remove it, or set `on_error` to CONTINUE", refused.problem);
            return Err(Problem::invalid(format_args!("device_ids[{}]", refused.line - 1), problem));
        }
    }
    send_members(rpc, start, ids).await
}

async fn send_members(
    rpc: &Rpc,
    start: v1::StageMigrationStart,
    ids: Option<&[String]>,
) -> Result<(Outcome, Option<Staging>), Problem> {
    let mut messages = vec![Message::Start(start)];
    if let Some(ids) = ids {
        messages.push(Message::Chunk(v1::StageMigrationChunk { packed_device_ids: pack_ids(ids)? }));
    }
    let requests = Vec::from_iter(
        messages.into_iter().map(|message| v1::StageMigrationRequest { message: Some(message) }),
    );
    let mut responses = rpc.stream(STAGE_MIGRATION, &requests).await?;
    let done = if ids.is_some() { done::STAGED } else { done::SELECTING };
    let mut staging = ids.map(|ids| Staging { devices: ids.len() as u64, ..Staging::default() });
    let mut result = Outcome { done: done.into(), ..Default::default() };
    while let Some(response) = responses.next::<v1::StageMigrationResponse>().await? {
        if let Some(staging) = &mut staging {
            staging.add(&response);
        }
        result.header = response.header.or(result.header);
        result.migration = response.migration.or(result.migration);
    }
    Ok((result, staging))
}
