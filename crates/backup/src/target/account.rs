//! Connects `object_store` to a storage account through Berth's credentials and transport.
//!
//! The credential is always explicit. Without one, `object_store` would call the machine's metadata service.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use berth_azure::id::HostName;
use berth_azure::storage::{AccountTransport, StorageTokens, endpoint_suffix};
use berth_azure::{Cloud, CredentialRef, Endpoints, Transport};
use http_body_util::BodyExt;
use object_store::azure::{
    AzureAccessKey, AzureCredential, AzureCredentialProvider, MicrosoftAzure, MicrosoftAzureBuilder,
    split_sas,
};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientOptions, CredentialProvider, RetryConfig, StaticCredentialProvider};

/// The Azure CLI reads the same variable.
pub const DEFAULT_CREDENTIAL: &str = "env:AZURE_STORAGE_CONNECTION_STRING";
/// Timeout of one request, which carries at most one block.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const RETRIES_MAX: usize = 4;

/// The settings for `az://` locations.
#[derive(Debug, Clone)]
pub struct AzureAccess {
    pub credential: CredentialRef,
    pub cloud: Cloud,
    pub endpoints: Endpoints,
}

impl AzureAccess {
    pub(super) fn connect(&self, account: &str, container: &str) -> io::Result<MicrosoftAzure> {
        let suffix = endpoint_suffix(self.cloud);
        let (endpoint, credentials): (_, AzureCredentialProvider) = match &self.credential {
            CredentialRef::Stored(source) => {
                let text = source.read().map_err(|error| {
                    io::Error::other(format!(
                        "{error}; supply the account's connection string, or choose another credential"
                    ))
                })?;
                let text = berth_azure::extract_connection_string(&text)
                    .map_err(|problem| io::Error::other(format!("{source} {problem}")))?;
                let (endpoint, credential) = parse_connection_string(text.expose(), account, suffix)
                    .map_err(|problem| {
                        io::Error::other(format!("the connection string in {source} {problem}"))
                    })?;
                (endpoint, Arc::new(StaticCredentialProvider::new(credential)))
            }
            reference => {
                let tokens = StorageTokens::new(reference, self.cloud, self.endpoints.clone());
                (format!("https://{account}.blob.{suffix}"), Arc::new(TokenProvider(tokens)))
            }
        };
        let builder = MicrosoftAzureBuilder::new()
            .with_http_connector(Connector(self.transport(&endpoint)?))
            .with_endpoint(endpoint)
            .with_account(account)
            .with_container_name(container)
            .with_credentials(credentials)
            .with_retry(RetryConfig { max_retries: RETRIES_MAX, ..RetryConfig::default() });
        Ok(builder.build()?)
    }

    fn transport(&self, endpoint: &str) -> io::Result<AccountTransport> {
        let invalid = || {
            io::Error::other("BlobEndpoint must be an https URL without a query; only loopback may use http")
        };
        let uri =
            endpoint.parse::<http::Uri>().ok().filter(|uri| uri.query().is_none()).ok_or_else(invalid)?;
        let host = uri.authority().and_then(|host| HostName::new(host.as_str()).ok()).ok_or_else(invalid)?;
        let is_loopback =
            |name: &str| name == "localhost" || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        let endpoints = match uri.scheme_str() {
            Some("https") => self.endpoints.clone(),
            Some("http") if uri.host().is_some_and(is_loopback) => {
                Endpoints::public().plain_at(host.clone(), host.clone())
            }
            _ => return Err(invalid()),
        };
        let transport =
            AccountTransport { transport: Transport::new(endpoints).map_err(io::Error::other)?, host };
        if transport.is_plain() && !matches!(self.credential, CredentialRef::Stored(_)) {
            return Err(io::Error::other("tokens are sent only over TLS; turn off azure.plain_http"));
        }
        Ok(transport)
    }
}

/// Returns the endpoint and the credential. Errors quote nothing from `text`.
fn parse_connection_string(
    text: &str,
    account: &str,
    suffix: &str,
) -> Result<(String, AzureCredential), &'static str> {
    let field = |name: &str| {
        let mut fields = text.split(';').filter_map(|field| field.trim().split_once('='));
        fields.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    };
    let endpoint = match field("BlobEndpoint") {
        Some(endpoint) => endpoint.trim_end_matches('/').to_owned(),
        None => format!("https://{account}.blob.{}", field("EndpointSuffix").unwrap_or(suffix)),
    };
    let endpoint_account = || Some(endpoint.strip_prefix("https://")?.split_once(".blob.core.")?.0);
    if field("AccountName").or_else(endpoint_account).is_some_and(|name| name != account) {
        return Err("is for a different account than the URL");
    }
    let credential = match (field("AccountKey"), field("SharedAccessSignature")) {
        (Some(key), _) => AzureCredential::AccessKey(
            AzureAccessKey::try_new(key).map_err(|_| "has an AccountKey that is not Base64")?,
        ),
        (None, Some(sas)) => {
            AzureCredential::SASToken(split_sas(sas).map_err(|_| "has a malformed SharedAccessSignature")?)
        }
        (None, None) => {
            return Err(
                "has no AccountKey or SharedAccessSignature; get one with `az storage account show-connection-string -o tsv`",
            );
        }
    };
    Ok((endpoint, credential))
}

#[derive(Debug)]
struct TokenProvider(StorageTokens);

#[async_trait::async_trait]
impl CredentialProvider for TokenProvider {
    type Credential = AzureCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AzureCredential>> {
        let token = self.0.token().await;
        let token =
            token.map_err(|error| object_store::Error::Generic { store: "Azure", source: error.into() })?;
        Ok(Arc::new(AzureCredential::BearerToken(token.expose().to_owned())))
    }
}

#[derive(Debug, Clone)]
struct Connector(AccountTransport);

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Connector {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let request = http::Request::from_parts(head, body.collect().await?.to_bytes());
        let response = tokio::time::timeout(REQUEST_TIMEOUT, self.0.send(request)).await;
        match response
            .unwrap_or_else(|_| Err(format!("{} did not respond within {REQUEST_TIMEOUT:?}", self.0.host)))
        {
            Ok(response) => Ok(response.map(Into::into)),
            // This kind is always retried. Every request of a target is safe to repeat.
            Err(problem) => Err(HttpError::new_boxed(HttpErrorKind::Request, problem.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_string_selects_endpoint_or_fails_without_echo() {
        let endpoint = |text| parse_connection_string(text, "a", "default").map(|(endpoint, _)| endpoint);
        assert_eq!(endpoint("AccountName=a;AccountKey=AA==;EndpointSuffix=x").unwrap(), "https://a.blob.x");
        assert_eq!(endpoint("SharedAccessSignature=sv=1&sig=2").unwrap(), "https://a.blob.default");
        for text in [
            "",
            "AccountName=a",
            "AccountName=b;AccountKey=AA==",
            "AccountKey=!",
            "BlobEndpoint=https://b.blob.core.example/;SharedAccessSignature=sig=2",
        ] {
            assert!(endpoint(text).is_err(), "{text}");
        }
    }
}
