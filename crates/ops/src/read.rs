//! Reads that several operations need.

use berth_proto::method::Caller;
use berth_proto::v1;

pub async fn migration<C: Caller>(caller: &C, name: &str) -> Result<v1::Migration, C::Error> {
    let request = v1::GetMigrationRequest { name: name.to_owned(), consistency: None };
    caller.call(request).await?.migration.ok_or_else(|| C::missing("the migration"))
}

pub async fn open_migrations<C: Caller>(caller: &C) -> Result<Vec<v1::Migration>, C::Error> {
    migrations(caller, v1::ListMigrationsRequest { open: true, ..Default::default() }).await
}

/// Reads all pages of a list of migrations, oldest first. The cluster limits their number.
pub async fn migrations<C: Caller>(
    caller: &C,
    mut request: v1::ListMigrationsRequest,
) -> Result<Vec<v1::Migration>, C::Error> {
    let mut all = Vec::new();
    loop {
        let page = caller.call(request.clone()).await?;
        all.extend(page.migrations);
        if page.next_page_token.is_empty() {
            return Ok(all);
        }
        request.page_token = page.next_page_token;
    }
}

/// Reads all pages of the capacity report. The size of the topology bounds their number.
pub async fn capacity<C: Caller>(
    caller: &C,
    mut request: v1::GetCapacityRequest,
) -> Result<v1::GetCapacityResponse, C::Error> {
    let mut all = v1::GetCapacityResponse::default();
    loop {
        let page = caller.call(request.clone()).await?;
        all.stamps.extend(page.stamps);
        all.hubs.extend(page.hubs);
        if page.next_page_token.is_empty() {
            return Ok(v1::GetCapacityResponse { header: page.header, ..all });
        }
        request.page_token = page.next_page_token;
    }
}

/// Returns true if one of these roles includes the permissions of `viewer`.
pub fn can_view(roles: &[String]) -> bool {
    roles.iter().any(|role| role != "lookup" && role != "report")
}

/// Returns what the leader has seen of the fleet. It makes no call that the node would refuse and record.
pub async fn fleet_observations(
    caller: &impl Caller,
    status: &v1::StatusResponse,
) -> v1::GetObservationsResponse {
    let roles = caller.call(v1::WhoAmIRequest {}).await.unwrap_or_default().roles;
    if !status.serving_reads || !status.serving_writes || !can_view(&roles) {
        return v1::GetObservationsResponse::default();
    }
    caller.call(v1::GetObservationsRequest::default()).await.unwrap_or_default()
}

/// Returns the leader's verdicts about the open migrations. It fails without a leader.
pub async fn verdicts<C: Caller>(caller: &C) -> Result<v1::GetObservationsResponse, C::Error> {
    caller.call(v1::GetObservationsRequest { verdicts_only: true, ..Default::default() }).await
}

/// Like [`fleet_observations`], for a caller that has not read the status.
pub async fn observe_fleet(caller: &impl Caller) -> v1::GetObservationsResponse {
    fleet_observations(caller, &caller.call(v1::StatusRequest {}).await.unwrap_or_default()).await
}
