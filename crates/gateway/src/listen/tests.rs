use std::future::pending;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::body::Frame;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::*;

const WAIT_MAX: Duration = Duration::from_secs(60);

/// An infinite body that signals when it is dropped.
struct EndlessBody(#[expect(dead_code, reason = "dropping the sender is the signal")] oneshot::Sender<()>);

impl Body for EndlessBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(&[b' '; 16_384])))))
    }
}

type TestResponse = Response<Either<Full<Bytes>, EndlessBody>>;

fn empty_response(status: StatusCode) -> TestResponse {
    let mut response = Response::new(Either::Left(Full::default()));
    *response.status_mut() = status;
    response
}

/// Opens a connection that `handler` serves.
async fn connect<F>(
    timeouts: ConnectionTimeouts,
    handler: impl Fn(Request<Incoming>) -> F + Send + 'static,
) -> TcpStream
where
    F: Future<Output = TestResponse> + Send + 'static,
{
    let listener = TcpListener::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let stream = TcpStream::connect(&[listener.local_addr().unwrap()]).await.unwrap();
    let (accepted, _) = listener.accept().await.unwrap();
    tokio::spawn(async move {
        let (_stop, stopped) = watch::channel(false);
        let accepted = open_stream(accepted, None, timeouts.write).await.unwrap();
        let _ = serve_http(
            accepted,
            Connections::new(1).admit().unwrap().usage.clone(),
            timeouts,
            handler,
            stopped,
        )
        .await;
    });
    stream
}

async fn call(stream: &mut TcpStream) -> String {
    stream.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    read_response(stream).await
}

/// Reads the head of the next response. The test responses have no body.
async fn read_response(stream: &mut TcpStream) -> String {
    let mut received = Vec::new();
    while !received.ends_with(b"\r\n\r\n") {
        received.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(received).unwrap()
}

/// Waits until the other side has closed a connection.
async fn wait_for_close(mut stream: TcpStream) {
    let mut received = Vec::new();
    let ended = tokio::time::timeout(WAIT_MAX, stream.read_to_end(&mut received)).await;
    // A reset is fine. It happens if the server had unread data.
    let _ = ended.expect("the connection should have been closed");
}

#[tokio::test]
async fn only_unauthenticated_idle_connections_are_closed() {
    let timeouts = ConnectionTimeouts { authentication: Duration::from_secs(1), write: WAIT_MAX };
    let mut authenticated = connect(timeouts, async |_| empty_response(StatusCode::NOT_FOUND)).await;
    assert!(call(&mut authenticated).await.starts_with("HTTP/1.1 404"));
    let (begin, mut started) = mpsc::channel::<()>(1);
    let end = Arc::new(Semaphore::new(0));
    let ended = Arc::clone(&end);
    let mut slow = connect(timeouts, move |_| {
        let (begin, ended) = (begin.clone(), Arc::clone(&ended));
        async move {
            begin.send(()).await.unwrap();
            ended.acquire().await.unwrap().forget();
            empty_response(StatusCode::OK)
        }
    })
    .await;
    slow.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    started.recv().await.unwrap();

    let silent = connect(timeouts, async |_| empty_response(StatusCode::OK)).await;
    let mut stalled = connect(timeouts, async |_| empty_response(StatusCode::OK)).await;
    stalled.write_all(b"GET / HTTP/1.1\r\nhost:").await.unwrap();
    let mut refused = connect(timeouts, async |_| empty_response(StatusCode::UNAUTHORIZED)).await;
    assert!(call(&mut refused).await.starts_with("HTTP/1.1 401"));
    for anonymous in [silent, stalled, refused] {
        wait_for_close(anonymous).await;
    }
    // These two connections are older than the closed ones.
    assert!(call(&mut authenticated).await.starts_with("HTTP/1.1 404"));
    end.add_permits(1);
    assert!(read_response(&mut slow).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn unread_response_is_dropped() {
    let timeouts = ConnectionTimeouts { authentication: WAIT_MAX, write: Duration::from_millis(100) };
    let (body, dropped) = oneshot::channel();
    let body = std::sync::Mutex::new(Some(body));
    let mut stream = connect(timeouts, move |_| {
        let body = body.lock().unwrap().take();
        async move {
            match body {
                Some(body) => Response::new(Either::Right(EndlessBody(body))),
                None => pending().await,
            }
        }
    })
    .await;
    stream.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    let result = tokio::time::timeout(WAIT_MAX, dropped).await;
    assert!(result.expect("the unread response should have been dropped").is_err());
}
