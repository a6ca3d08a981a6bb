//! Calls every RPC of the descriptors with every role.

use berth_tests::process::{ROLES, Security};
use bytes::Bytes;
use futures_util::StreamExt;
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

use super::{options, start};

/// Returns the callers that may call a method. It states the documented rules independently of the server's table.
fn admitted(service: &str, method: &str) -> &'static str {
    let reads = ["Get", "List", "Watch", "Plan", "Suggest", "Export", "Digest", "Backup", "Diagnose"];
    match (service, method) {
        (_, "WhoAmI") => "anonymous unlisted lookup report viewer operator topology admin",
        (_, "Report" | "Follow" | "GrantOperations" | "ReconcileDevice") => "report operator admin",
        (_, "ApplyWithRouting") => "topology admin",
        ("LookupService" | "RoutingService", _) | (_, "Status") => {
            "lookup report viewer operator topology admin"
        }
        (_, "Get" | "GetCapacity" | "ExplainDevice") => "report viewer operator topology admin",
        _ if reads.iter().any(|verb| method.starts_with(verb)) => "viewer operator topology admin",
        ("DeviceService" | "MigrationService" | "MoveService" | "ReconcileService", _)
        | (_, "SetState" | "CreateBalance" | "BatchRemove" | "ImportAndCompare") => "operator admin",
        ("TopologyService", _) => "topology admin",
        ("ClusterService", _) => "admin",
        _ => panic!("state who may call {service}/{method}"),
    }
}

fn empty_message() -> Body {
    Body::new(Full::new(Bytes::from_static(&[0; 5])))
}

/// Returns the code in the response headers, or `Ok` if a body follows.
async fn call(channel: &Channel, path: &str, body: Body) -> Code {
    let request = http::Request::post(path).header("content-type", "application/grpc").body(body).unwrap();
    let response = channel.clone().oneshot(request).await.unwrap();
    let code = Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code());
    // A watch never ends.
    let _ = response.into_body().frame().await;
    code
}

#[tokio::test(flavor = "multi_thread")]
async fn each_rpc_admits_exactly_its_roles() {
    let cluster = start(1, options(Security::Tls)).await;
    let anonymous = cluster.channel_as(0, Some(&cluster.certs().ca_only()));
    let mut callers = vec![("anonymous", anonymous.clone(), Code::Unauthenticated)];
    for name in ["unlisted"].into_iter().chain(ROLES) {
        callers.push((
            name,
            cluster.channel_as(0, Some(&cluster.certs().client(name))),
            Code::PermissionDenied,
        ));
    }
    let files = FileDescriptorSet::decode(berth_proto::FILE_DESCRIPTOR_SET).unwrap().file;
    for service in files.iter().filter(|file| file.package() == "berth.v1").flat_map(|file| &file.service) {
        for method in &service.method {
            let path = format!("/berth.v1.{}/{}", service.name(), method.name());
            let mut found = Vec::new();
            for (name, channel, refusal) in &callers {
                match call(channel, &path, empty_message()).await {
                    code @ (Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented) => {
                        assert_eq!(code, *refusal, "{path} as {name}");
                    }
                    _ => found.push(*name),
                }
            }
            assert_eq!(found.join(" "), admitted(service.name(), method.name()), "{path}");
        }
    }
    for (path, code) in [
        ("/grpc.health.v1.Health/Check", Code::Ok),
        ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Code::Ok),
        ("/berth.v1.DeviceService/Assign?query", Code::Unauthenticated),
        ("/berth.v1.DeviceService/Assign/", Code::Unimplemented),
        ("/berth.internal.PeerService/Forward", Code::Unimplemented),
    ] {
        assert_eq!(call(&anonymous, path, empty_message()).await, code, "{path}");
    }
    // The refusal does not wait for the body.
    let never = BodyStream::new(Body::empty()).chain(futures_util::stream::pending());
    let code = call(&anonymous, "/berth.v1.DeviceService/Assign", Body::new(StreamBody::new(never))).await;
    assert_eq!(code, Code::Unauthenticated);
}
