//! Identifies callers, and reloads the role file.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use berth_auth::tls::CertificateIdentity;
use berth_auth::token::TokenError;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::caller::Caller;
use super::file::{AccessFileError, RoleFile};
use super::policy::Policy;
use crate::reload::{FileWatcher, read_regular};

/// The credential of a call. It has no `Debug`, because it may hold a token.
#[derive(Clone, Copy)]
pub enum Credential<'a> {
    None,
    /// A certificate that the TLS handshake has verified.
    Certificate(&'a CertificateIdentity),
    Token(&'a str),
}

/// Maps credentials to callers, using the last valid role file.
#[derive(Debug)]
pub struct Authenticator {
    path: Option<PathBuf>,
    policy: ArcSwap<Policy>,
    generation: AtomicU64,
    reloads: watch::Sender<()>,
    reload_error: Mutex<Option<String>>,
}

impl Authenticator {
    /// Reads the role file. Without one, only node certificates have a role.
    pub fn new(path: Option<&Path>) -> Result<Arc<Self>, AccessFileError> {
        let read =
            |path| RoleFile::parse(&read_regular(path).map_err(|source| read_error(path, source))?, path);
        let file = path.map(read).transpose()?.unwrap_or_default();
        Ok(Arc::new(Self {
            path: path.map(Path::to_owned),
            policy: ArcSwap::from_pointee(Policy::new(file, &Policy::default())),
            generation: AtomicU64::new(0),
            reloads: watch::Sender::new(()),
            reload_error: Mutex::default(),
        }))
    }

    /// Identifies a caller. It waits only if a token's signing key must be fetched. Results are not cached.
    pub async fn authenticate(&self, credential: Credential<'_>) -> Result<Caller, TokenError> {
        match credential {
            Credential::None => Ok(self.anonymous()),
            Credential::Certificate(certificate) => Ok(self.identify_certificate(certificate)),
            Credential::Token(token) => self.policy.load_full().identify_token(token).await,
        }
    }

    pub fn anonymous(&self) -> Caller {
        self.policy.load().anonymous()
    }

    pub fn identify_certificate(&self, certificate: &CertificateIdentity) -> Caller {
        self.policy.load().identify_certificate(certificate)
    }

    /// Returns the number of reloads. A cache must read it before it identifies a caller.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Returns a receiver that is notified after each reload.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.reloads.subscribe()
    }

    /// Returns the digest of the role file in use.
    pub fn digest(&self) -> Option<String> {
        self.path.as_ref().map(|_| self.policy.load().file.digest.clone())
    }

    /// Describes a failed reload and failed key refreshes.
    pub fn problems(&self) -> Vec<String> {
        let reload =
            self.reload_error.lock().as_ref().map(|error| format!("{error}; the last valid file is in use"));
        let policy = self.policy.load();
        let issuers = policy.issuers().filter_map(|(issuer, verifier)| {
            Some(format!(
                "cannot fetch the signing keys of issuer `{}`: {}",
                issuer.name,
                verifier.problem()?
            ))
        });
        reload.into_iter().chain(issuers).collect()
    }

    /// Reloads the role file and refreshes the signing keys.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, !> {
        Box::pin(async move {
            let Some(path) = &self.path else { return std::future::pending().await };
            let mut file = FileWatcher::new(path);
            loop {
                self.policy.load().issuers().for_each(|(_, verifier)| verifier.refresh_if_due());
                if let Some(text) = file.poll().await {
                    let text = text.map_err(|source| read_error(path, source));
                    self.apply(text.and_then(|text| RoleFile::parse(&text, path)));
                }
            }
        })
    }

    fn apply(&self, file: Result<RoleFile, AccessFileError>) {
        *self.reload_error.lock() = file.as_ref().err().map(ToString::to_string);
        let current = self.policy.load_full();
        match file {
            Ok(file) if file.digest == current.file.digest => {}
            Ok(file) => {
                let digest = file.digest.clone();
                self.policy.store(Arc::new(Policy::new(file, &current)));
                self.generation.fetch_add(1, Ordering::Release);
                self.reloads.send_replace(());
                tracing::info!(digest, "reloaded the role file");
            }
            Err(error) => tracing::error!(%error, "cannot reload the role file; keeping the last valid one"),
        }
    }
}

fn read_error(path: &Path, source: io::Error) -> AccessFileError {
    AccessFileError::Read { path: path.to_owned(), source }
}
