use std::assert_matches;

use fe2o3_amqp::types::definitions::ReceiverSettleMode;
use fe2o3_amqp::types::messaging::MessageId;
use fe2o3_amqp::types::primitives::SimpleValue;
use tokio::time::sleep;

use super::frames::*;
use super::*;

fn sasl(mechanism: &[u8]) -> Vec<u8> {
    sasl_with(mechanism, NULL)
}

/// Logs in as the Azure CLI does, without CBS.
fn plain_login(response: &str) -> Vec<u8> {
    let open = [b"AMQP\0\x01\0\0".to_vec(), frame(0, &composite(0x10, &[&string("az")])), begin(0)].concat();
    [sasl_with(b"PLAIN", &sized(0xb0, response.as_bytes())), open, attach_sender(SEND, SEND_PATH)].concat()
}

fn sasl_with(mechanism: &[u8], response: &[u8]) -> Vec<u8> {
    let mut init = frame(0, &composite(0x41, &[&sized(0xb3, mechanism), response]));
    init[5] = 1;
    [b"AMQP\x03\x01\0\0".to_vec(), init].concat()
}

#[tokio::test]
async fn handshake_suits_each_sdk() {
    for prefix in [Vec::new(), sasl(b"MSSBCBS"), sasl(b"ANONYMOUS")] {
        let responses = Peer::new(&server()).exchange(&[prefix, login("valid")].concat()).await;
        let response = responses.message().sections().clone();
        assert_eq!(response.properties.unwrap().correlation_id, Some(MessageId::Ulong(7)));
        assert_eq!(response.application_properties.unwrap().get("status-code"), Some(&SimpleValue::Int(200)));
        assert_eq!(responses.credit(), Some(256));
        for (frame, _) in responses.0 {
            let Performative::Attach(attach) = frame else { continue };
            assert!(attach.source.is_some() && attach.target.is_some());
            assert_eq!(attach.rcv_settle_mode, ReceiverSettleMode::First);
        }
    }
}

#[tokio::test]
async fn sasl_plain_grants_access_until_the_token_expires() {
    let mut peer = Peer::new(&server());
    peer.exchange(&[plain_login("\0owner@sas.root.hub\0expiring"), send(1, "a", b"")].concat()).await;
    assert_eq!(peer.handler.accept(0).to.device, "a");
    peer.exchange(&[]).await;
    peer.handler.expired.store(true, Ordering::Relaxed);
    assert_eq!(peer.exchange(&send(2, "a", b"")).await.outcomes(), [(2, Some(Condition::Unauthorized))]);
    assert!(peer.exchange(&attach_receiver(3, FEEDBACK_PATH)).await.error().is_some());
}

#[tokio::test]
async fn refused_peer_ends_with_the_reason() {
    for (input, reason) in [
        (plain_login("\0owner\0wrong"), "invalid token"),
        (plain_login("\0valid"), "as the password"),
        ([sasl(b"PLAIN"), login("valid")].concat(), "as the password"),
        ([sasl(b"EXTERNAL"), login("valid")].concat(), "SASL mechanism"),
        (login("wrong"), "invalid token"),
        ([connect(), attach_sender(SEND, "amqps://owner:secret@hub/other")].concat(), "valid token"),
    ] {
        let mut peer = Peer::new(&server());
        peer.exchange(&[input, send(1, "a", b"")].concat()).await;
        assert!(peer.handler.sends.lock().is_empty());
        let error = peer.finish().await.unwrap_err();
        assert!(error.is_refusal() && error.to_string().contains(reason), "{reason}: {error}");
    }
}

#[tokio::test]
async fn only_connections_without_a_token_time_out() {
    let server = Server::new(Limits { token_timeout: Duration::from_secs(1), ..Limits::default() });
    let (silent, mut wrong, mut idle) =
        (Peer::new(&server), Peer::new(&server), Peer::login(&server, "valid").await);
    let responses = wrong.exchange(&[login("wrong"), send(1, "a", b"")].concat()).await;
    assert_eq!(responses.message().property("status-code").unwrap(), "401");
    assert_eq!(responses.error().unwrap().condition, Condition::Unauthorized);
    assert!(wrong.handler.sends.lock().is_empty());
    assert_matches!(silent.task.await.unwrap(), Err(ConnectionError::TokenTimeout));
    assert_matches!(wrong.task.await.unwrap(), Err(ConnectionError::Unauthorized(_)));
    idle.exchange(&send(1, "a", b"")).await;
    assert_eq!(idle.handler.accept(0).to.device, "a");
}

#[tokio::test]
async fn expired_token_rejects_messages_until_renewal() {
    let mut peer = Peer::login(&server(), "expiring").await;
    peer.handler.expired.store(true, Ordering::Relaxed);
    assert_eq!(peer.exchange(&send(1, "a", b"")).await.outcomes(), [(1, Some(Condition::Unauthorized))]);
    assert!(peer.exchange(&attach_receiver(3, FEEDBACK_PATH)).await.error().is_some());
    peer.exchange(&[put_token("valid"), put_token("wrong"), send(2, "b", b"")].concat()).await;
    assert_eq!(peer.handler.accept(0).to.device, "b");
}

#[tokio::test]
async fn sends_start_in_order_and_settle_independently() {
    let mut peer = Peer::login(&server(), "valid").await;
    peer.exchange(&(0..100).flat_map(|id| send(id, "a#+", &[id as u8])).collect::<Vec<_>>()).await;
    for id in (0..100).rev() {
        let expected = Message::new([id as u8]).with_to(&Address::device("a#+"));
        assert_eq!(peer.handler.accept(id as usize).message, expected);
        assert_eq!(peer.exchange(&[]).await.outcomes(), [(id, None)]);
    }
}

#[tokio::test]
async fn invalid_message_leaves_the_link_usable() {
    let mut peer = Peer::login(&server(), "valid").await;
    for (input, condition) in [
        (send(1, "a", &vec![0; MESSAGE_BYTES_MAX + 1]), Condition::TooLarge),
        (send(1, "a", &vec![0; 5 << 20]), Condition::TooLarge),
        (send(1, "", b""), Condition::InvalidField),
        (transfer(SEND, 1, FALSE, &[0x00, 0x44].repeat(30_000)), Condition::InvalidField),
    ] {
        assert_eq!(peer.exchange(&input).await.outcomes(), [(1, Some(condition))]);
    }
    peer.exchange(&send(2, "a", &vec![0; MESSAGE_BYTES_MAX])).await;
    assert_eq!(peer.handler.accept(0).message.size(), MESSAGE_BYTES_MAX);
}

#[tokio::test]
async fn stop_settles_all_messages_first() {
    let server = server();
    let mut peer = Peer::login(&server, "valid").await;
    peer.exchange(&send(0, "a", b"")).await;
    server.stop();
    assert_eq!(peer.exchange(&[]).await.credit(), Some(0));
    peer.exchange(&send(1, "a", b"in transit")).await;
    sleep(Duration::from_millis(300)).await;
    let settled = std::time::Instant::now();
    peer.handler.accept(0);
    peer.handler.accept(0);
    let responses = peer.exchange(&[]).await;
    assert_eq!((responses.outcomes(), responses.credit()), (vec![(0, None), (1, None)], None));
    let mut error = responses.error();
    while error.is_none() && !peer.task.is_finished() {
        error = peer.exchange(&[]).await.error();
    }
    assert_eq!(error.unwrap().condition.as_str(), "amqp:link:detach-forced");
    assert!(settled.elapsed() >= Duration::from_millis(250), "the session ended together with the outcomes");
    assert!(server.stopped().now_or_never().is_none());
    peer.finish().await.unwrap();
    server.stopped().await;
}

#[tokio::test]
async fn feedback_follows_credit_and_reports_settlements() {
    let mut peer = Peer::login(&server(), "valid").await;
    let (sender, settlements) = std::sync::mpsc::channel();
    let batch = |id: u32| Message::new(vec![id as u8; 2000]).with_user_id("hub");
    peer.handler.feedback.lock().extend((1..=4).map(|id| {
        let sender = sender.clone();
        Feedback::new(batch(id), move |settlement| sender.send((id, settlement)).unwrap())
    }));
    peer.exchange(&attach_receiver(3, FEEDBACK_PATH)).await;
    for id in 1..=4 {
        let responses = peer.exchange(&flow(3, id)).await;
        assert_eq!(responses.message(), batch(id));
        for (frame, payload) in responses.0 {
            let Performative::Transfer(transfer) = frame else { continue };
            assert!(8 + serde_amqp::to_vec(&transfer).unwrap().len() + payload.len() <= 512);
            assert_eq!(transfer.delivery_tag.unwrap().len(), 16);
        }
    }
    let settle = |first, last, state| {
        frame(0, &composite(0x15, &[TRUE, &uint(first), &uint(last), FALSE, &composite(state, &[])]))
    };
    // The .NET SDK waits for a confirmation, and expects `accepted` for a release too.
    let confirmations = peer.exchange(&[settle(1, 2, 0x24), settle(3, 3, 0x26)].concat()).await;
    assert_eq!(confirmations.outcomes(), [(1, None), (3, None)]);
    let expected = [(1, Settlement::Accepted), (2, Settlement::Accepted), (3, Settlement::Released)];
    assert_eq!(settlements.try_iter().collect::<Vec<_>>(), expected);
    peer.finish().await.unwrap();
    assert_eq!(settlements.try_recv(), Ok((4, Settlement::Released)));
}
