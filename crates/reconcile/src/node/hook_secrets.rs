//! Reads the secrets that the allocation hook accepts.

use berth_azure::{CredentialError, KeySource, Secret};

/// Allows two callers, each with an old and a new secret during a rotation.
pub const SECRETS_MAX: usize = 4;
/// A shorter secret could be guessed at the hook's request rate.
pub const SECRET_CHARS_MIN: usize = 16;
/// The secret must fit in a URL.
pub const SECRET_CHARS_MAX: usize = 256;

/// Reads one secret from each line.
pub async fn load_secrets(source: &KeySource) -> Result<Vec<Secret>, CredentialError> {
    let text = source.load().await?;
    let lines = text.expose().lines().map(str::trim).filter(|line| !line.is_empty());
    let mut secrets = Vec::with_capacity(SECRETS_MAX);
    for line in lines {
        if secrets.len() == SECRETS_MAX {
            let problem = format!("has more than {SECRETS_MAX} lines; each line is one secret");
            return Err(CredentialError::new(source, problem));
        }
        if !(SECRET_CHARS_MIN..=SECRET_CHARS_MAX).contains(&line.chars().count()) {
            let problem = format!(
                "has an invalid secret: each line needs {SECRET_CHARS_MIN} to {SECRET_CHARS_MAX} characters"
            );
            return Err(CredentialError::new(source, problem));
        }
        secrets.push(Secret::new(line.to_owned()));
    }
    Ok(secrets)
}
