//! Sources of Microsoft Entra bearer tokens.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::RENEW_BEFORE;
use crate::clock::ClientClock;
use crate::secret::{CredentialError, KeySource, Secret};

/// Interval at which a stored token is read again. Its real expiry is unknown.
pub const TOKEN_REREAD: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub struct Token {
    /// The token without the `Bearer ` prefix.
    pub text: Secret,
    /// Expiry as time since the Unix epoch. Renewal starts five minutes earlier.
    pub ends: Duration,
}

/// Provides access tokens.
///
/// An implementation should not return a token that it knows was rejected. Its errors must not contain a
/// token.
pub trait TokenSource: Send + Sync + 'static {
    /// Returns a token that is valid for `scope`, such as `https://iothubs.azure.net/.default`.
    fn token<'a>(&'a self, scope: &'a str) -> BoxFuture<'a, Result<Token, CredentialError>>;
}

/// Reads a token from a file or an environment variable. It ignores the scope, so each service needs its own.
pub struct StoredToken {
    source: KeySource,
    clock: Arc<dyn ClientClock>,
    accepts_pipe: bool,
}

impl StoredToken {
    pub fn new(source: KeySource, clock: Arc<dyn ClientClock>) -> Self {
        Self { source, clock, accepts_pipe: false }
    }

    /// Also accepts a pipe, and waits for it without a time limit. For commands that need only one token.
    pub(crate) fn accepting_pipe(self) -> Self {
        Self { accepts_pipe: true, ..self }
    }

    async fn read(&self) -> Result<Secret, CredentialError> {
        if !self.accepts_pipe {
            return self.source.load().await;
        }
        let source = self.source.clone();
        let read = berth_host::spawn_blocking(move || source.read()).await;
        read.map_err(|error| CredentialError::new(&self.source, std::io::Error::from(error).to_string()))?
    }
}

impl std::fmt::Debug for StoredToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "StoredToken({})", self.source)
    }
}

impl TokenSource for StoredToken {
    fn token<'a>(&'a self, _scope: &'a str) -> BoxFuture<'a, Result<Token, CredentialError>> {
        Box::pin(async {
            let text = Secret::new(self.read().await?.unquoted().to_owned());
            let legal = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~+/=".contains(&byte);
            if !text.expose().bytes().all(legal) {
                let problem = "must contain only the token; use `az account get-access-token --query accessToken -o tsv`";
                return Err(CredentialError::new(&self.source, problem));
            }
            // The credential renews `RENEW_BEFORE` early, so it uses this token for `TOKEN_REREAD`.
            Ok(Token { text, ends: self.clock.since_epoch() + RENEW_BEFORE + TOKEN_REREAD })
        })
    }
}
