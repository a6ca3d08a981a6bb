//! Requests tokens for managed and workload identities through `azure_identity`.

use std::sync::Arc;
use std::time::Duration;

use azure_core::cloud::CloudConfiguration;
use azure_core::credentials::TokenCredential;
use azure_core::error::ErrorKind;
use azure_core::http::headers::Headers;
use azure_core::http::{AsyncRawResponse, ClientOptions, HttpClient, Request};
use azure_identity::{
    ClientAssertionCredentialOptions, ManagedIdentityCredential, ManagedIdentityCredentialOptions,
    UserAssignedId, WorkloadIdentityCredential, WorkloadIdentityCredentialOptions,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::Full;
use parking_lot::Mutex;
use serde_json::Value;

use super::{EntraIdentity, Token, TokenSource};
use crate::cloud::Cloud;
use crate::id::HostName;
use crate::secret::{CredentialError, KeySource, Secret};
use crate::transport::{BodyLimit, BufferedResponse, Endpoints, Transport};

/// Timeout for one token, retries included. It is shorter than the callers' timeouts, so they see the cause.
const TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum size of a token response.
const RESPONSE_BYTES_MAX: usize = 128 * 1_024;
/// Maximum length of an OAuth error code in a message.
const ERROR_CODE_BYTES_MAX: usize = 32;
const TOKEN_FILE_VARIABLE: &str = "AZURE_FEDERATED_TOKEN_FILE";

/// Requests a new token on every call.
#[derive(Clone)]
pub(super) struct IdentitySource {
    pub(super) identity: EntraIdentity,
    pub(super) cloud: Cloud,
    pub(super) endpoints: Endpoints,
}

impl IdentitySource {
    /// Checks the environment without sending a request.
    pub(super) async fn check(&self) -> Result<(), CredentialError> {
        self.load(self.http_client()).await.map(drop)
    }

    async fn load(&self, http: Arc<TokenClient>) -> Result<Arc<dyn TokenCredential>, CredentialError> {
        let (EntraIdentity::Workload(_), Some(file)) =
            (&self.identity, std::env::var_os(TOKEN_FILE_VARIABLE))
        else {
            return self.build(http);
        };
        // The library reads this file with a blocking call and no time limit, so it gets only a file that responds.
        KeySource::File(file.into()).load().await.map_err(|error| self.error(&error.to_string()))?;
        let source = self.clone();
        let built = berth_host::spawn_blocking(move || source.build(http)).await;
        built.map_err(|error| self.error(&std::io::Error::from(error).to_string()))?
    }

    fn http_client(&self) -> Arc<TokenClient> {
        let mut endpoints = self.endpoints.clone();
        endpoints.skips_proxy = matches!(self.identity, EntraIdentity::Managed(_));
        Arc::new(TokenClient { endpoints, last_error: Mutex::default() })
    }

    fn build(&self, http: Arc<TokenClient>) -> Result<Arc<dyn TokenCredential>, CredentialError> {
        let cloud = match self.cloud {
            // The library reads this variable only if no cloud is given.
            _ if std::env::var_os("AZURE_AUTHORITY_HOST").is_some() => None,
            Cloud::Public => Some(CloudConfiguration::AzurePublic),
            Cloud::Government => Some(CloudConfiguration::AzureGovernment),
            Cloud::China => Some(CloudConfiguration::AzureChina),
        };
        let client_options = ClientOptions {
            transport: Some(azure_core::http::Transport::new(http)),
            cloud: cloud.map(Arc::new),
            ..Default::default()
        };
        let failed = |error: azure_core::Error| self.error(&error.to_string());
        match self.identity.clone() {
            EntraIdentity::Managed(client_id) => {
                let user_assigned_id = client_id.map(UserAssignedId::ClientId);
                let options = ManagedIdentityCredentialOptions { user_assigned_id, client_options };
                Ok(ManagedIdentityCredential::new(Some(options)).map_err(failed)?)
            }
            EntraIdentity::Workload(client_id) => {
                let credential_options = ClientAssertionCredentialOptions { client_options };
                let options =
                    WorkloadIdentityCredentialOptions { credential_options, client_id, ..Default::default() };
                Ok(WorkloadIdentityCredential::new(Some(options)).map_err(failed)?)
            }
        }
    }

    fn error(&self, problem: &str) -> CredentialError {
        let hint = match self.identity {
            EntraIdentity::Managed(_) => "check that the identity is assigned to this machine",
            EntraIdentity::Workload(_) => {
                "check AZURE_TENANT_ID, AZURE_CLIENT_ID, AZURE_FEDERATED_TOKEN_FILE and the federated credential"
            }
        };
        CredentialError::new(&self.identity, format!("{problem}; {hint}"))
    }
}

impl TokenSource for IdentitySource {
    fn token<'a>(&'a self, scope: &'a str) -> BoxFuture<'a, Result<Token, CredentialError>> {
        Box::pin(async move {
            // A reused library credential would return a rejected token from its cache.
            let http = self.http_client();
            let credential = self.load(Arc::clone(&http)).await?;
            let problem = match tokio::time::timeout(TIMEOUT, credential.get_token(&[scope], None)).await {
                Ok(Ok(token)) if !token.token.secret().is_empty() => {
                    let ends = u64::try_from(token.expires_on.unix_timestamp()).unwrap_or(0);
                    let text = Secret::new(token.token.secret().to_owned());
                    return Ok(Token { text, ends: Duration::from_secs(ends) });
                }
                // The library's error is dropped because it can quote the response.
                Ok(_) => "the token endpoint returned an invalid response".to_owned(),
                Err(_) => format!("the token endpoint did not respond within {} s", TIMEOUT.as_secs()),
            };
            let problem = http.last_error.lock().take().unwrap_or(problem);
            Err(self.error(&problem))
        })
    }
}

/// Sends the library's requests over [`Transport`]. It follows no redirects.
#[derive(Debug)]
struct TokenClient {
    endpoints: Endpoints,
    /// The cause of the latest failure. It contains no secret.
    last_error: Mutex<Option<String>>,
}

impl TokenClient {
    async fn send(&self, request: &Request) -> Result<BufferedResponse, String> {
        let url = request.url();
        let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
        let host = HostName::new(&format!("{}{port}", url.host_str().unwrap_or_default()))
            .map_err(|error| format!("invalid token endpoint: {error}"))?;
        let endpoints = self.endpoints.for_token_endpoint(&host, url.scheme() == "http")?;
        let transport = Transport::new(endpoints).map_err(|error| error.to_string())?;
        let mut builder = http::Request::builder().method(request.method().as_str()).uri(url.as_str());
        for (name, value) in request.headers().iter() {
            builder = builder.header(name.as_str(), value.as_str());
        }
        let request = builder.body(Full::new(Bytes::from(request.body())));
        let request = request.map_err(|error| format!("invalid token request: {error}"))?;
        transport.send(&host, request, |_| BodyLimit::Reject(RESPONSE_BYTES_MAX)).await
    }
}

#[async_trait::async_trait]
impl HttpClient for TokenClient {
    async fn execute_request(&self, request: &Request) -> azure_core::Result<AsyncRawResponse> {
        let response = self.send(request).await.map_err(|problem| {
            *self.last_error.lock() = Some(problem.clone());
            azure_core::Error::with_message(ErrorKind::Other, problem)
        })?;
        let status = response.status.as_u16();
        *self.last_error.lock() = (!response.status.is_success()).then(|| describe(status, &response.body));
        let mut headers = Headers::new();
        if let Some(wait) = response.headers.get("retry-after").and_then(|value| value.to_str().ok()) {
            headers.insert("retry-after", wait.to_owned());
        }
        Ok(AsyncRawResponse::from_bytes(status.into(), headers, response.body.to_vec()))
    }
}

/// Describes an error response by its codes. Its free text can echo a secret from the request.
fn describe(status: u16, body: &[u8]) -> String {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let code = body["error"].as_str().filter(|code| {
        code.len() <= ERROR_CODE_BYTES_MAX
            && code.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
    });
    let code = code.map(|code| format!(" {code}")).unwrap_or_default();
    let number = body["error_codes"][0].as_u64().map(|n| format!(" (AADSTS{n})")).unwrap_or_default();
    format!("the token endpoint returned HTTP {status}{code}{number}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_keeps_codes_and_drops_free_text() {
        let body = br#"{"error":"invalid_client","error_codes":[700213],"error_description":"got eyJ0"}"#;
        assert_eq!(describe(401, body), "the token endpoint returned HTTP 401 invalid_client (AADSTS700213)");
        for body in [r#"{"error":"eyJ0"}"#, "eyJ0", "[]"] {
            assert_eq!(describe(500, body.as_bytes()), "the token endpoint returned HTTP 500");
        }
    }
}
