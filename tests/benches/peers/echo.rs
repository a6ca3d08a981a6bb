//! A bare tonic service that decodes each lookup and returns one recorded response.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use berth_proto::v1;
use prost::Message;

use crate::directory::lookup_request;
use crate::load::{self, Call};
use crate::server::Server;

pub struct Echo {
    address: String,
    _server: Server,
}

impl Echo {
    pub fn start(binary: &str, response: &v1::LookupResponse) -> Self {
        let response = response.encode_to_vec();
        let mut server = Server::spawn(
            Command::new(binary)
                .args(["bench-echo", "--echoed=messages", "--method=lookup"])
                .arg(format!("--answer-bytes={}", response.len()))
                .stdin(Stdio::piped())
                .stdout(Stdio::piped()),
        );
        server.0.stdin.as_mut().unwrap().write_all(&response).unwrap();
        let address = BufReader::new(server.0.stdout.take().unwrap()).lines().next();
        Self { address: address.expect("the echo service exited").unwrap(), _server: server }
    }

    pub fn lookup(&self) -> Call {
        load::call_on(load::channels(&self.address), async |channel, devices| {
            let call = load::unary(channel, "/berth.bench.Echo/Call", lookup_request(devices[0]));
            let response: v1::LookupResponse = call.await.unwrap();
            assert!(response.result.is_some());
        })
    }
}
