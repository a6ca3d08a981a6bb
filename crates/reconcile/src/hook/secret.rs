//! Authenticates DPS with a shared secret from a file or an environment variable.
//!
//! The secrets are read for every call, so a rotation takes effect immediately. Comparison takes constant
//! time.

use std::sync::Arc;

use berth_azure::{CredentialError, KeySource, Secret};
use parking_lot::Mutex;

use crate::hook_secrets::load_secrets;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SecretCheck {
    Valid,
    /// The caller's secret is wrong or missing.
    Invalid,
    /// The configured secrets cannot be loaded.
    Unreadable,
}

#[derive(Debug)]
pub(super) struct HookSecret {
    source: KeySource,
    /// The last load error, so that it is logged only once.
    last_error: Arc<Mutex<Option<String>>>,
}

impl HookSecret {
    /// `source` holds one secret per line. Reads it immediately, so that errors are logged at startup.
    pub(super) fn new(source: KeySource) -> Self {
        let secret = Self { source, last_error: Arc::default() };
        log_if_changed(&secret.last_error, load_secrets(&secret.source).err());
        secret
    }

    /// Compares `provided` with every secret, without short-circuiting.
    pub(super) async fn check(&self, provided: Option<String>) -> SecretCheck {
        let (source, last_error) = (self.source.clone(), Arc::clone(&self.last_error));
        // Reading the file can block.
        let checked = tokio::task::spawn_blocking(move || {
            let secrets = match load_secrets(&source) {
                Ok(secrets) => secrets,
                Err(error) => {
                    log_if_changed(&last_error, Some(error));
                    return SecretCheck::Unreadable;
                }
            };
            log_if_changed(&last_error, None);
            let Some(provided) = provided.map(Secret::new) else { return SecretCheck::Invalid };
            match secrets.iter().fold(false, |matched, secret| matched | secret.is(provided.expose())) {
                true => SecretCheck::Valid,
                false => SecretCheck::Invalid,
            }
        });
        checked.await.unwrap_or(SecretCheck::Unreadable)
    }
}

fn log_if_changed(last: &Mutex<Option<String>>, error: Option<CredentialError>) {
    let problem = error.map(|error| error.to_string());
    let mut last = last.lock();
    if *last == problem {
        return;
    }
    match &problem {
        Some(problem) => {
            tracing::warn!(%problem, "cannot load the allocation hook secret; rejecting all calls")
        }
        None => tracing::info!("the allocation hook secret is available again"),
    }
    *last = problem;
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "an-old-secret-0123456789";
    const NEW: &str = "a/new+secret=0123456789";

    #[tokio::test]
    async fn secrets_rotate_without_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        let secret = HookSecret::new(KeySource::File(path.clone()));
        let check = async |provided: &str| secret.check(Some(provided.to_owned())).await;
        assert_eq!(check(OLD).await, SecretCheck::Unreadable);
        std::fs::write(&path, format!("{OLD}\n")).unwrap();
        assert_eq!((check(OLD).await, check(NEW).await), (SecretCheck::Valid, SecretCheck::Invalid));
        std::fs::write(&path, format!(" {OLD} \n\n{NEW}\n")).unwrap();
        assert_eq!((check(OLD).await, check(NEW).await), (SecretCheck::Valid, SecretCheck::Valid));
        std::fs::write(&path, NEW).unwrap();
        assert_eq!((check(OLD).await, check(NEW).await), (SecretCheck::Invalid, SecretCheck::Valid));
        assert_eq!(secret.check(None).await, SecretCheck::Invalid);
        assert_eq!(check("").await, SecretCheck::Invalid);
        assert_eq!(check(&NEW[1..]).await, SecretCheck::Invalid);
    }

    #[tokio::test]
    async fn invalid_file_rejects_all_and_is_not_echoed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        let five: Vec<String> = (0..5).map(|n| format!("{OLD}-{n}")).collect();
        for text in
            ["short".to_owned(), "\n".to_owned(), five.join("\n"), format!("{OLD}\nshort"), "x".repeat(257)]
        {
            std::fs::write(&path, &text).unwrap();
            let source = KeySource::File(path.clone());
            let problem = load_secrets(&source).unwrap_err().to_string();
            assert!(!problem.contains(OLD) && !problem.contains("short"), "{problem}");
            let provided = text.lines().next().unwrap_or_default().to_owned();
            assert_eq!(
                HookSecret::new(source).check(Some(provided)).await,
                SecretCheck::Unreadable,
                "{text}"
            );
        }
    }
}
