//! Liveness and readiness for `grpc.health.v1` and `/readyz`, and gRPC server reflection.
//!
//! `berth.read` and `berth.write` report readiness for lookups and writes. The empty service name reports
//! only that the process is running, so that a supervisor does not restart a node because its peers are down.

use std::pin::Pin;
use std::sync::Arc;

use berth_proto::error::ApiError;
use futures_util::{Stream, StreamExt, stream};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health as HealthRpc, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_reflection::server::Builder;

pub const READ: &str = "berth.read";
pub const WRITE: &str = "berth.write";
/// The services that reflection lists.
const PUBLIC_SERVICES: [&str; 17] = [
    "berth.v1.LookupService",
    "berth.v1.DeviceService",
    "berth.v1.TopologyService",
    "berth.v1.RoutingService",
    "berth.v1.ReconcileService",
    "berth.v1.MigrationService",
    "berth.v1.ClusterService",
    "berth.v1.DoctorService",
    "berth.v1.AccessService",
    "berth.v1.DriftService",
    "berth.v1.ObservationService",
    "berth.v1.WatchService",
    "berth.v1.RemovalService",
    "berth.v1.FleetService",
    "berth.v1.MoveService",
    "berth.v1.FollowService",
    "berth.v1.ImportService",
];
/// Maximum length of the service name in a health check.
const NAME_BYTES_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    /// Contains a one-line reason.
    NotReady(String),
}

/// The node's health; clones share it.
#[derive(Debug, Clone)]
pub struct Health(Arc<HealthState>);

#[derive(Debug)]
struct HealthState {
    read: watch::Sender<Readiness>,
    write: watch::Sender<Readiness>,
    stopped: watch::Sender<bool>,
}

/// Implements `grpc.health.v1`.
#[derive(Debug, Clone)]
pub struct HealthService(Health);

impl Default for Health {
    fn default() -> Self {
        Self::new()
    }
}

impl Health {
    /// Starts as live but not ready.
    pub fn new() -> Self {
        let starting = || watch::Sender::new(Readiness::NotReady("the node is starting".to_owned()));
        Self(Arc::new(HealthState {
            read: starting(),
            write: starting(),
            stopped: watch::Sender::new(false),
        }))
    }

    pub fn set_read(&self, readiness: Readiness) {
        set(&self.0.read, readiness);
    }

    pub fn set_write(&self, readiness: Readiness) {
        set(&self.0.write, readiness);
    }

    /// Marks the node as not ready and ends all health watches, so that they do not delay shutdown.
    pub fn stop(&self) {
        self.set_read(Readiness::NotReady("the node is stopping".to_owned()));
        self.set_write(Readiness::NotReady("the node is stopping".to_owned()));
        self.0.stopped.send_replace(true);
    }

    pub fn read(&self) -> Readiness {
        self.0.read.borrow().clone()
    }

    pub fn write(&self) -> Readiness {
        self.0.write.borrow().clone()
    }

    pub fn watch_read(&self) -> watch::Receiver<Readiness> {
        self.0.read.subscribe()
    }

    pub fn watch_write(&self) -> watch::Receiver<Readiness> {
        self.0.write.subscribe()
    }

    pub fn service(&self) -> HealthServer<HealthService> {
        HealthServer::new(HealthService(self.clone()))
    }

    fn find(&self, name: &str) -> Option<HealthProbe> {
        match name {
            "" => Some(HealthProbe::Liveness),
            READ => Some(HealthProbe::Readiness(self.watch_read())),
            WRITE => Some(HealthProbe::Readiness(self.watch_write())),
            _ => None,
        }
    }
}

enum HealthProbe {
    Liveness,
    Readiness(watch::Receiver<Readiness>),
}

fn set(state: &watch::Sender<Readiness>, readiness: Readiness) {
    state.send_if_modified(|current| {
        let changed = *current != readiness;
        *current = readiness;
        changed
    });
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

fn serving_status(readiness: &Readiness) -> ServingStatus {
    match readiness {
        Readiness::Ready => ServingStatus::Serving,
        Readiness::NotReady(_) => ServingStatus::NotServing,
    }
}

fn check_name(name: &str) -> Result<(), Status> {
    if name.len() > NAME_BYTES_MAX {
        let problem = format!("has {} bytes; at most {NAME_BYTES_MAX} are allowed", name.len());
        return Err(ApiError::invalid("service", problem).into());
    }
    Ok(())
}

#[tonic::async_trait]
impl HealthRpc for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let name = &request.get_ref().service;
        check_name(name)?;
        match self.0.find(name) {
            Some(HealthProbe::Liveness) => Ok(Response::new(response(ServingStatus::Serving))),
            Some(HealthProbe::Readiness(state)) => {
                Ok(Response::new(response(serving_status(&state.borrow()))))
            }
            // The health protocol requires this code, and `ApiError` has no matching variant.
            None => Err(Status::not_found(format!(
                "unknown service `{name}`; use `` (liveness), `{READ}` or `{WRITE}`"
            ))),
        }
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let name = &request.get_ref().service;
        check_name(name)?;
        // The protocol requires a watch of an unknown service to stay open.
        let states: Self::WatchStream = match self.0.find(name) {
            Some(HealthProbe::Liveness) => constant_stream(ServingStatus::Serving),
            Some(HealthProbe::Readiness(state)) => {
                Box::pin(WatchStream::new(state).map(|readiness| Ok(response(serving_status(&readiness)))))
            }
            None => constant_stream(ServingStatus::ServiceUnknown),
        };
        let mut stopped = self.0.0.stopped.subscribe();
        let stopped = async move {
            // A dropped sender also means that the node has stopped.
            let _ = stopped.wait_for(|stopped| *stopped).await;
        };
        Ok(Response::new(Box::pin(states.take_until(Box::pin(stopped)))))
    }
}

fn constant_stream(status: ServingStatus) -> <HealthService as HealthRpc>::WatchStream {
    Box::pin(stream::iter([Ok(response(status))]).chain(stream::pending()))
}

/// Describes the public services and their error details for reflection.
pub fn reflection() -> Builder<'static> {
    let builder = Builder::configure()
        .register_encoded_file_descriptor_set(berth_proto::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
    let services = PUBLIC_SERVICES.iter().copied().chain(["grpc.health.v1.Health"]);
    services.fold(builder, Builder::with_service_name)
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    async fn next(stream: &mut <HealthService as HealthRpc>::WatchStream) -> Option<i32> {
        stream.next().await.map(|response| response.unwrap().status)
    }

    #[tokio::test]
    async fn check_reports_status_per_service_name() {
        let health = Health::new();
        let service = HealthService(health.clone());
        let check = async |name: &str| {
            let request = Request::new(HealthCheckRequest { service: name.to_owned() });
            service.check(request).await.map(|response| response.into_inner().status())
        };
        assert_eq!(check("").await.unwrap(), ServingStatus::Serving);
        assert_eq!(check(READ).await.unwrap(), ServingStatus::NotServing);
        health.set_read(Readiness::Ready);
        assert_eq!(check(READ).await.unwrap(), ServingStatus::Serving);
        assert_eq!(check(WRITE).await.unwrap(), ServingStatus::NotServing);
        assert_eq!(check("berth.reed").await.unwrap_err().code(), tonic::Code::NotFound);
        let long = "x".repeat(NAME_BYTES_MAX + 1);
        assert_eq!(check(&long).await.unwrap_err().code(), tonic::Code::InvalidArgument);
    }

    #[tokio::test]
    async fn watchers_see_changes_and_end_when_the_node_stops() {
        let health = Health::new();
        let service = HealthService(health.clone());
        let watch = async |name: &str| {
            let request = Request::new(HealthCheckRequest { service: name.to_owned() });
            service.watch(request).await.unwrap().into_inner()
        };
        let (mut read, mut live, mut unknown) = (watch(READ).await, watch("").await, watch("no.such").await);
        assert_eq!(next(&mut read).await, Some(ServingStatus::NotServing.into()));
        assert_eq!(next(&mut live).await, Some(ServingStatus::Serving.into()));
        assert_eq!(next(&mut unknown).await, Some(ServingStatus::ServiceUnknown.into()));
        health.set_read(Readiness::Ready);
        assert_eq!(next(&mut read).await, Some(ServingStatus::Serving.into()));
        health.stop();
        while next(&mut read).await.is_some() {}
        assert_eq!(next(&mut live).await, None);
        assert_eq!(next(&mut unknown).await, None);
        assert_eq!(health.read(), Readiness::NotReady("the node is stopping".to_owned()));
    }

    #[test]
    fn reflection_lists_every_public_service() {
        assert!(reflection().build_v1().is_ok() && reflection().build_v1alpha().is_ok());
        let files = prost_types::FileDescriptorSet::decode(berth_proto::FILE_DESCRIPTOR_SET).unwrap().file;
        let public = files.iter().filter(|file| file.package() == "berth.v1");
        let mut services: Vec<String> = public
            .flat_map(|file| file.service.iter().map(|service| format!("berth.v1.{}", service.name())))
            .collect();
        let mut listed = PUBLIC_SERVICES.to_vec();
        services.sort();
        listed.sort_unstable();
        assert_eq!(listed, services);
    }
}
