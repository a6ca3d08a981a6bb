//! Prints an early notice if no node is reachable, so that the user does not wait in silence for the timeout.

use std::time::Duration;

use berth_io::connect::connect_once;

use crate::screen::StderrHandle;

const NOTICE_DELAY: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Spawns a task that prints one notice if no endpoint accepts a connection after [`NOTICE_DELAY`].
pub(crate) fn spawn(endpoints: Vec<String>, timeout: Duration, stderr: StderrHandle) {
    tokio::spawn(async move {
        tokio::time::sleep(NOTICE_DELAY).await;
        for endpoint in &endpoints {
            let address = endpoint.rsplit("://").next().unwrap_or(endpoint).trim_end_matches('/');
            let connection = tokio::time::timeout(CONNECT_TIMEOUT, connect_once(address)).await;
            if connection.is_ok_and(|connection| connection.is_ok()) {
                return;
            }
        }
        let (addresses, seconds) = (endpoints.join(", "), timeout.as_secs());
        stderr.line(&format!("Cannot connect to {addresses} yet; retrying for up to {seconds} s."));
    });
}
