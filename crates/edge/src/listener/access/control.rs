//! Identifies callers and checks their roles.

use std::sync::Arc;
use std::time::Duration;

use berth_auth::tls::Tls;
use berth_auth::token::bearer;
use berth_proto::method::Permission;
use berth_proto::v1;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue};
use tokio::time::Instant;
use tonic::Status;

use super::insecure::{InsecureCallers, Source};
use super::session::lifetime;
use super::{Probe, TOKEN_HEADERS, refusal};
use crate::access::{Authenticator, Caller, Credential, Origin, Role};
use crate::audit::{AuditLog, CallInfo};
use crate::listener::budget::Account;
use crate::listener::call::Call;
use crate::listener::errors;
use crate::listener::method::Method;
use crate::listener::origin::is_forwarded;

/// Minimum time between two checks of a stream's token.
const RECHECK_MIN: Duration = Duration::from_secs(1);

/// The access rules of a node.
pub struct AccessControl {
    authenticator: Arc<Authenticator>,
    tls: Option<Tls>,
    mode: v1::TlsMode,
    /// If false, the node ignores tokens and every caller has full access.
    checks_roles: bool,
    insecure_callers: InsecureCallers,
    audit: AuditLog,
}

impl AccessControl {
    /// Anonymous callers have full access unless `tls` is set and `insecure` is false.
    pub fn new(
        authenticator: Arc<Authenticator>,
        tls: Option<Tls>,
        insecure: bool,
        audit: AuditLog,
    ) -> Arc<Self> {
        let mode = match (&tls, insecure) {
            (None, _) => v1::TlsMode::Off,
            (Some(_), true) => v1::TlsMode::Mixed,
            (Some(_), false) => v1::TlsMode::Required,
        };
        let checks_roles = mode == v1::TlsMode::Required || authenticator.digest().is_some();
        let insecure_callers = InsecureCallers::default();
        Arc::new(Self { authenticator, tls, mode, checks_roles, insecure_callers, audit })
    }

    pub(super) fn requires_tls(&self) -> bool {
        self.mode == v1::TlsMode::Required
    }

    /// Describes this node's security settings.
    pub fn status(&self) -> v1::NodeSecurity {
        let (insecure_callers, insecure_callers_omitted) = self.insecure_callers.list(Instant::now());
        let certificate = self.tls.as_ref().and_then(Tls::identity);
        v1::NodeSecurity {
            tls: self.mode.into(),
            anonymous_roles: self.anonymous().roles.iter().map(|role| role.to_string()).collect(),
            role_file_digest: self.authenticator.digest().unwrap_or_default(),
            access_problems: self.authenticator.problems(),
            certificate_expire_time: certificate
                .map(|certificate| prost_types::Timestamp { seconds: certificate.not_after, nanos: 0 }),
            insecure_callers,
            insecure_callers_omitted,
            ..Default::default()
        }
    }

    /// Returns true if neither the decision nor an inner layer needs the caller.
    pub(super) fn admits_unidentified<B>(&self, call: &Call<B>) -> bool {
        if call.method.permission == Some(Permission::Public) {
            self.track_insecure(call, false);
            return true;
        }
        call.method.is_lookup && !self.checks_roles && self.mode == v1::TlsMode::Off
    }

    /// Returns the caller if a peer has identified it or the session has cached it. Does not allocate.
    pub(super) fn known_caller<B>(&self, call: &Call<B>) -> Option<Arc<Caller>> {
        if let Some(Origin { caller: Some(caller), .. }) = call.request.extensions().get() {
            return Some(Arc::clone(caller));
        }
        let header = self.authorization(call.request.headers());
        call.account.session.get(header, self.authenticator.generation(), call.arrived)
    }

    /// Verifies the bearer token, or else uses the certificate. Caches the caller in the session.
    pub(super) async fn identify(
        &self,
        method: Method,
        account: &Account,
        headers: &HeaderMap,
    ) -> Result<Arc<Caller>, Status> {
        // Read the generation first, so that a concurrent reload invalidates the new entry.
        let (header, generation) = (self.authorization(headers), self.authenticator.generation());
        if let Some(caller) = account.session.get(header, generation, Instant::now()) {
            return Ok(caller);
        }
        let mut caller = match (header, account.certificate()) {
            (Some(header), _) => self.verify(header).await.inspect_err(|status| {
                self.audit.refusal(CallInfo::new(None, account.remote(), method.name(), headers), status);
            })?,
            (None, Some(certificate)) => self.authenticator.identify_certificate(certificate),
            (None, None) => self.anonymous(),
        };
        if !self.checks_roles {
            caller.roles = Role::Admin.into();
        }
        let caller = Arc::new(caller);
        account.session.insert(header, generation, Arc::clone(&caller));
        Ok(caller)
    }

    /// Authorizes a new call.
    pub(super) fn admit<B>(&self, caller: &Caller, call: &Call<B>) -> Result<(), Status> {
        self.authorize(caller, call.method, &call.account, call.request.headers())?;
        let is_anonymous = caller.is_anonymous();
        if !is_anonymous || call.method.permission != Some(Permission::AnyCaller) {
            call.account.session.set_authorized();
        }
        self.track_insecure(call, is_anonymous);
        Ok(())
    }

    /// Returns the status that ends a probe.
    pub(super) fn probe<B>(&self, probe: &Probe, caller: &Caller, call: &Call<B>) -> Status {
        if probe.checks_roles()
            && let Err(status) = self.authorize(caller, call.method, &call.account, call.request.headers())
        {
            return status;
        }
        probe.record(&self.audit, caller, call);
        Status::ok("")
    }

    /// For a stream, returns a future that completes when the caller's token expires or its role is removed.
    pub(super) fn watch_stream<B>(self: &Arc<Self>, call: &Call<B>) -> Option<BoxFuture<'static, Status>> {
        // The follower watches a forwarded stream, because only it has the credential.
        if !call.method.streams() || !self.checks_roles || is_forwarded(&call.request) {
            return None;
        }
        let (control, method) = (Arc::clone(self), call.method);
        let (account, headers) = (Arc::clone(&call.account), call.request.headers().clone());
        let mut reloads = self.authenticator.subscribe();
        Some(Box::pin(async move {
            loop {
                let caller = match control.identify(method, &account, &headers).await {
                    Ok(caller) => caller,
                    Err(status) => return status,
                };
                if let Err(status) = control.authorize(&caller, method, &account, &headers) {
                    return status;
                }
                let _ = tokio::time::timeout(lifetime(&caller).max(RECHECK_MIN), reloads.changed()).await;
            }
        }))
    }

    fn authorize(
        &self,
        caller: &Caller,
        method: Method,
        account: &Account,
        headers: &HeaderMap,
    ) -> Result<(), Status> {
        let status = match method.permission {
            Some(permission) if caller.roles.satisfy(permission) => return Ok(()),
            Some(permission) => {
                refusal::missing_role(caller, method, permission, self.authenticator.digest().is_some())
            }
            None if caller.roles.allows(Role::Admin) => return Ok(()),
            // A newer client learns from UNIMPLEMENTED that this node lacks the method.
            None => return Err(errors::no_such_service()),
        };
        self.audit.refusal(CallInfo::new(Some(caller), account.remote(), method.name(), headers), &status);
        Err(status)
    }

    fn authorization<'a>(&self, headers: &'a HeaderMap) -> Option<&'a [u8]> {
        let header = TOKEN_HEADERS.iter().find_map(|name| headers.get(name));
        header.filter(|_| self.checks_roles).map(HeaderValue::as_bytes)
    }

    async fn verify(&self, header: &[u8]) -> Result<Caller, Status> {
        let token = std::str::from_utf8(header).ok().and_then(bearer).ok_or_else(refusal::not_bearer)?;
        let verified = self.authenticator.authenticate(Credential::Token(token)).await;
        verified.map_err(|error| refusal::bad_token(&error))
    }

    fn anonymous(&self) -> Caller {
        let mut caller = self.authenticator.anonymous();
        if !self.requires_tls() {
            caller.roles = Role::Admin.into();
        }
        caller
    }

    /// Lists the call's address if the call succeeds only because `insecure` is set.
    fn track_insecure<B>(&self, call: &Call<B>, is_anonymous: bool) {
        if self.mode != v1::TlsMode::Mixed || is_forwarded(&call.request) {
            return;
        }
        let (plain, listings) = (!call.account.is_tls(), &call.account.session.listings);
        if listings[usize::from(is_anonymous)].get().is_some() {
            return;
        }
        let lacks_role = |permission: Permission| !self.authenticator.anonymous().roles.satisfy(permission);
        let anonymous = is_anonymous && call.method.permission.is_some_and(lacks_role);
        if plain || anonymous {
            let source = Source { ip: call.account.remote().ip().to_canonical(), plain, anonymous };
            listings[usize::from(anonymous)].get_or_init(|| self.insecure_callers.add(source, call.arrived));
        }
    }
}
