use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::*;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The answers by name. A lookup of an absent name blocks, and an empty answer is a failure.
static ZONE: Mutex<BTreeMap<String, Vec<SocketAddr>>> = Mutex::new(BTreeMap::new());
static NAMES: Names = Names::new(look_up_in_zone, PATIENCE, |_| {});

fn look_up_in_zone(name: &str) -> io::Result<Vec<SocketAddr>> {
    loop {
        let answer = ZONE.lock().get(name).cloned();
        match answer {
            Some(answer) if answer.is_empty() => return Err(io::Error::other("the server failed")),
            Some(answer) => return Ok(answer),
            None => std::thread::sleep(Duration::from_millis(5)),
        }
    }
}

fn publish(name: &str, addresses: &[SocketAddr]) {
    ZONE.lock().insert(name.to_owned(), addresses.to_vec());
}

fn silence(name: &str) {
    ZONE.lock().remove(name);
}

async fn listen() -> (TcpListener, SocketAddr) {
    let (socket, address) = bind();
    (socket.listen(8).unwrap(), address)
}

/// The port refuses connections until the socket listens.
fn bind() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// Returns an address that drops packets, because its accept queue is full.
async fn listen_silently() -> (impl Sized, SocketAddr) {
    let (socket, address) = bind();
    let listener = socket.listen(0).unwrap();
    ((listener, TcpStream::connect(address).await.unwrap()), address)
}

/// Connects to `name`, and returns both ends of the connection that `listener` accepts.
async fn connect(name: &str, listener: &TcpListener) -> (Box<dyn Stream>, TcpStream) {
    let both = async {
        (NAMES.connect(name).await.unwrap().until_contradicted().unwrap(), listener.accept().await.unwrap().0)
    };
    tokio::time::timeout(WAIT_TIMEOUT, both).await.unwrap()
}

#[tokio::test]
async fn silent_name_leads_to_the_address_that_accepted() {
    let (name, (listener, address)) = ("silent:1", listen().await);
    let (socket, refusing) = bind();
    publish(name, &[refusing, address]);
    connect(name, &listener).await;

    silence(name);
    let _stranger = socket.listen(8).unwrap();
    connect(name, &listener).await;
}

#[tokio::test]
async fn order_of_an_answer_outranks_the_address_that_accepted() {
    let name = "hung:1";
    let (_hung, hung) = listen().await;
    let (listener, address) = listen().await;
    publish(name, &[hung]);
    NAMES.connect(name).await.unwrap();

    publish(name, &[address, hung]);
    // The dial's own lookup can be late on a busy machine.
    NAMES.resolve(name).await.unwrap();
    connect(name, &listener).await;
}

#[tokio::test]
async fn unknown_name_fails_with_the_resolvers_error() {
    publish("unknown:1", &[]);
    let error = io::Error::from(NAMES.connect("unknown:1").await.err().unwrap());
    assert_eq!(error.to_string(), "the server failed");
}

#[tokio::test]
async fn answer_after_a_cancelled_dial_is_remembered() {
    let (name, (listener, address)) = ("slow:1", listen().await);
    assert!(tokio::time::timeout(Duration::ZERO, NAMES.connect(name)).await.is_err());
    publish(name, &[address]);
    while NAMES.with_record(name, |record| record.answer != [address]) {
        tokio::task::yield_now().await;
    }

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
    let (name, address) = ("same:1", bind().1);
    publish(name, &[bind().1, address]);
    let contradiction = NAMES.await_contradiction(name.to_owned(), address);
    assert!(tokio::time::timeout(PATIENCE, contradiction).await.is_err());
}

#[tokio::test]
async fn last_of_many_silent_addresses_accepts() {
    let (_silent, silent) = listen_silently().await;
    let (listener, address) = listen().await;
    publish("many:1", &[[silent; 20].as_slice(), &[address]].concat());
    connect("many:1", &listener).await;
}

#[tokio::test]
async fn late_answer_replaces_a_silent_address() {
    let name = "late:1";
    let (_silent, silent) = listen_silently().await;
    let (listener, address) = listen().await;
    NAMES.with_record(name, |record| record.answer = vec![silent]);
    tokio::join!(connect(name, &listener), async {
        while NAMES.with_record(name, |record| record.warned_at.is_none()) {
            tokio::task::yield_now().await;
        }
        publish(name, &[address]);
    });
}
