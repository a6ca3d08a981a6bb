use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::raft::tests::{WAIT_TIMEOUT, free_address, until};

/// The answers by name. A lookup of an absent name blocks, and an empty answer is a failure.
static ZONE: Mutex<BTreeMap<String, Vec<SocketAddr>>> = Mutex::new(BTreeMap::new());
static NAMES: PeerNames = PeerNames::new(|name| {
    loop {
        let answer = ZONE.lock().get(name).cloned();
        match answer {
            Some(answer) if answer.is_empty() => return Err(io::Error::other("the server failed")),
            Some(answer) => return Ok(answer),
            None => std::thread::sleep(Duration::from_millis(5)),
        }
    }
});

fn publish(name: &str, addresses: &[SocketAddr]) {
    ZONE.lock().insert(name.to_owned(), addresses.to_vec());
}

fn silence(name: &str) {
    ZONE.lock().remove(name);
}

async fn listen() -> (TcpListener, SocketAddr) {
    let address = free_address().parse().unwrap();
    (TcpListener::bind(address).await.unwrap(), address)
}

/// Connects to `name`, and returns both ends of the connection that `listener` accepts.
async fn connect(name: &str, listener: &TcpListener) -> (Box<dyn PeerIo>, TcpStream) {
    let both = async { (NAMES.connect(name.to_owned()).await.unwrap(), listener.accept().await.unwrap().0) };
    tokio::time::timeout(WAIT_TIMEOUT, both).await.unwrap()
}

#[tokio::test]
async fn silent_name_leads_to_the_address_that_accepted() {
    let (name, (listener, address)) = ("silent:1", listen().await);
    let refusing = free_address().parse().unwrap();
    publish(name, &[refusing, address]);
    connect(name, &listener).await;

    silence(name);
    let _stranger = TcpListener::bind(refusing).await.unwrap();
    connect(name, &listener).await;
}

#[tokio::test]
async fn unknown_name_fails_with_the_resolvers_error() {
    publish("unknown:1", &[]);
    let error = NAMES.connect("unknown:1".to_owned()).await.err().unwrap();
    assert_eq!(error.to_string(), "the server failed");
}

#[tokio::test]
async fn answer_after_a_cancelled_dial_is_remembered() {
    let (name, (listener, address)) = ("slow:1", listen().await);
    assert!(tokio::time::timeout(Duration::ZERO, NAMES.connect(name.to_owned())).await.is_err());
    publish(name, &[address]);
    until("the answer arrives", || NAMES.with_record(name, |record| record.answer == [address])).await;

    silence(name);
    connect(name, &listener).await;
}

#[tokio::test]
async fn new_answer_ends_a_connection_to_the_old_address() {
    let (name, (old, old_address), (new, new_address)) = ("moved:1", listen().await, listen().await);
    publish(name, &[old_address]);
    connect(name, &old).await;
    publish(name, &[]);
    let (mut stale, _accepted) = connect(name, &old).await;

    publish(name, &[new_address]);
    let error = tokio::time::timeout(WAIT_TIMEOUT, stale.read_u8()).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("no longer resolves"), "{error}");
    connect(name, &new).await;
}

#[tokio::test]
async fn same_answer_contradicts_nothing() {
    let (name, address) = ("same:1", free_address().parse().unwrap());
    publish(name, &[free_address().parse().unwrap(), address]);
    let contradiction = NAMES.await_contradiction(name.to_owned(), address);
    assert!(tokio::time::timeout(PATIENCE, contradiction).await.is_err());
}
