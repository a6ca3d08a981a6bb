//! Reports readiness and shutdown to systemd with the `sd_notify` protocol.

use std::ffi::OsString;
use std::io;
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

#[derive(Debug, Clone, Default)]
pub struct Notifier(Option<OsString>);

impl Notifier {
    /// Takes the value of `NOTIFY_SOCKET`. If it is unset or empty, the notifier does nothing.
    pub fn new(socket: Option<OsString>) -> Self {
        Self(socket.filter(|socket| !socket.is_empty()))
    }

    pub fn ready(&self) {
        self.notify("READY=1");
    }

    pub fn stopping(&self) {
        self.notify("STOPPING=1");
    }

    fn notify(&self, state: &str) {
        let Some(socket) = &self.0 else { return };
        if let Err(error) = send(socket, state) {
            // Not fatal, but the operator should learn that the socket does not work.
            tracing::warn!(socket = %socket.display(), state, %error, "cannot notify the service manager");
        }
    }
}

fn send(socket: &OsString, state: &str) -> io::Result<()> {
    // A leading @ stands for the zero byte of an abstract name, which only Linux has.
    let addr = match socket.as_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    let datagram = UnixDatagram::unbound()?;
    // A full socket must not block the node.
    datagram.set_nonblocking(true)?;
    datagram.send_to_addr(state.as_bytes(), &addr).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    fn receive(socket: &UnixDatagram) -> String {
        let mut buffer = [0; 64];
        let length = socket.recv(&mut buffer).unwrap();
        String::from_utf8(buffer[..length].to_vec()).unwrap()
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn notifies_path_and_abstract_sockets() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
        let by_path = UnixDatagram::bind(&path).unwrap();
        let notifier = Notifier::new(Some(path.into_os_string()));
        notifier.ready();
        notifier.stopping();
        assert_eq!(receive(&by_path), "READY=1");
        assert_eq!(receive(&by_path), "STOPPING=1");

        let name = format!("berth-notify-{}", std::process::id());
        let by_abstract_name =
            UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        Notifier::new(Some(format!("@{name}").into())).ready();
        assert_eq!(receive(&by_abstract_name), "READY=1");
    }

    #[test]
    fn missing_socket_or_listener_is_ignored() {
        Notifier::new(None).ready();
        Notifier::new(Some(OsString::new())).ready();
        Notifier::new(Some("/nonexistent/notify".into())).ready();
    }
}
