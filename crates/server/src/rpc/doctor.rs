//! `DoctorService`: read-only checks of the access to Azure.

use std::time::Duration;

use berth_proto::error::ApiError;
use berth_proto::v1;
use tonic::{Request, Response, Status};

use super::Api;

/// Shorter than the default deadline of an admin call.
const TIME_LIMIT_DEFAULT: Duration = Duration::from_secs(25);
/// Shorter than the maximum deadline of an admin call.
const TIME_LIMIT_MAX: Duration = Duration::from_secs(540);

/// The handlers of `DoctorService`.
impl Api {
    pub(super) async fn diagnose(
        &self,
        request: Request<v1::DiagnoseRequest>,
    ) -> Result<Response<v1::DiagnoseResponse>, Status> {
        let limit = request.into_inner().time_limit.map_or(Ok(TIME_LIMIT_DEFAULT), Duration::try_from);
        let limit = limit.map_err(|error| ApiError::invalid("time_limit", error))?;
        let checks = self.doctor.diagnose(limit.min(TIME_LIMIT_MAX)).await?;
        Ok(Response::new(v1::DiagnoseResponse { checks }))
    }
}
