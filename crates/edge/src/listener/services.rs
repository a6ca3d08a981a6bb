//! Dispatches a call by its request path. Exact names need no general HTTP router.

use std::sync::{Arc, LazyLock};

use foldhash::HashMap;
use futures_util::TryFutureExt;
use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use super::call::Call;
use super::{ResponseFuture, audit, errors};
use crate::audit::AuditLog;
use crate::scan_pool;

/// Answers the calls of a method.
pub type Route = Arc<dyn Fn(Request<Body>) -> ResponseFuture + Send + Sync>;

/// The routes of a listener.
#[derive(Default)]
pub struct Services {
    /// By `/package.Service/Method`, or by `/package.Service/` for a whole service.
    routes: HashMap<String, Route>,
    audit: AuditLog,
}

impl FromIterator<(String, Route)> for Services {
    fn from_iter<I: IntoIterator<Item = (String, Route)>>(routes: I) -> Self {
        Self { routes: routes.into_iter().collect(), ..Self::default() }
    }
}

impl Services {
    /// Adds a generated server. `build` runs at its first call.
    #[must_use]
    pub fn with<S>(mut self, build: impl FnOnce() -> Option<S> + Send + 'static) -> Self
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = !, Future = ResponseFuture>,
        S: NamedService + Clone + Send + Sync + 'static,
    {
        let service = LazyLock::new(build);
        let route = move |request| match service.clone() {
            Some(mut service) => service.call(request),
            None => refuse(errors::no_such_service()),
        };
        self.routes.insert(format!("/{}/", S::NAME), Arc::new(route));
        self
    }

    /// Sets the log for the calls that change or export data.
    #[must_use]
    pub fn with_audit(self, audit: AuditLog) -> Self {
        Self { audit, ..self }
    }

    pub(super) fn call(&self, call: Call<Body>) -> ResponseFuture {
        let method = call.method;
        let response = audit::run(&self.audit, call, |request| self.route(request));
        if !method.returns_scan() {
            return response;
        }
        Box::pin(
            response.map_ok(move |response| response.map(|body| scan_pool::encode(body, !method.streams()))),
        )
    }

    fn route(&self, request: Request<Body>) -> ResponseFuture {
        let path = request.uri().path();
        let service = || path.trim_end_matches(|c| c != '/');
        if let Some(route) = self.routes.get(path).or_else(|| self.routes.get(service())) {
            return route(request);
        }
        // Clients recognize a method of a later release by the empty message.
        let is_known = service().len() > 1 && self.routes.keys().any(|known| known.starts_with(service()));
        refuse(if is_known { Status::unimplemented("") } else { errors::no_such_service() })
    }
}

fn refuse(status: Status) -> ResponseFuture {
    Box::pin(std::future::ready(Ok(errors::response(status))))
}
