//! Keeps the client on the newest restore of its cluster.
//!
//! A node that still runs with the data from before a restore is *superseded*. Its responses must not be used.

use berth_proto::error::ApiError;
use berth_proto::v1;
use tokio::sync::watch;

use crate::transport::call::Client;
use crate::transport::request::{AnyResponse, IfSuperseded};
use crate::transport::session::ReadPosition;

impl Client {
    /// Watches the number of times that this client has found its cluster restored or recovered.
    ///
    /// A restore can lose acknowledged writes. When the number changes, discard your own cached mappings and read
    /// tokens. The client and its resolvers discard theirs.
    pub fn restores(&self) -> watch::Receiver<u64> {
        self.session.restores.subscribe()
    }

    /// Fails if the header comes from a superseded node.
    pub(crate) fn check_restore_epoch(&self, header: Option<&v1::ResponseHeader>) -> Result<(), ApiError> {
        match header.map(ReadPosition::from_header).zip(self.session.position()) {
            Some((read, newest)) if read.is_superseded_by(&newest) => {
                Err(superseded_error(read.restore_epoch.into(), newest.restore_epoch.into()))
            }
            _ => Ok(()),
        }
    }

    /// Turns the response of a superseded node into the error of an attempt.
    pub(crate) fn check_superseded(
        &self,
        response: &AnyResponse,
        rule: IfSuperseded,
    ) -> Result<(), ApiError> {
        match rule {
            IfSuperseded::Return => Ok(()),
            IfSuperseded::Retry => self.check_restore_epoch(response.header()),
            IfSuperseded::Unknown => self.check_restore_epoch(response.header()).map_err(|error| {
                ApiError::OutcomeUnknown { request_id: None, cause: error.to_string(), timed_out: false }
            }),
        }
    }
}

fn superseded_error(node_epoch: u64, newest_epoch: u64) -> ApiError {
    ApiError::NotServing {
        state: format!("a restore superseded it (restore epoch {node_epoch}, now {newest_epoch})"),
    }
}
