//! `berth gateway token`: creates a shared access signature for calls to the gateway.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_azure::SharedKey;
use berth_commands::failure::{EXIT_DONE, Failure};
use berth_commands::parse;
use berth_commands::screen::{Format, Screen};
use berth_gateway::{Config, Settings};
use clap::Args;
use serde_json::json;

/// Maximum token lifetime.
const TTL_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);

/// Flags of `berth gateway token`.
#[derive(Debug, Args)]
#[command(after_help = "\
The token is signed with the policy's primary key, for the first of the gateway's hosts. Example:
  curl -H \"Authorization: $(berth gateway token --config gateway.toml)\" URL")]
pub(super) struct TokenArgs {
    /// Policy to sign with; required if several policies have keys
    #[arg(long, value_name = "NAME")]
    policy: Option<String>,
    /// Token lifetime, from 1s to 8760h
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_ttl)]
    ttl: Duration,
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = parse::duration(text)?;
    let is_valid = (Duration::from_secs(1)..=TTL_MAX).contains(&ttl);
    is_valid.then_some(ttl).ok_or_else(|| "the lifetime must be between 1s and 8760h".to_owned())
}

pub(super) fn run(args: &TokenArgs, settings: Settings, screen: &mut Screen) -> Result<u8, Failure> {
    // Listener settings are ignored: they may be valid only with the flags of the running gateway.
    let Settings { hosts, policies, entra, .. } = settings;
    let settings = Settings { hosts, policies, entra, ..Settings::default() };
    let config = Config::from_settings(settings).map_err(|error| Failure::usage(error.to_string()))?;
    let keys = config.policies.iter().filter_map(|policy| Some((policy.name.as_str(), policy.keys.first()?)));
    let mut matching =
        keys.clone().filter(|(name, _)| args.policy.as_deref().is_none_or(|requested| requested == *name));
    let (Some((policy, source)), None) = (matching.next(), matching.next()) else {
        let names = keys.map(|(name, _)| name).collect::<Vec<_>>().join(", ");
        return Err(Failure::usage(match &args.policy {
            _ if names.is_empty() => "no policy has a key; set `primary_key` for one".to_owned(),
            Some(name) => {
                format!("policy `{name}` does not exist or has no key; set --policy to one of: {names}")
            }
            None => format!("several policies have keys; set --policy to one of: {names}"),
        }));
    };
    let host =
        config.hosts.first().ok_or_else(|| Failure::usage("no host name is configured; set --hosts"))?;
    let secret = source.read().map_err(|error| Failure::refused(error.to_string()))?;
    let key = SharedKey::decode(&secret).map_err(|error| Failure::refused(format!("{source}: {error}")))?;
    let expiry = (SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() + args.ttl).as_secs();
    let token = key.sas_token(host.as_str(), policy, expiry);
    if screen.format == Format::Table {
        screen.print_text(token.expose())?;
    } else {
        screen.print_object(
            &json!({ "token": token.expose(), "policy": policy, "host": host.as_str(), "expiry": expiry }),
        )?;
    }
    Ok(EXIT_DONE)
}
