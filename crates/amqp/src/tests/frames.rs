//! Raw AMQP frames, encoded without the library under test. The process tests share this file.

pub const NULL: &[u8] = &[0x40];
pub const TRUE: &[u8] = &[0x41];
pub const FALSE: &[u8] = &[0x42];
/// Handle of the send link that [`login`] attaches.
pub const SEND: u32 = 2;

pub fn uint(value: u32) -> Vec<u8> {
    [&[0x70][..], &value.to_be_bytes()].concat()
}

pub fn sized(code: u8, content: &[u8]) -> Vec<u8> {
    [&[code][..], &(content.len() as u32).to_be_bytes(), content].concat()
}

pub fn string(text: &str) -> Vec<u8> {
    sized(0xb1, text.as_bytes())
}

pub fn collection(code: u8, items: &[&[u8]]) -> Vec<u8> {
    sized(code, &[&(items.len() as u32).to_be_bytes()[..], &items.concat()].concat())
}

pub fn described(descriptor: u8, value: &[u8]) -> Vec<u8> {
    [&[0x00, 0x53, descriptor], value].concat()
}

pub fn composite(descriptor: u8, fields: &[&[u8]]) -> Vec<u8> {
    described(descriptor, &collection(0xd0, fields))
}

pub fn frame(channel: u8, body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32 + 8).to_be_bytes()[..], &[2, 0, 0, channel], body].concat()
}

pub fn begin(channel: u8) -> Vec<u8> {
    frame(channel, &composite(0x11, &[NULL, &uint(0), &uint(1000), &uint(1000)]))
}

/// Names only the target, and requests settle mode `second`.
pub fn attach_sender(handle: u32, path: &str) -> Vec<u8> {
    let (name, target) = (string(&handle.to_string()), composite(0x29, &[&string(path)]));
    frame(0, &composite(0x12, &[&name, &uint(handle), FALSE, NULL, &[0x50, 1], NULL, &target]))
}

pub fn attach_receiver(handle: u32, path: &str) -> Vec<u8> {
    let (name, source) = (string(&handle.to_string()), composite(0x28, &[&string(path)]));
    frame(0, &composite(0x12, &[&name, &uint(handle), TRUE, NULL, NULL, &source]))
}

/// Allows `total` deliveries since the attach, and requests an echo.
pub fn flow(handle: u32, total: u32) -> Vec<u8> {
    let (zero, window) = (uint(0), uint(1000));
    frame(
        0,
        &composite(
            0x13,
            &[&zero, &window, &zero, &window, &uint(handle), &zero, &uint(total), NULL, FALSE, TRUE],
        ),
    )
}

pub fn transfer(handle: u32, id: u32, more: &[u8], payload: &[u8]) -> Vec<u8> {
    let transfer = composite(0x14, &[&uint(handle), &uint(id), &sized(0xb0, b"tag"), &uint(0), FALSE, more]);
    frame(0, &[&transfer, payload].concat())
}

pub fn send(id: u32, device: &str, body: &[u8]) -> Vec<u8> {
    let to = string(&format!("/devices/{device}/messages/devicebound"));
    let message = [composite(0x73, &[NULL, NULL, &to]), described(0x75, &sized(0xb0, body))].concat();
    let parts = message.chunks(30_000).map(|part| transfer(SEND, id, TRUE, part));
    parts.chain([transfer(SEND, id, FALSE, &[])]).collect::<Vec<_>>().concat()
}

/// The request's message ID is the ulong 7.
pub fn put_token(token: &str) -> Vec<u8> {
    let operation = collection(0xd1, &[&string("operation"), &string("put-token")]);
    let sections =
        [composite(0x73, &[&[0x53, 7]]), described(0x74, &operation), described(0x77, &string(token))];
    transfer(0, 0, FALSE, &sections.concat())
}

/// Opens a connection with 512-byte frames, a session and both CBS links.
pub fn connect() -> Vec<u8> {
    let open = frame(0, &composite(0x10, &[&string("test"), NULL, &uint(512)]));
    [
        b"AMQP\0\x01\0\0".to_vec(),
        open,
        begin(0),
        attach_sender(0, "$cbs"),
        attach_receiver(1, "$cbs"),
        flow(1, 10),
    ]
    .concat()
}

pub fn login(token: &str) -> Vec<u8> {
    [connect(), put_token(token), attach_sender(SEND, "amqps://hub:5671/messages/deviceBound")].concat()
}

/// Returns inputs that must end a connection, each with a part of the expected error.
pub fn violations(token: &str) -> Vec<(&'static str, Vec<u8>)> {
    let anonymous = |frames: Vec<u8>| [connect(), frames].concat();
    let each =
        |count: u32, frames: fn(u32) -> Vec<u8>| (3..3 + count).map(frames).collect::<Vec<_>>().concat();
    let authorized = |count, frames| [login(token), each(count, frames)].concat();
    let mut cases = vec![
        ("bytes per frame", anonymous(vec![0xff, 0xff, 0xff, 0xff, 2, 0, 0, 0])),
        ("header is invalid", anonymous(vec![0, 0, 0, 0, 2, 0, 0, 0])),
        ("header is invalid", anonymous(vec![0, 0, 0, 8, 9, 0, 0, 0])),
        ("bytes per delivery", anonymous(transfer(0, 0, TRUE, &vec![0; 60_000]).repeat(71))),
        ("frames per delivery", anonymous(transfer(0, 0, TRUE, &[]).repeat(4097))),
        ("8 sessions", anonymous(each(8, |channel| begin(channel as u8)))),
        ("4 links", anonymous(each(3, |handle| attach_sender(handle, "unknown")))),
        ("has no link", anonymous(flow(9, 1))),
        ("unread token responses", anonymous(put_token("wrong").repeat(100))),
        ("4096 links", authorized(4096, |handle| attach_sender(handle, "/messages/devicebound"))),
        ("16 receiver links", authorized(16, |handle| attach_receiver(handle, "$cbs"))),
        ("8 partial", authorized(9, |id| [attach_sender(id, "$cbs"), transfer(id, id, TRUE, b"x")].concat())),
    ];
    let values = [
        ("levels deep", (0..3000).fold(NULL.to_vec(), |inner, _| collection(0xd0, &[&inner]))),
        ("levels deep", [0x00, 0x44].repeat(30_000)),
        ("truncated", vec![0xb0, 0xff, 0xff, 0xff, 0xff]),
        ("truncated", sized(0xd0, &[0xff; 4])),
        ("zero-width", sized(0xf0, &[0xff, 0xff, 0xff, 0xff, 0x40])),
        ("4096 values", collection(0xd0, &vec![NULL; 60_000])),
        ("wrong size", vec![0xc0, 0, 0]),
    ];
    for (error, value) in values {
        let info = collection(0xd1, &[&sized(0xb3, b"key"), &value]);
        let close = composite(0x18, &[&composite(0x1d, &[&sized(0xb3, b"error"), NULL, &info])]);
        cases.push((error, anonymous(frame(0, &close))));
        cases.push(("request is malformed", anonymous(transfer(0, 0, FALSE, &described(0x77, &value)))));
    }
    cases
}
