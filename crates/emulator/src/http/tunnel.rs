//! Answers `CONNECT`, so that an SDK can use the plain port as its HTTPS proxy. The emulator itself serves the tunnel.

use berth_host::net::TcpStream;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;

use super::{ARM_HOSTS, EmulatorService, GLOBAL_DEVICE_HOST};

/// Returns the tunnel and its host, or `None` after a refusal.
pub(super) async fn accept(
    stream: TcpStream,
    service: &EmulatorService,
) -> Option<(TokioIo<Upgraded>, String)> {
    let accepted = Mutex::new(None);
    let handler = service_fn(|request: Request<Incoming>| {
        let host = request.uri().host().unwrap_or_default().to_ascii_lowercase();
        let mut response = Response::new(String::new());
        if request.method() == Method::CONNECT && is_emulated(service, &host) {
            *accepted.lock() = Some((hyper::upgrade::on(request), host));
        } else {
            *response.status_mut() = StatusCode::FORBIDDEN;
            *response.body_mut() =
                format!("The emulator does not serve `{host}`. Add that host to NO_PROXY.\n");
        }
        std::future::ready(Ok::<_, !>(response))
    });
    http1::Builder::new().serve_connection(TokioIo::new(stream), handler).with_upgrades().await.ok()?;
    let (upgrade, host) = accepted.into_inner()?;
    Some((TokioIo::new(upgrade.await.ok()?), host))
}

fn is_emulated(service: &EmulatorService, host: &str) -> bool {
    if host == GLOBAL_DEVICE_HOST || ARM_HOSTS.contains(&host) {
        return true;
    }
    service.with_world(|world, _| {
        world.hub_index(host).is_some() || world.dps.iter().any(|dps| dps.host == host)
    })
}
