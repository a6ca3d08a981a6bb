//! TLS settings and bearer tokens.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_auth::tls::{DEFAULT_NODE_NAME, Tls};
use berth_azure::{CredentialError, KeySource, Secret};
use http::HeaderValue;
use parking_lot::Mutex;

/// Maximum age of a token that was read from a file.
const TOKEN_RELOAD_INTERVAL: Duration = Duration::from_secs(1);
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
        let header = read_header(&source)?;
        let state = Mutex::new(TokenState { header, read_at: Instant::now(), is_failing: false });
        // A pipe can be read only once.
        let is_reloadable = matches!(&source, KeySource::File(path) if path.is_file());
        Ok(Self { token: Some(Arc::new(BearerToken { source, is_reloadable, state })), ..self })
    }
}

/// A token that follows the changes of its file.
pub(crate) struct BearerToken {
    source: KeySource,
    is_reloadable: bool,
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
    /// Returns the header value. The reload is synchronous, so that the first call after an idle period does not
    /// send an expired token.
    pub(crate) fn header(&self) -> HeaderValue {
        let mut state = self.state.lock();
        if self.is_reloadable && state.read_at.elapsed() >= TOKEN_RELOAD_INTERVAL {
            let result = read_header(&self.source);
            let was_failing = std::mem::replace(&mut state.is_failing, result.is_err());
            state.read_at = Instant::now();
            match result {
                Ok(header) => state.header = header,
                Err(_) if was_failing => {}
                Err(error) => tracing::warn!(%error, "cannot reload the token; using the previous one"),
            }
        }
        state.header.clone()
    }
}

fn read_header(source: &KeySource) -> Result<HeaderValue, CredentialError> {
    let error = |problem: &str| CredentialError::new(format_args!("token {source}"), problem);
    let text = source.read().map_err(|cause| error(&cause.problem))?;
    let token = text.expose().trim_start_matches('\u{feff}').trim_start();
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
        for text in ["s3cret", "\u{feff}s3cret\r\n", "\n s3cret \n\n", "Bearer s3cret"] {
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

    #[test]
    fn deleted_file_keeps_previous_token() {
        let token = load("s3cret").unwrap().token.unwrap();
        token.state.lock().read_at -= TOKEN_RELOAD_INTERVAL;
        assert_eq!(token.header(), "Bearer s3cret");
        assert!(token.state.lock().is_failing);
    }
}
