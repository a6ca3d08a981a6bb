//! `AccessService`: tells callers how the node identifies them.

use std::sync::Arc;

use berth_edge::access::Caller;
use berth_proto::v1;
use tonic::{Request, Response, Status};

use super::Api;

/// The handlers of `AccessService`.
impl Api {
    pub(super) async fn who_am_i(
        &self,
        request: Request<v1::WhoAmIRequest>,
    ) -> Result<Response<v1::WhoAmIResponse>, Status> {
        let caller = request.extensions().get::<Arc<Caller>>();
        let caller =
            caller.ok_or_else(|| Status::internal("the access layer did not identify the caller"))?;
        Ok(Response::new(v1::WhoAmIResponse {
            name: caller.name.clone(),
            credential: caller.credential.to_string(),
            roles: caller.roles.iter().map(|role| role.to_string()).collect(),
            expire_time: caller.expires_at.map(Into::into),
            served_by: self.directory.node().name.clone(),
        }))
    }
}
