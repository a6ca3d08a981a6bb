//! Protocol headers, optional SASL and the open frames.

use std::time::Duration;

use fe2o3_amqp::types::definitions::MIN_MAX_FRAME_SIZE;
use fe2o3_amqp::types::performatives::Open;
use fe2o3_amqp::types::primitives::{Array, Symbol};
use fe2o3_amqp::types::sasl::{SaslCode, SaslInit, SaslMechanisms, SaslOutcome};
use serde_amqp::serde::de::DeserializeOwned;

use super::error::{ConnectionError, Result};
use super::session::SESSIONS_MAX;
use super::transport::{AMQP_FRAME, FRAME_BYTES_MAX, SASL_FRAME, Transport};
use super::{Grant, Handler};
use crate::{Condition, Refusal, guard};

const AMQP_HEADER: &[u8] = b"AMQP\x00\x01\x00\x00";
const SASL_HEADER: &[u8] = b"AMQP\x03\x01\x00\x00";
/// The first two leave authentication to CBS. The Python SDK uses the first, and the Azure CLI the last.
const MECHANISMS: [&str; 3] = ["MSSBCBS", "ANONYMOUS", "PLAIN"];
const HEARTBEAT_MIN: Duration = Duration::from_millis(100);
/// The server has no idle timeout. It always sends heartbeats, so that TCP detects a dead peer.
const HEARTBEAT_MAX: Duration = Duration::from_secs(60);

/// Negotiated connection parameters.
#[derive(Clone, Copy)]
pub(super) struct Negotiated {
    pub frame_bytes: usize,
    pub heartbeat: Duration,
}

/// Returns a grant if the peer sent its token during SASL.
pub(super) async fn accept(
    transport: &mut Transport,
    handler: &dyn Handler,
) -> Result<(Negotiated, Option<Grant>)> {
    let (mut header, mut grant) = (transport.protocol_header().await?, None);
    if header == SASL_HEADER {
        grant = sasl(transport, handler).await?;
        header = transport.protocol_header().await?;
    }
    transport.output.raw(AMQP_HEADER);
    if header != AMQP_HEADER {
        return Err(ConnectionError::Protocol("the protocol header is not AMQP 1.0"));
    }
    let peer: Open = receive(transport, AMQP_FRAME).await?;
    let open = Open {
        container_id: "berth".into(),
        hostname: None,
        max_frame_size: (FRAME_BYTES_MAX as u32).into(),
        channel_max: (SESSIONS_MAX as u16 - 1).into(),
        idle_time_out: None,
        outgoing_locales: None,
        incoming_locales: None,
        offered_capabilities: None,
        desired_capabilities: None,
        properties: None,
    };
    transport.output.send(0, &open)?;
    let idle_ms = peer.idle_time_out.filter(|ms| *ms > 0).unwrap_or(u32::MAX);
    let negotiated = Negotiated {
        frame_bytes: usize::from(peer.max_frame_size).clamp(MIN_MAX_FRAME_SIZE, FRAME_BYTES_MAX),
        heartbeat: Duration::from_millis(u64::from(idle_ms / 2)).clamp(HEARTBEAT_MIN, HEARTBEAT_MAX),
    };
    Ok((negotiated, grant))
}

async fn sasl(transport: &mut Transport, handler: &dyn Handler) -> Result<Option<Grant>> {
    transport.output.raw(SASL_HEADER);
    let offer = SaslMechanisms { sasl_server_mechanisms: Array(MECHANISMS.map(Symbol::from).to_vec()) };
    transport.output.frame(SASL_FRAME, 0, &offer, &[])?;
    let init: SaslInit = receive(transport, SASL_FRAME).await?;
    let unauthorized = |problem| Err(Refusal::new(Condition::Unauthorized, problem));
    let result = match init.mechanism.as_str() {
        "PLAIN" => match password(&init) {
            Some(token) => handler.authorize(token.to_owned()).await.map(Some),
            None => {
                unauthorized("SASL PLAIN needs a user name, and a shared access signature as the password")
            }
        },
        mechanism if MECHANISMS.contains(&mechanism) => Ok(None),
        _ => unauthorized("the SASL mechanism must be MSSBCBS, ANONYMOUS or PLAIN"),
    };
    let code = match result.as_ref().map_err(|refusal| &refusal.condition) {
        Ok(_) => SaslCode::Ok,
        Err(Condition::Throttled | Condition::Timeout | Condition::Internal) => SaslCode::SysTemp,
        Err(_) => SaslCode::Auth,
    };
    transport.output.frame(SASL_FRAME, 0, &SaslOutcome { code, additional_data: None }, &[])?;
    result.map_err(ConnectionError::Unauthorized)
}

/// Returns the last of the three fields of SASL PLAIN (RFC 4616). The token names its policy, so the user adds nothing.
fn password(init: &SaslInit) -> Option<&str> {
    str::from_utf8(init.initial_response.as_ref()?).ok()?.splitn(3, '\0').nth(2)
}

async fn receive<T: DeserializeOwned>(transport: &mut Transport, kind: u8) -> Result<T> {
    loop {
        match transport.exchange(true).await? {
            Some(frame) if frame.kind != kind => {
                return Err(ConnectionError::Protocol("a frame has the wrong type"));
            }
            Some(frame) if !frame.body.is_empty() => return Ok(guard::decode_first(&frame.body)?.0),
            _ => {}
        }
    }
}
