//! The stream and the token for an AMQP connection to a hub.

use std::io;

use http::HeaderValue;

use super::HostClient;
use crate::error::{AzureError, CallTarget};
use crate::secret::Secret;
use crate::transport::AmqpStream;

impl HostClient {
    pub(crate) async fn amqp_stream(&self) -> io::Result<AmqpStream> {
        self.client.transport.connect_amqp(&self.host).await
    }

    pub(crate) async fn amqp_token(&self) -> Result<Secret, AzureError> {
        let place = CallTarget { operation: "put token", host: self.host.clone() };
        let header = self.authorization(&place).await?.header;
        Ok(Secret::new(String::from_utf8_lossy(header.as_bytes()).into_owned()))
    }

    pub(crate) fn invalidate_token(&self, token: &Secret) {
        if let Ok(header) = HeaderValue::from_str(token.expose()) {
            self.credential.invalidate(&header);
        }
    }
}
