//! `berth whoami`.

use berth_client::v1;
use serde_json::json;

use crate::failure::{EXIT_DONE, Failure};
use crate::options::GlobalArgs;
use crate::screen::{Format, Screen};

pub async fn run(common: &GlobalArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let caller = common.client()?.who_am_i(v1::WhoAmIRequest {}).await?;
    let shows_none = caller.roles.is_empty() && screen.format == Format::Table;
    let roles = if shows_none { json!("none") } else { json!(caller.roles) };
    screen.print_object(&json!({
        "name": caller.name,
        "credential": caller.credential,
        "roles": roles,
        "expires": caller.expire_time.map(|time| time.to_string()),
        "served_by": caller.served_by,
    }))?;
    Ok(EXIT_DONE)
}
