//! Tunnels connections through the proxy that `HTTPS_PROXY` names.

use std::io;

use berth_host::net::TcpStream;
use http::Uri;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use tower::ServiceExt as _;

use super::connector::{ConnectFailure, connect_tcp};
use super::endpoints::is_loopback;

/// Omits the value, which can contain a password.
const INVALID: &str = "HTTPS_PROXY must be http://[USER:PASSWORD@]HOST:PORT, with a percent-encoded password";

/// Connects through the proxy, unless there is none or the host is exempt.
pub(super) async fn connect(name: &str, port: u16) -> io::Result<TcpStream> {
    let variable = |names: [&str; 2]| names.into_iter().flat_map(std::env::var).find(|text| !text.is_empty());
    let Some(url) = variable(["HTTPS_PROXY", "https_proxy"]).filter(|_| !is_loopback(name)) else {
        return connect_tcp(name, port).await;
    };
    let target: Uri = format!("https://{name}:{port}").parse().map_err(io::Error::other)?;
    let exempt = variable(["NO_PROXY", "no_proxy"]).unwrap_or_default();
    // The matcher treats an invalid URL like an exempt host, so a placeholder distinguishes them.
    if exempt == "*"
        || Matcher::builder().https("proxy").no(exempt).build_lossy().intercept(&target).is_none()
    {
        return connect_tcp(name, port).await;
    }
    let proxy = Matcher::builder().https(url.trim()).build_lossy().intercept(&target);
    let proxy = proxy
        .filter(|proxy| proxy.uri().scheme_str() == Some("http"))
        // With any other `@`, a part of the password could pass for the host.
        .filter(|proxy| url.matches('@').count() == usize::from(proxy.basic_auth().is_some()))
        .ok_or_else(|| io::Error::other(INVALID))?;
    let dial = tower::service_fn(|uri: Uri| async move {
        connect_tcp(uri.host().unwrap_or_default(), uri.port_u16().unwrap_or(80)).await.map(TokioIo::new)
    });
    let tunnel = proxy
        .basic_auth()
        .cloned()
        .into_iter()
        .fold(Tunnel::new(proxy.uri().clone(), dial), Tunnel::with_auth);
    tunnel.oneshot(target).await.map(TokioIo::into_inner).map_err(|error| {
        let (proxy, cause) = (proxy.uri(), super::format_error_chain(&error));
        let message = format!("proxy {proxy} to {name}:{port}: {cause}; check HTTPS_PROXY and NO_PROXY");
        io::Error::other(ConnectFailure { step: ConnectFailure::step_of(&error), message })
    })
}
