//! Replaces a hub's name in Azure with its host name.

use berth_json::migration::Place;
use berth_ops::hub_name::{find_host, is_short};
use berth_ops::read;
use berth_ops::spec::SpecInput;
use berth_proto::v1;
use futures_util::future::BoxFuture;

use crate::problem::Problem;
use crate::rpc::Rpc;

impl Rpc {
    /// Leaves `name` unchanged if no hub has it, or if the hubs cannot be read. The caller's own call then reports that.
    pub(crate) fn expand_hub<'a>(&'a self, name: &'a mut String) -> BoxFuture<'a, Result<(), Problem>> {
        Box::pin(async move {
            if !is_short(name) {
                return Ok(());
            }
            // A local read needs no quorum, but can miss a new hub.
            let local = v1::Consistency { level: Some(v1::consistency::Level::Local(v1::Local {})) };
            for consistency in [Some(local), None] {
                let request = v1::GetCapacityRequest { consistency, ..Default::default() };
                let Ok(places) = read::capacity(self, request).await else { break };
                let host = find_host(places.hubs.iter().map(|hub| &hub.name), name);
                if let Some(host) = host.map_err(|problem| Problem::invalid("hub", problem))? {
                    host.clone_into(name);
                    break;
                }
            }
            Ok(())
        })
    }

    pub(crate) async fn expand_place(&self, place: &mut Place) -> Result<(), Problem> {
        match place {
            Place::Hub(name) => self.expand_hub(name).await,
            Place::Stamp(_) => Ok(()),
        }
    }

    pub(crate) async fn expand_spec(&self, spec: &mut SpecInput) -> Result<(), Problem> {
        if let Some(name) = spec.selector.as_mut().and_then(|selector| selector.hub.as_mut()) {
            self.expand_hub(name).await?;
        }
        self.expand_place(&mut spec.target).await
    }

    /// Expands a field of the console, if it has the form `hub:NAME`.
    pub(crate) async fn expand_field(&self, field: &mut String) -> Result<(), Problem> {
        if let Some(mut name) = field.strip_prefix("hub:").map(str::to_owned) {
            self.expand_hub(&mut name).await?;
            *field = format!("hub:{name}");
        }
        Ok(())
    }
}
