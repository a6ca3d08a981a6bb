//! TLS settings and bearer tokens.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use berth_auth::tls::{DEFAULT_NODE_NAME, Tls};
use berth_azure::{CredentialError, KeySource, Secret};
use berth_io::blocking::SharedReads;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use http::HeaderValue;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// Maximum age of a token that was read from a file.
const TOKEN_RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// After this time, a call stops waiting for a reload and sends the previous token.
const TOKEN_RELOAD_WAIT: Duration = Duration::from_millis(500);
/// Leaves room for other headers within a node's limit of 16 KiB.
const TOKEN_BYTES_MAX: usize = 14 << 10;

/// How a client verifies the nodes and authenticates to them. The default is anonymous and uses no TLS.
///
/// ```no_run
/// use berth_client::{Client, Credentials, KeySource, Options};
///
/// # fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let credentials = Credentials::default()
///     .with_tls("/etc/berth/tls", None)?
///     .with_token(KeySource::File("/run/secrets/berth-token".into()))?;
/// let client = Client::connect_with(&["berth.example:7400"], Options::default(), credentials)?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Default)]
pub struct Credentials {
    pub(crate) tls: Option<Tls>,
    pub(crate) token: Option<Arc<BearerToken>>,
}

impl Credentials {
    /// Enables TLS. The client trusts the folder's `ca.crt`, and presents `tls.crt` and `tls.key` if they exist.
    /// New connections use renewed files.
    ///
    /// A node's certificate must contain the dialed host or `node_name`, which defaults to `node.berth.internal`.
    pub fn with_tls(
        self,
        folder: impl AsRef<Path>,
        node_name: Option<&str>,
    ) -> Result<Self, CredentialError> {
        let tls = Tls::client(Some(folder.as_ref()), node_name.unwrap_or(DEFAULT_NODE_NAME))
            .map_err(|error| CredentialError::new("TLS", error.to_string()))?;
        Ok(Self { tls: Some(tls), ..self })
    }

    /// Sends a bearer token with every call. A renewed token file takes effect within a second.
    ///
    /// Without TLS, the client then connects only to loopback addresses.
    pub fn with_token(self, source: KeySource) -> Result<Self, CredentialError> {
        let header = parse_header(&source, source.read())?;
        let state = Mutex::new(TokenState { header, read_at: Instant::now(), is_failing: false });
        // A pipe can be read only once.
        let is_reloadable = matches!(&source, KeySource::File(path) if path.is_file());
        let reads = SharedReads::new(TOKEN_RELOAD_WAIT);
        Ok(Self { token: Some(Arc::new(BearerToken { source, is_reloadable, reads, state })), ..self })
    }
}

/// Completes when a token is reloaded, or the wait for that ends.
pub(crate) type Refresh = Shared<BoxFuture<'static, ()>>;

/// A token that follows the changes of its file.
pub(crate) struct BearerToken {
    source: KeySource,
    is_reloadable: bool,
    reads: SharedReads<()>,
    state: Mutex<TokenState>,
}

struct TokenState {
    /// Not marked as sensitive, because that would exclude it from header compression.
    header: HeaderValue,
    read_at: Instant,
    is_failing: bool,
}

impl std::fmt::Debug for BearerToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("BearerToken").field(&self.source).finish()
    }
}

impl BearerToken {
    pub(crate) fn header(&self) -> HeaderValue {
        self.state.lock().header.clone()
    }

    /// Starts a reload if one is due. After an idle period, returns a future for the next call to await, so that it
    /// does not send an expired token.
    pub(crate) fn refresh(self: &Arc<Self>) -> Option<Refresh> {
        let age = self.is_reloadable.then(|| self.state.lock().read_at.elapsed());
        let age = age.filter(|age| *age >= TOKEN_RELOAD_INTERVAL / 2)?;
        let (token, reader) = (Arc::clone(self), Arc::clone(self));
        let reload = move || reader.reload();
        if age < TOKEN_RELOAD_INTERVAL || Handle::try_current().is_err() {
            self.reads.start("", reload);
            return None;
        }
        let wait = async move {
            if let Err(error) = token.reads.run("", reload).await {
                token.record_failure(&CredentialError::new(&token.source, error.to_string()));
            }
        };
        Some(wait.boxed().shared())
    }

    /// Blocking.
    fn reload(&self) {
        match parse_header(&self.source, self.source.read_regular()) {
            Ok(header) => {
                *self.state.lock() = TokenState { header, read_at: Instant::now(), is_failing: false }
            }
            Err(error) => self.record_failure(&error),
        }
    }

    fn record_failure(&self, error: &CredentialError) {
        let was_failing = {
            let mut state = self.state.lock();
            state.read_at = Instant::now();
            std::mem::replace(&mut state.is_failing, true)
        };
        if !was_failing {
            tracing::warn!(%error, "cannot reload the token; using the previous one");
        }
    }
}

fn parse_header(
    source: &KeySource,
    text: Result<Secret, CredentialError>,
) -> Result<HeaderValue, CredentialError> {
    let error = |problem: &str| CredentialError::new(format_args!("token {source}"), problem);
    let text = text.map_err(|cause| error(&cause.problem))?;
    let token = text.unquoted();
    let token = token.strip_prefix("Bearer ").unwrap_or(token);
    if token.len() > TOKEN_BYTES_MAX {
        return Err(error(&format!("has {} bytes; the limit is {TOKEN_BYTES_MAX}", token.len())));
    }
    HeaderValue::from_str(Secret::new(["Bearer ", token].concat()).expose())
        .ok()
        .filter(|_| !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic()))
        .ok_or_else(|| error("must contain only the token: one line of ASCII text without spaces"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Result<Credentials, CredentialError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        Credentials::default().with_token(KeySource::File(file.path().into()))
    }

    #[test]
    fn token_file_variants_are_accepted() {
        for text in ["s3cret", "\u{feff}s3cret\r\n", "\n s3cret \n\n", "Bearer s3cret", "\"s3cret\""] {
            let credentials = load(text).unwrap();
            assert!(!format!("{credentials:?}").contains("s3cret"));
            assert_eq!(credentials.token.unwrap().header(), "Bearer s3cret");
        }
    }

    #[test]
    fn invalid_token_error_omits_content() {
        for text in ["", "\u{feff}", "s3cret\ns3cret", "s3cret\0", &"s3cret".repeat(4_000)] {
            assert!(!load(text).unwrap_err().to_string().contains("s3cret"));
        }
    }

    #[tokio::test]
    async fn deleted_file_keeps_previous_token() {
        let token = load("s3cret").unwrap().token.unwrap();
        token.state.lock().read_at -= TOKEN_RELOAD_INTERVAL;
        token.refresh().unwrap().await;
        assert_eq!(token.header(), "Bearer s3cret");
        assert!(token.state.lock().is_failing);
    }
}
