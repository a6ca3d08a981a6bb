//! `berth whoami`.

use berth_client::v1;
use berth_json::cluster::Caller;

use crate::failure::{EXIT_DONE, Failure};
use crate::options::GlobalArgs;
use crate::screen::{Format, Screen};

pub async fn run(common: &GlobalArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let mut caller = Caller::new(&common.client()?.who_am_i(v1::WhoAmIRequest {}).await?);
    if caller.roles.is_empty() && screen.format == Format::Table {
        caller.roles.push("none".to_owned());
    }
    screen.print_object(&caller)?;
    Ok(EXIT_DONE)
}
