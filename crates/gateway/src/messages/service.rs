//! Serves AMQP connections, both from the AMQP listener and from WebSocket upgrades.

use std::sync::Arc;
use std::time::Duration;

use berth_amqp::{
    Condition, Delivery, Feedback, Grant, Handler, Io, Limits, Outcome, Refusal, Server, websocket,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use http::{Request, Response};
use hyper::body::Incoming;
use tokio::time::Instant;

use super::authorize::authorize;
use super::failure::not_queued;
use super::order::{DeviceQueues, WAITING_MAX};
use super::send::MessageSend;
use super::share::CreditShares;
use crate::config::GatewayLimits;
use crate::error::{GatewayError, HubErrorCode};
use crate::feedback::MergedFeedback;
use crate::handler::RequestHandler;
use crate::listen::{ConnectionResult, GaugeGuard, Upgrade};
use crate::refusals::Refused;

/// Caps `timeout_seconds` for messages, so that a graceful stop can settle them all.
const SEND_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// Clones share the server and its memory budget.
#[derive(Clone)]
pub(crate) struct MessageService {
    server: Server,
    handler: Arc<dyn Handler>,
}

struct MessageHandler {
    gateway: Arc<RequestHandler>,
    queues: Arc<DeviceQueues>,
    shares: Arc<CreditShares>,
    feedback: MergedFeedback,
}

impl MessageService {
    pub(crate) fn new(gateway: Arc<RequestHandler>, limits: &GatewayLimits) -> Self {
        let server = Server::new(Limits {
            link_credit: u32::try_from(limits.messages).unwrap_or(u32::MAX),
            budget_bytes: limits.message_buffer_mib.saturating_mul(1 << 20),
            ..Limits::default()
        });
        let handler = MessageHandler {
            queues: Arc::default(),
            shares: Arc::new(CreditShares::new(limits.messages)),
            feedback: MergedFeedback::new(Arc::clone(&gateway)),
            gateway,
        };
        Self { server, handler: Arc::new(handler) }
    }

    pub(crate) async fn serve(self, stream: Box<dyn Io>) -> ConnectionResult {
        Ok(self.server.serve(stream, self.handler).await?)
    }

    /// Responds to a WebSocket handshake. The listener then runs AMQP on the connection.
    pub(crate) fn upgrade(self, mut request: Request<Incoming>) -> Response<Bytes> {
        match websocket::accept(&mut request) {
            Ok((mut response, stream)) => {
                response.extensions_mut().insert(Upgrade::new(async { self.serve(stream.await?).await }));
                response.map(|()| Bytes::new())
            }
            Err(refusal) => {
                let mut response =
                    GatewayError::new(HubErrorCode::ArgumentInvalid, &refusal.description).into_response();
                response.extensions_mut().insert(Refused(refusal.description));
                response
            }
        }
    }

    /// Withdraws all credit. Each connection closes when its messages are settled.
    pub(crate) fn stop(&self) {
        self.server.stop();
    }
}

impl std::fmt::Debug for MessageService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MessageService").finish_non_exhaustive()
    }
}

impl Handler for MessageHandler {
    fn authorize(&self, token: String) -> BoxFuture<'static, Result<Grant, Refusal>> {
        Box::pin(authorize(Arc::clone(&self.gateway), token))
    }

    fn send(&self, delivery: Delivery) -> BoxFuture<'static, Outcome> {
        let (gateway, shares) = (Arc::clone(&self.gateway), Arc::clone(&self.shares));
        // The server calls this method in arrival order, but polls the futures in any order.
        let Some(ticket) = self.queues.enqueue(&delivery.to.device) else {
            gateway.proxy.metrics.record_shed("one_device");
            let problem = format!("{WAITING_MAX} messages are already waiting for this device");
            let refusal = not_queued(Condition::Throttled, problem);
            self.refused(&refusal);
            return Box::pin(std::future::ready(Outcome::Rejected(refusal)));
        };
        let arrived = Instant::now();
        let deadline = arrived + gateway.timeout.min(SEND_TIMEOUT_MAX);
        Box::pin(async move {
            let metrics = &gateway.proxy.metrics.messages;
            let _in_flight = GaugeGuard::new(&metrics.in_flight);
            let result =
                MessageSend::new(&gateway.proxy, &shares, &delivery, ticket, (arrived, deadline)).run().await;
            if let Err(refusal) = &result {
                tracing::debug!(device = delivery.to.device, %refusal, "message was rejected");
            }
            metrics.record(result.as_ref().err().map(|refusal| &refusal.condition));
            result.into()
        })
    }

    fn feedback(&self) -> BoxStream<'static, Feedback> {
        self.feedback.listen()
    }

    fn refused(&self, refusal: &Refusal) {
        tracing::debug!(%refusal, "message was rejected");
        self.gateway.proxy.metrics.messages.record(Some(&refusal.condition));
    }
}
