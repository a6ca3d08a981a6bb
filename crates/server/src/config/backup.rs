//! The `[backup]` table: scheduled backups.

use std::time::Duration;

use berth_azure::CredentialRef;
use berth_backup::keys::Recipients;
use berth_backup::target::{DEFAULT_CREDENTIAL, Location};
use serde::Deserialize;

use super::{ConfigError, invalid_value};

const DAY_SECONDS: u64 = 86_400;
/// Replaces a value that may be a misplaced secret.
const NOT_SHOWN: &str = "(not shown)";

/// The `[backup]` table before validation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupSettings {
    pub to: Option<String>,
    pub full_every: Option<String>,
    pub keep: Option<String>,
    pub recipients: Option<Vec<String>>,
    pub credential: Option<String>,
}

/// Validated [`BackupSettings`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupConfig {
    pub to: Location,
    pub interval: Duration,
    pub keep: Duration,
    pub recipients: Recipients,
    pub credential: CredentialRef,
}

impl BackupConfig {
    /// Fails for a value such as `6m`, which was meant as six months and would delete every earlier backup.
    ///
    /// A node still starts with it.
    pub fn check_keep(&self) -> Result<(), ConfigError> {
        if self.keep >= self.interval {
            return Ok(());
        }
        let problem =
            "is shorter than backup.full_every; `m` means minutes, so write months as days, such as 180d";
        Err(invalid_value("backup.keep", format!("{}s", self.keep.as_secs()), problem))
    }
}

impl BackupSettings {
    /// Returns `None` if no target is set.
    pub(super) fn resolve(self) -> Result<Option<BackupConfig>, ConfigError> {
        let interval = parse_duration("backup.full_every", self.full_every.as_deref().unwrap_or("24h"))?;
        let keep = parse_duration("backup.keep", self.keep.as_deref().unwrap_or("30d"))?;
        let recipients = Recipients::parse(&self.recipients.unwrap_or_default())
            .map_err(|error| invalid_value("backup.recipients", NOT_SHOWN, error.to_string()))?;
        let credential = CredentialRef::parse(self.credential.as_deref().unwrap_or(DEFAULT_CREDENTIAL))
            .map_err(|problem| invalid_value("backup.credential", NOT_SHOWN, problem))?;
        let Some(to) = self.to else { return Ok(None) };
        let to = Location::parse(&to).map_err(|problem| invalid_value("backup.to", NOT_SHOWN, problem))?;
        Ok(Some(BackupConfig { to, interval, keep, recipients, credential }))
    }
}

fn parse_duration(setting: &'static str, text: &str) -> Result<Duration, ConfigError> {
    berth_json::parse::duration(text)
        .ok()
        .filter(|duration| (1..=36_500 * DAY_SECONDS).contains(&duration.as_secs()))
        .ok_or_else(|| invalid_value(setting, text, "expected 1s to 36500d, such as 15m, 24h or 30d"))
}
