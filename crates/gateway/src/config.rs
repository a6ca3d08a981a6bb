//! Gateway configuration, read at startup. Only the hub credentials are reloaded. Precedence: flags,
//! `BERTH_GATEWAY_*` environment variables, the file, defaults.

mod directory;
mod entra;
mod fallback;
mod placement;
mod settings;
mod validated;

pub use berth_auth::tls::TlsError;
pub use directory::DirectorySettings;
pub use entra::EntraSettings;
pub use fallback::{FallbackConfig, FallbackSettings};
pub use placement::{PlacementConfig, PlacementSettings};
pub(crate) use settings::hub_credentials_in;
pub use settings::{AzureSettings, LimitSettings, PolicySettings, Settings, TlsSettings};
pub use validated::{
    AmqpListen, AzureConfig, Caller, Config, ConfigError, EntraConfig, GatewayLimits, JwksLocation,
    Permission, PolicyConfig, TlsConfig,
};

impl Config {
    /// Applies the defaults and validates the result.
    pub fn from_settings(settings: Settings) -> Result<Self, ConfigError> {
        settings.resolve()
    }
}

#[cfg(test)]
mod tests;
