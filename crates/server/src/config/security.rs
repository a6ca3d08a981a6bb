//! Settings for TLS, the role file and the audit log.

use std::path::PathBuf;

use super::{Config, ConfigError, invalid_value};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecurityConfig {
    /// Folder with the authorities, the node's certificate and its key.
    pub tls: Option<PathBuf>,
    /// The DNS name that identifies node certificates.
    pub tls_name: String,
    /// Folder with the certificate and key for the HTTP and hook listeners. Defaults to `tls`.
    pub http_tls: Option<PathBuf>,
    /// Further host names that plain HTTP/JSON and console requests may use.
    pub http_hosts: Vec<String>,
    /// The role file. It needs `tls`.
    pub access: Option<PathBuf>,
    /// `None` writes audit records to the node's log.
    pub audit_file: Option<PathBuf>,
}

impl Config {
    /// Returns true if the client and peer listeners refuse plain connections.
    pub fn requires_tls(&self) -> bool {
        self.security.tls.is_some() && !self.insecure
    }

    pub(super) fn check_security(&self) -> Result<(), ConfigError> {
        let SecurityConfig { tls, tls_name, http_tls, http_hosts, access, .. } = &self.security;
        if berth_auth::tls::check_node_name(tls_name).is_err() {
            return Err(invalid_value(
                "tls_name",
                tls_name,
                "expected a DNS name, such as node.berth.internal",
            ));
        }
        let is_name =
            |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        if let Some(name) = http_hosts.iter().find(|name| !is_name(name)) {
            let problem = "expected host names without a scheme, port or wildcard, separated by commas";
            return Err(invalid_value("http_hosts", name, problem));
        }
        // Without TLS, a caller without a token is `admin`, and the leader cannot trust the caller that a follower names.
        if let Some(path) = access
            && tls.is_none()
        {
            let problem = "roles need TLS, or every caller would have full access; run `berth certs create certs` and \
                           set `tls` (--tls certs/node), or remove `access` (--access)";
            return Err(invalid_value("access", path.display(), problem));
        }
        let grpc_allowed = self.insecure || tls.is_some();
        let http_allowed = grpc_allowed || http_tls.is_some();
        for (setting, addr, allowed) in [
            ("listen", Some(self.listen), grpc_allowed),
            ("peer_listen", Some(self.peer_listen), grpc_allowed),
            ("http_listen", Some(self.http_listen), http_allowed),
            ("hook_listen", self.hook_listen, http_allowed),
        ] {
            if let Some(addr) = addr.filter(|addr| !allowed && !addr.ip().is_loopback()) {
                let problem = "a non-loopback address requires TLS; run `berth certs create certs` and set --tls \
                 certs/node, or on a trusted network set `insecure = true` (or --insecure)";
                return Err(invalid_value(setting, addr, problem));
            }
        }
        Ok(())
    }
}
