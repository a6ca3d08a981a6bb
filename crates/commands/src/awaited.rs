//! A word for whoever waits: that no node can be reached is said after a second, and not only at the end.

use std::time::Duration;

use tokio::net::TcpStream;

use crate::screen::Remarks;

/// How long nobody needs a word.
const SILENCE: Duration = Duration::from_secs(1);
/// How long an address may take to accept a connection.
const REACH: Duration = Duration::from_millis(500);

/// Says so, once, where none of these addresses takes a connection a second from now. Ends with the command.
pub(crate) fn tell(endpoints: Vec<String>, timeout: Duration, remarks: Remarks) {
    tokio::spawn(async move {
        tokio::time::sleep(SILENCE).await;
        for endpoint in &endpoints {
            let address = endpoint.strip_prefix("http://").unwrap_or(endpoint).trim_end_matches('/');
            let connection = tokio::time::timeout(REACH, TcpStream::connect(address)).await;
            if connection.is_ok_and(|connection| connection.is_ok()) {
                return;
            }
        }
        let (tried, seconds) = (endpoints.join(", "), timeout.as_secs());
        remarks.line(&format!("Nobody answers at {tried} yet; this goes on trying for up to {seconds} s."));
    });
}
