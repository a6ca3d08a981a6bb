use std::assert_matches;

use proptest::collection::vec;
use proptest::prelude::*;

use super::frames::*;
use super::*;

#[tokio::test]
async fn violation_ends_only_its_own_connection() {
    let server = server();
    let mut bystander = Peer::login(&server, "valid").await;
    for (expected, input) in violations("valid") {
        let mut peer = Peer::new(&server);
        let responses = peer.exchange(&input).await;
        assert_matches!(responses.0.last(), Some((Performative::Close(_), _)), "{expected}");
        let error = peer.finish().await.unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
        assert_eq!(server.buffered_bytes(), 0);
    }
    bystander.exchange(&send(1, "a", b"")).await;
    bystander.handler.accept(0);
    assert_eq!(bystander.exchange(&[]).await.outcomes(), [(1, None)]);
}

#[tokio::test]
async fn message_beyond_the_credit_is_throttled_and_the_link_goes_on() {
    let server = Server::new(Limits { link_credit: 2, ..Limits::default() });
    let mut peer = Peer::login(&server, "valid").await;
    let responses = peer.exchange(&[1, 2, 3].map(|id| send(id, "a", b"")).concat()).await;
    assert_eq!(responses.outcomes(), [(3, Some(Condition::Throttled))]);
    assert_eq!(peer.handler.sends.lock().len(), 2);

    peer.handler.accept(0);
    let responses = peer.exchange(&[]).await;
    assert_eq!((responses.outcomes(), responses.credit()), (vec![(1, None)], Some(1)));
    assert_eq!(peer.exchange(&send(4, "a", b"")).await.outcomes(), []);
}

#[tokio::test]
async fn peer_that_never_reads_is_blocked_and_then_closed() {
    let (mut stream, remote) = tokio::io::duplex(1024);
    let server = Server::new(Limits { write_timeout: Duration::from_millis(100), ..Limits::default() });
    let task = tokio::spawn(server.serve(Box::new(remote), Arc::new(TestHandler::default())));
    assert!(stream.write_all(&[login("valid"), flow(1, 10).repeat(5000)].concat()).await.is_err());
    assert_matches!(task.await.unwrap(), Err(ConnectionError::WriteTimeout));
}

#[tokio::test]
async fn connections_share_the_byte_budget() {
    let server = Server::new(Limits { budget_bytes: 140_000, ..Limits::default() });
    let (mut peers, mut outcomes) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        let mut peer = Peer::login(&server, "valid").await;
        let responses = peer.exchange(&send(1, "a", &vec![0; 60_000])).await;
        outcomes.push((responses.outcomes(), responses.credit()));
        peers.push(peer);
    }
    assert_eq!(outcomes, [(vec![], None), (vec![], None), (vec![(1, Some(Condition::Throttled))], Some(1))]);
    assert_eq!(peers[2].exchange(&send(2, "a", b"small")).await.credit(), None);
    for peer in &peers[..2] {
        peer.handler.accept(0);
    }
    peers[0].exchange(&[]).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(peers[2].exchange(&[]).await.credit(), Some(1));
}

fn any_frame() -> impl Strategy<Value = Vec<u8>> {
    let path = prop::sample::select(vec![CBS_PATH, SEND_PATH, FEEDBACK_PATH, "unknown"]);
    (0..16, 0..5u32, any::<u32>(), path).prop_map(|(kind, handle, number, path)| match kind {
        0 => begin(handle as u8),
        1 => attach_sender(handle + 2, path),
        2 => attach_receiver(handle + 2, path),
        3 => flow(handle, number),
        4 => transfer(handle, number, TRUE, b"part"),
        5 => frame(0, &composite(0x15, &[TRUE, &uint(number), &uint(handle), TRUE])),
        6 => frame(0, &composite(0x16, &[&uint(handle)])),
        7 => frame(0, &composite(0x17, &[])),
        8 => put_token("valid"),
        _ => send(number, "a", b"body"),
    })
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn corrupt_conversation_stays_within_limits(frames in vec(any_frame(), 0..12), edits in vec(any::<(usize, u8)>(), 0..3)) {
        let mut input = [login("valid"), frames.concat()].concat();
        for (position, byte) in edits {
            let position = position % input.len();
            input[position] = byte;
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let server = Server::new(Limits { link_credit: 4, ..Limits::default() });
            let mut peer = Peer::new(&server);
            peer.exchange(&input).await;
            let links: Vec<u64> = peer.handler.sends.lock().iter().map(|(delivery, _)| delivery.link).collect();
            assert!(links.chunk_by(u64::eq).all(|sends| sends.len() <= 4));
            let _ = peer.finish().await;
            assert_eq!(server.buffered_bytes(), 0);
        });
    }
}
