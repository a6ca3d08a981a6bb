//! Parsers for command-line values.

use berth_client::v1;
pub use berth_json::parse::{consistency, distinct_labels, duration, first_step, migration};

pub(crate) fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text
        .split_once('=')
        .ok_or_else(|| format!("`{}` is not a label; use key=value", berth_core::secret::redact(text)))?;
    berth_core::Labels::parse([(key, value)]).map_err(|e| e.to_string())?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Returns true if a label or its value seems to hold more labels.
pub fn is_label_list(text: &str) -> bool {
    text.split_once([',', ';', ' ', '&', '|']).is_some_and(|(_, rest)| rest.contains('='))
}

pub(crate) fn status(text: &str) -> Result<v1::MappingStatus, String> {
    let upper = format!("MAPPING_STATUS_{}", text.to_ascii_uppercase());
    match v1::MappingStatus::from_str_name(&upper) {
        Some(status) if status != v1::MappingStatus::Unspecified => Ok(status),
        _ => {
            Err(format!("`{text}` is not a status; use unassigned, enrolling, assigned, disabled or failed"))
        }
    }
}

pub(crate) fn drift(text: &str) -> Result<v1::DriftClass, String> {
    let upper = format!("DRIFT_CLASS_{}", text.to_ascii_uppercase().replace('-', "_"));
    match v1::DriftClass::from_str_name(&upper) {
        Some(class) if class != v1::DriftClass::Unspecified => Ok(class),
        _ => Err(format!(
            "`{text}` is not a drift class; use missing, wrong-hub, pending, duplicate, disabled, orphan, hub-unknown or hub-not-linked"
        )),
    }
}

pub(crate) fn migration_phase(text: &str) -> Result<v1::MigrationPhase, String> {
    let upper = format!("MIGRATION_PHASE_{}", text.to_ascii_uppercase().replace('-', "_"));
    match v1::MigrationPhase::from_str_name(&upper) {
        Some(phase) if phase != v1::MigrationPhase::Unspecified => Ok(phase),
        _ => Err(format!("`{text}` is not a migration phase; examples are staged, moving or rolled-back")),
    }
}

pub(crate) fn member_phase(text: &str) -> Result<v1::MemberPhase, String> {
    let upper = format!("MEMBER_PHASE_{}", text.to_ascii_uppercase());
    match v1::MemberPhase::from_str_name(&upper) {
        Some(phase) if phase != v1::MemberPhase::Unspecified => Ok(phase),
        _ => Err(format!("`{text}` is not a member phase; use staged, instructed, arrived or settled")),
    }
}

pub(crate) fn member_outcome(text: &str) -> Result<v1::MemberOutcome, String> {
    let upper = format!("MEMBER_OUTCOME_{}", text.to_ascii_uppercase().replace('-', "_"));
    match v1::MemberOutcome::from_str_name(&upper) {
        Some(outcome) if outcome != v1::MemberOutcome::Unspecified => Ok(outcome),
        _ => Err(format!(
            "`{text}` is not a member outcome; use settled, straggler, diverted, changed-elsewhere, removed, cancelled or rolled-back"
        )),
    }
}

pub(crate) fn accept_state(text: &str) -> Result<v1::AcceptState, String> {
    let upper = format!("ACCEPT_STATE_{}", text.to_ascii_uppercase());
    match v1::AcceptState::from_str_name(&upper) {
        Some(state) if state != v1::AcceptState::Unspecified => Ok(state),
        _ => Err(format!("`{text}` is not a state; use active, cordoned, draining or offline")),
    }
}

pub fn tier(text: &str) -> Result<v1::HubTier, String> {
    let upper = format!("HUB_TIER_{}", text.to_ascii_uppercase());
    match v1::HubTier::from_str_name(&upper) {
        Some(tier) if tier != v1::HubTier::Unspecified => Ok(tier),
        _ => Err(format!("`{text}` is not a tier; use f1, b1, b2, b3, s1, s2 or s3")),
    }
}

pub(crate) fn repair(text: &str) -> Result<v1::RepairRule, String> {
    match text.to_ascii_lowercase().as_str() {
        "adopt" => Ok(v1::RepairRule::Adopt),
        "enforce" => Ok(v1::RepairRule::Enforce),
        _ => Err(format!("`{text}` is not a repair rule; use adopt or enforce")),
    }
}

/// Parses a number of devices or `unlimited`.
pub(crate) fn limit(text: &str) -> Result<Limit, String> {
    if text == "unlimited" {
        return Ok(Limit(None));
    }
    let number = text.parse().map_err(|_| format!("`{text}` is not a number of devices or `unlimited`"))?;
    Ok(Limit(Some(number)))
}

/// A capacity limit; `None` is unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limit(pub(crate) Option<u64>);

/// Parses an amount of money, such as `1200` or `0.02`, into millionths.
pub(crate) fn micros(text: &str) -> Result<u64, String> {
    let invalid = || format!("`{text}` is not an amount; use at most 6 decimal places, such as 0.02");
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let is_digits = |part: &str| part.bytes().all(|b| b.is_ascii_digit());
    if whole.is_empty() || !is_digits(whole) || !is_digits(fraction) || fraction.len() > 6 {
        return Err(invalid());
    }
    let whole: u64 = whole.parse().map_err(|_| invalid())?;
    let fraction: u64 = format!("{fraction:0<6}").parse().map_err(|_| invalid())?;
    whole.checked_mul(1_000_000).and_then(|whole| whole.checked_add(fraction)).ok_or_else(invalid)
}

/// Parses the name of an Azure cloud.
pub fn cloud(text: &str) -> Result<berth_azure::Cloud, String> {
    serde_json::from_value(text.to_ascii_lowercase().into())
        .map_err(|_| "expected public, government or china".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phases_and_outcomes_accept_both_spellings() {
        assert_eq!(migration_phase("rolled-back"), Ok(v1::MigrationPhase::RolledBack));
        assert_eq!(migration_phase("ROLLING_BACK"), Ok(v1::MigrationPhase::RollingBack));
        assert_eq!(member_phase("arrived"), Ok(v1::MemberPhase::Arrived));
        assert_eq!(member_outcome("changed-elsewhere"), Ok(v1::MemberOutcome::ChangedElsewhere));
        for invalid in ["", "unspecified", "moved"] {
            assert!(
                migration_phase(invalid).is_err()
                    && member_phase(invalid).is_err()
                    && member_outcome(invalid).is_err()
            );
        }
    }

    #[test]
    fn amounts_are_exact() {
        assert_eq!(micros("0.02"), Ok(20_000));
        assert_eq!(micros("1200"), Ok(1_200_000_000));
        for invalid in ["", ".5", "1.2345678", "-1", "1e3", "18446744073709551615"] {
            assert!(micros(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn labels_states_and_tiers_are_checked() {
        assert_eq!(label("ring=1").unwrap(), ("ring".to_owned(), "1".to_owned()));
        assert!(label("ring").is_err());
        assert!(label("a b=1").is_err());
        assert_eq!(status("Disabled"), Ok(v1::MappingStatus::Disabled));
        assert!(status("unspecified").is_err());
        assert_eq!(tier("s1"), Ok(v1::HubTier::S1));
        assert_eq!(accept_state("draining"), Ok(v1::AcceptState::Draining));
        assert_eq!(limit("unlimited"), Ok(Limit(None)));
        assert!(limit("many").is_err());
    }
}
