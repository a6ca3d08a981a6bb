//! Authenticates DPS with a shared secret from a file or an environment variable.
//!
//! The secrets are read for every call, so a rotation takes effect immediately. Comparison takes constant
//! time.

use std::sync::Arc;

use berth_azure::{CredentialError, KeySource, Secret};
use parking_lot::Mutex;

use crate::node::hook_secrets::load_secrets;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SecretCheck {
    Valid,
    /// The caller's secret is wrong or missing.
    Invalid,
    /// The configured secrets cannot be loaded.
    Unreadable,
}

#[derive(Debug, Clone)]
pub(super) struct HookSecret {
    source: KeySource,
    /// The last load error, so that it is logged only once.
    last_error: Arc<Mutex<Option<String>>>,
}

impl HookSecret {
    /// `source` holds one secret per line. Starts reading it immediately, so that errors are logged at startup.
    pub(super) fn new(source: KeySource) -> Self {
        let secret = Self { source, last_error: Arc::default() };
        let first = secret.clone();
        tokio::spawn(async move { first.check(None).await });
        secret
    }

    /// Compares `provided` with every secret, without short-circuiting.
    pub(super) async fn check(&self, provided: Option<String>) -> SecretCheck {
        let secrets = load_secrets(&self.source).await;
        log_if_changed(&self.last_error, secrets.as_ref().err());
        let Ok(secrets) = secrets else { return SecretCheck::Unreadable };
        let Some(provided) = provided.map(Secret::new) else { return SecretCheck::Invalid };
        match secrets.iter().fold(false, |matched, secret| matched | secret.is(provided.expose())) {
            true => SecretCheck::Valid,
            false => SecretCheck::Invalid,
        }
    }
}

fn log_if_changed(last: &Mutex<Option<String>>, error: Option<&CredentialError>) {
    let problem = error.map(ToString::to_string);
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
        let secret = HookSecret { source: KeySource::File(path.clone()), last_error: Arc::default() };
        let check = async |provided: &str| secret.check(Some(provided.to_owned())).await;
        assert_eq!(check(OLD).await, SecretCheck::Unreadable);
        std::fs::write(&path, format!("{OLD}\n")).unwrap();
        assert_eq!((check(OLD).await, check(NEW).await), (SecretCheck::Valid, SecretCheck::Invalid));
        std::fs::write(&path, format!(" {OLD} \n\n{NEW}\n")).unwrap();
        assert_eq!((check(OLD).await, check(NEW).await), (SecretCheck::Valid, SecretCheck::Valid));
        let utf16 = format!("\u{feff}{NEW}\r\n");
        std::fs::write(&path, Vec::from_iter(utf16.encode_utf16().flat_map(u16::to_le_bytes))).unwrap();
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
            let problem = load_secrets(&source).await.unwrap_err().to_string();
            assert!(!problem.contains(OLD) && !problem.contains("short"), "{problem}");
            let provided = text.lines().next().unwrap_or_default().to_owned();
            assert_eq!(
                HookSecret { source, last_error: Arc::default() }.check(Some(provided)).await,
                SecretCheck::Unreadable,
                "{text}"
            );
        }
    }
}
