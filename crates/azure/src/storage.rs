//! Connections and tokens for a Blob Storage client. `berth-backup` builds the requests.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;

use crate::id::HostName;
use crate::transport::BodyLimit;
use crate::{
    BODY_BYTES_MAX, ClientClock, Cloud, Credential, CredentialError, CredentialLoader, CredentialRef,
    Endpoints, Secret, System, Transport,
};

/// The token scope, which is the same in every cloud.
const SCOPE: &str = "https://storage.azure.com/.default";

/// Returns the domain of a cloud's storage accounts.
pub fn endpoint_suffix(cloud: Cloud) -> &'static str {
    match cloud {
        Cloud::Public => "core.windows.net",
        Cloud::Government => "core.usgovcloudapi.net",
        Cloud::China => "core.chinacloudapi.cn",
    }
}

/// Connections to one storage account.
#[derive(Debug, Clone)]
pub struct AccountTransport {
    pub transport: Arc<Transport>,
    pub host: HostName,
}

impl AccountTransport {
    /// Returns true if requests are sent without TLS.
    pub fn is_plain(&self) -> bool {
        self.transport.is_plain(&self.host)
    }

    /// Sends one request. The caller sets the timeout.
    ///
    /// The body of an error response is replaced with its error code, because it can echo a signature.
    pub async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, String> {
        let limit = |_| BodyLimit::Reject(BODY_BYTES_MAX);
        let received = self.transport.send(&self.host, request.map(Full::new), limit).await?;
        let code = received.headers.get("x-ms-error-code").map(http::HeaderValue::as_bytes);
        let body = if received.status.is_success() { &received.body[..] } else { code.unwrap_or_default() };
        let mut response = Response::new(Bytes::copy_from_slice(body));
        (*response.status_mut(), *response.headers_mut()) = (received.status, received.headers);
        Ok(response)
    }
}

/// Microsoft Entra tokens for Blob Storage.
#[derive(Debug)]
pub struct StorageTokens(Arc<Credential>);

impl StorageTokens {
    pub fn new(reference: &CredentialRef, cloud: Cloud, endpoints: Endpoints) -> Self {
        let clock = Arc::new(System::new());
        Self(match reference {
            // `berth restore` may get its token through a pipe.
            CredentialRef::TokenFile(source) => Credential::bearer(
                Arc::new(crate::StoredToken::new(source.clone(), clock).accepting_pipe()),
                SCOPE,
            ),
            _ => CredentialLoader::new(cloud, endpoints, clock).bearer(reference, SCOPE),
        })
    }

    /// Returns the cached token, or a new one if it is about to expire.
    pub async fn token(&self) -> Result<Secret, CredentialError> {
        let clock: Arc<dyn ClientClock> = Arc::new(System::new());
        let header = self.0.authorization(&clock).await?.header;
        Ok(Secret::new(header.to_str().unwrap_or_default().trim_start_matches("Bearer ").to_owned()))
    }
}
