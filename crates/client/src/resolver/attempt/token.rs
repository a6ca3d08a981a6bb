//! Encodes an attempt, so that the agent keeps no state between the requests of one call.

use std::time::Duration;

use berth_proto::v1;
use prost::Message;
use tokio::time::Instant;

use super::Attempt;
use crate::resolver::response::{Source, decode_found};

const SOURCES: [Source; 4] = [Source::Linearizable, Source::Bounded, Source::LastKnown, Source::Dps];

/// Times are in milliseconds since the Unix epoch, because another process may decode them.
#[derive(Message)]
struct Token {
    #[prost(message, required, tag = "1")]
    at: v1::LookupResult,
    #[prost(uint32, tag = "2")]
    source: u32,
    /// Absent if the age is unknown.
    #[prost(uint64, optional, tag = "3")]
    age_ms: Option<u64>,
    #[prost(string, optional, tag = "4")]
    previous_hub: Option<String>,
    #[prost(bool, tag = "5")]
    has_tried_previous_hub: bool,
    #[prost(uint32, tag = "6")]
    runs: u32,
    #[prost(uint32, tag = "7")]
    backoffs: u32,
    #[prost(bool, tag = "8")]
    retried_immediately: bool,
    #[prost(uint64, tag = "9")]
    started: u64,
    #[prost(uint64, optional, tag = "10")]
    offline_since: Option<u64>,
    #[prost(uint64, optional, tag = "11")]
    awaited_since: Option<u64>,
    #[prost(uint64, tag = "12")]
    call_started: u64,
    #[prost(enumeration = "v1::OperationKind", tag = "13")]
    kind: i32,
    #[prost(bool, tag = "14")]
    accept_loss: bool,
}

impl Attempt {
    /// Returns the bytes that [`Attempt::decode`] reads.
    pub fn encode(&self) -> Vec<u8> {
        let now_ms = unix_ms();
        let time = |instant: Instant| now_ms.saturating_sub(instant.elapsed().as_millis() as u64);
        let at = &self.at;
        let token = Token {
            at: v1::LookupResult {
                device_id: at.device_id.clone(),
                hub: at.hub.clone(),
                stamp: at.stamp.clone(),
                hub_state: at.hub_state.into(),
                epoch: at.epoch,
                revision: at.revision,
                r#move: at.moving.as_ref().map(v1::Move::from),
                doubt: at.doubt.unwrap_or_default().into(),
                ..Default::default()
            },
            kind: self.kind.into(),
            accept_loss: self.accept_loss,
            source: at.source as u32,
            age_ms: at.age.as_millis().try_into().ok(),
            previous_hub: self.previous_hub.clone(),
            has_tried_previous_hub: self.has_tried_previous_hub,
            runs: self.runs,
            backoffs: self.backoffs,
            retried_immediately: self.retried_immediately,
            started: time(self.started),
            offline_since: self.offline_since.map(time),
            awaited_since: self.awaited_since.map(time),
            call_started: time(self.call_started),
        };
        token.encode_to_vec()
    }

    /// Returns `None` if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let token = Token::decode(bytes).ok().filter(|token| !token.at.hub.is_empty())?;
        let (now, now_ms) = (Instant::now(), unix_ms());
        let instant =
            |ms: u64| now.checked_sub(Duration::from_millis(now_ms.saturating_sub(ms))).unwrap_or(now);
        let (device_id, source) = (token.at.device_id.clone(), *SOURCES.get(token.source as usize)?);
        let age = token.age_ms.map_or(Duration::MAX, Duration::from_millis);
        Some(Self {
            kind: token.kind(),
            accept_loss: token.accept_loss,
            at: decode_found(&device_id, token.at, source, age),
            previous_hub: token.previous_hub,
            has_tried_previous_hub: token.has_tried_previous_hub,
            runs: token.runs,
            backoffs: token.backoffs,
            retried_immediately: token.retried_immediately,
            call_started: instant(token.call_started),
            started: instant(token.started),
            offline_since: token.offline_since.map(instant),
            awaited_since: token.awaited_since.map(instant),
        })
    }
}

fn unix_ms() -> u64 {
    berth_host::since_epoch().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resolver::response::{Moving, Resolved};

    #[tokio::test]
    async fn token_keeps_the_mapping_and_the_history() {
        let moving = Moving {
            migration: "migrations/7".into(),
            from: "hub-a".into(),
            to: "hub-b".into(),
            phase: v1::MemberPhase::Arrived,
            retry_after: Some(Duration::from_millis(250)),
            returning: true,
            holds_messages: true,
        };
        let ages = [Duration::ZERO, Duration::from_millis(5), Duration::from_secs(90), Duration::MAX];
        for (source, age) in SOURCES.into_iter().zip(ages) {
            let at = Resolved {
                device_id: "a:b%c#1".into(),
                hub: "hub-b".into(),
                stamp: "s-1".into(),
                hub_state: v1::AcceptState::Offline,
                epoch: 3,
                revision: 4,
                moving: Some(moving.clone()),
                doubt: Some(v1::Doubt::Returning),
                source,
                age,
            };
            let long_ago = Instant::now().checked_sub(Duration::from_secs(7));
            let sent = Attempt {
                previous_hub: Some("hub-a".into()),
                has_tried_previous_hub: true,
                kind: v1::OperationKind::Message,
                accept_loss: true,
                runs: 5,
                backoffs: 2,
                retried_immediately: true,
                offline_since: long_ago,
                call_started: long_ago.unwrap(),
                ..Attempt::new(at)
            };
            let received = Attempt::decode(&sent.encode()).unwrap();
            assert!(received.offline_since.unwrap().elapsed() > Duration::from_secs(6));
            assert!(received.call_started.elapsed() > Duration::from_secs(6));
            let Attempt { started, call_started, offline_since, .. } = sent;
            assert_eq!(Attempt { started, call_started, offline_since, ..received }, sent);
        }
        assert_eq!(Attempt::decode(b""), None);
    }
}
