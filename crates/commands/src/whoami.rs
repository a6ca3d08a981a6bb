//! `berth whoami`.

use berth_client::v1;
use berth_json::cluster::Caller;
use serde_json::json;

use crate::failure::{EXIT_DONE, Failure};
use crate::options::GlobalArgs;
use crate::screen::{Format, Screen};

pub async fn run(common: &GlobalArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let caller = common.client()?.who_am_i(v1::WhoAmIRequest {}).await?;
    let mut row = json!(Caller::new(&caller));
    if caller.roles.is_empty() && screen.format == Format::Table {
        row["roles"] = json!("none");
    }
    screen.print_object(&row)?;
    Ok(EXIT_DONE)
}
