//! Loads a node's certificates and assigns them to its listeners and its dialer.

use std::sync::Arc;

use berth_auth::tls::{CERTIFICATE_FILE, KEY_FILE, Tls, TlsError};
use berth_consensus::raft::dial::{Dial, TlsDial};
use berth_edge::audit::AuditLog;
use berth_edge::listener::{ListenerSecurity, WebHandler};
use berth_edge::tasks::{Task, Tasks};

use crate::config::Config;
use crate::monitor::certificates::Certificates;
use crate::web::Web;

pub(super) struct NodeTls {
    /// For the client and peer listeners.
    pub(super) grpc: ListenerSecurity,
    /// For the HTTP and hook listeners.
    pub(super) http: ListenerSecurity,
    pub(super) certificates: Certificates,
}

impl NodeTls {
    /// Loads the folders and spawns their reload loops on `tasks`.
    pub(super) fn start(config: &Config, audit: &AuditLog, tasks: &mut Tasks) -> Result<Self, TlsError> {
        let settings = &config.security;
        let node = settings.tls.as_ref().map(|dir| Tls::node(dir, &settings.tls_name)).transpose()?;
        let http = settings.http_tls.as_ref();
        let http =
            http.map(|dir| Tls::server(&dir.join(CERTIFICATE_FILE), &dir.join(KEY_FILE))).transpose()?;
        for tls in node.iter().chain(&http) {
            tasks.spawn("tls-files", Task::restartable(tls.clone(), Tls::reload_loop));
        }
        let names = settings.http_hosts.iter().chain(&config.advertise).map(String::as_str);
        let web: Arc<dyn WebHandler> = Arc::new(Web(berth_web::AllowedHosts::new(names)));
        let security = |tls: Option<&Tls>| ListenerSecurity {
            tls: tls.cloned(),
            requires_tls: tls.is_some() && !config.insecure,
            audit: audit.clone(),
            web: Some(Arc::clone(&web)),
        };
        Ok(Self {
            grpc: security(node.as_ref()),
            http: security(http.as_ref().or(node.as_ref())),
            certificates: Certificates { node, http },
        })
    }

    /// Adds TLS to `inner` if the node has a certificate.
    pub(super) fn dial(&self, inner: Arc<dyn Dial>) -> Arc<dyn Dial> {
        match self.grpc.tls.clone() {
            Some(tls) => Arc::new(TlsDial { inner, tls, allows_plain: !self.grpc.requires_tls }),
            None => inner,
        }
    }
}
