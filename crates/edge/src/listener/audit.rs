//! Runs a call in an audit scope. Only the node that executes a call does so, so a forwarded call has one line.

use std::sync::Arc;

use berth_proto::error::ApiError;
use http::Request;
use http_body_util::BodyExt;
use tonic::body::Body;
use tonic::{Code, Status};

use super::ResponseFuture;
use super::call::Call;
use crate::access::Caller;
use crate::audit::{AuditLog, AuditResult, AuditedCall, CallInfo};

pub(super) fn run(
    log: &AuditLog,
    call: Call<Body>,
    service: impl FnOnce(Request<Body>) -> ResponseFuture,
) -> ResponseFuture {
    let Call { method, account, mut request, .. } = call;
    if !method.audited {
        return service(request);
    }
    let caller = request.extensions().get::<Arc<Caller>>().map(|caller| &**caller);
    let info = CallInfo::new(caller, account.remote(), method.name(), request.headers());
    let audited = AuditedCall::new(log.clone(), info);
    request.extensions_mut().insert(Arc::clone(&audited));
    let response = Arc::clone(&audited).scope(service(request));
    Box::pin(async move {
        let Ok(response) = response.await;
        match Status::from_header_map(response.headers()) {
            Some(status) => audited.finish(result_of(&status)),
            None if method.streams() => return Ok(response.map(|body| observe_trailers(body, audited))),
            None => audited.finish(AuditResult::Ok),
        }
        Ok(response)
    })
}

fn observe_trailers(body: Body, audited: Arc<AuditedCall>) -> Body {
    Body::new(body.map_frame(move |frame| {
        if let Some(status) = frame.trailers_ref().and_then(Status::from_header_map) {
            audited.finish(result_of(&status));
        }
        frame
    }))
}

fn result_of(status: &Status) -> AuditResult {
    match status.code() {
        Code::Ok => AuditResult::Ok,
        _ => AuditResult::from(&ApiError::from(status)),
    }
}
