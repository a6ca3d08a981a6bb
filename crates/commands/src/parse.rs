//! Values on the command line.

use std::time::Duration;

use berth_client::v1;

/// Reads a duration such as `250ms`, `10s`, `2m` or `1h`.
pub fn duration(text: &str) -> Result<Duration, String> {
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let wrong = || format!("`{text}` is not a duration; write a number and ms, s, m or h, such as 10s");
    let number: u64 = number.parse().map_err(|_| wrong())?;
    let unit_ms: u64 = match unit {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        _ => return Err(wrong()),
    };
    number.checked_mul(unit_ms).map(Duration::from_millis).ok_or_else(wrong)
}

/// Reads a level of freshness: `linearizable`, `local`, `bounded:DURATION` or `at-least:TOKEN`.
pub fn consistency(text: &str) -> Result<v1::Consistency, String> {
    let level = match text.split_once(':') {
        None if text == "linearizable" => berth_client::linearizable(),
        None if text == "local" => berth_client::local(),
        Some(("bounded", age)) => berth_client::bounded(duration(age)?),
        Some(("at-least", token)) => berth_client::at_least(from_hex(token).ok_or_else(|| {
            format!("token `{token}` is not hexadecimal; copy it from the `token` of an answer")
        })?),
        _ => None,
    };
    level.ok_or_else(|| {
        format!("`{text}` is no level; write linearizable, local, bounded:DURATION or at-least:TOKEN")
    })
}

/// Reads a label, `key=value`.
pub(crate) fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) =
        text.split_once('=').ok_or_else(|| format!("`{text}` is not a label; write key=value"))?;
    berth_core::Labels::parse([(key, value)]).map_err(|e| e.to_string())?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Reads a status of a mapping.
pub(crate) fn status(text: &str) -> Result<v1::MappingStatus, String> {
    let upper = format!("MAPPING_STATUS_{}", text.to_ascii_uppercase());
    match v1::MappingStatus::from_str_name(&upper) {
        Some(status) if status != v1::MappingStatus::Unspecified => Ok(status),
        _ => Err(format!("`{text}` is no status; write unassigned, enrolling, assigned, disabled or failed")),
    }
}

/// Reads a class of drift.
pub(crate) fn drift(text: &str) -> Result<v1::DriftClass, String> {
    let upper = format!("DRIFT_CLASS_{}", text.to_ascii_uppercase().replace('-', "_"));
    match v1::DriftClass::from_str_name(&upper) {
        Some(class) if class != v1::DriftClass::Unspecified => Ok(class),
        _ => Err(format!(
            "`{text}` is no class of drift; write missing, wrong-hub, pending, duplicate, disabled, orphan, hub-unknown or hub-not-linked"
        )),
    }
}

/// Reads which migration: its number, or its resource name.
pub(crate) fn migration(text: &str) -> Result<String, String> {
    let digits = text.strip_prefix("migrations/").unwrap_or(text);
    match digits.parse::<u32>() {
        Ok(number) if number > 0 && number.to_string() == digits => Ok(format!("migrations/{number}")),
        _ => Err(format!("`{text}` is no migration; write its number, such as 17, or migrations/17")),
    }
}

/// Reads a phase of a migration.
pub(crate) fn migration_phase(text: &str) -> Result<v1::MigrationPhase, String> {
    let upper = format!("MIGRATION_PHASE_{}", text.to_ascii_uppercase().replace('-', "_"));
    match v1::MigrationPhase::from_str_name(&upper) {
        Some(phase) if phase != v1::MigrationPhase::Unspecified => Ok(phase),
        _ => Err(format!(
            "`{text}` is no phase of a migration; write one such as staged, moving or rolled-back"
        )),
    }
}

/// Reads how far a member of a migration is.
pub(crate) fn member_phase(text: &str) -> Result<v1::MemberPhase, String> {
    let upper = format!("MEMBER_PHASE_{}", text.to_ascii_uppercase());
    match v1::MemberPhase::from_str_name(&upper) {
        Some(phase) if phase != v1::MemberPhase::Unspecified => Ok(phase),
        _ => Err(format!("`{text}` is no phase of a member; write staged, instructed, arrived or settled")),
    }
}

/// Reads how a member left its migration.
pub(crate) fn member_outcome(text: &str) -> Result<v1::MemberOutcome, String> {
    let upper = format!("MEMBER_OUTCOME_{}", text.to_ascii_uppercase().replace('-', "_"));
    match v1::MemberOutcome::from_str_name(&upper) {
        Some(outcome) if outcome != v1::MemberOutcome::Unspecified => Ok(outcome),
        _ => Err(format!(
            "`{text}` is no outcome; write settled, straggler, diverted, changed-elsewhere, removed, cancelled or rolled-back"
        )),
    }
}

/// Reads a percentage, `5` or `0.25%`, as hundredths of a percent.
pub(crate) fn percent(text: &str) -> Result<u32, String> {
    let wrong = || format!("`{text}` is no percentage from 0.01 to 100; write one such as 5% or 0.25%");
    let number = text.strip_suffix('%').unwrap_or(text);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    if !is_digits(whole) || !is_digits(fraction) || fraction.len() > 2 {
        return Err(wrong());
    }
    let parts = format!("{whole}{fraction:0<2}").parse::<u32>().map_err(|_| wrong())?;
    if (1..=10_000).contains(&parts) { Ok(parts) } else { Err(wrong()) }
}

/// Reads a share, which may be none at all: `0%` to `100%`, in hundredths of a percent.
pub(crate) fn share(text: &str) -> Result<u32, String> {
    match text {
        "0" | "0%" => Ok(0),
        _ => percent(text),
    }
}

/// Reads how many devices a wave takes: `100`, `5%` or `rest`.
pub(crate) fn wave(text: &str) -> Result<v1::WaveSize, String> {
    use v1::wave_size::Size;
    let size = match text {
        "rest" => Size::Rest(v1::WaveRest {}),
        share if share.ends_with('%') => Size::BasisPoints(percent(share)?),
        number => match number.parse::<u64>() {
            Ok(devices) if devices > 0 => Size::Devices(devices),
            _ => {
                return Err(format!(
                    "`{text}` is no wave; write a number of devices, a percentage such as 5%, or rest"
                ));
            }
        },
    };
    Ok(v1::WaveSize { size: Some(size) })
}

/// Reads a state of a stamp or hub.
pub(crate) fn accept_state(text: &str) -> Result<v1::AcceptState, String> {
    let upper = format!("ACCEPT_STATE_{}", text.to_ascii_uppercase());
    match v1::AcceptState::from_str_name(&upper) {
        Some(state) if state != v1::AcceptState::Unspecified => Ok(state),
        _ => Err(format!("`{text}` is no state; write active, cordoned, draining or offline")),
    }
}

/// Reads a tier of a hub.
pub fn tier(text: &str) -> Result<v1::HubTier, String> {
    let upper = format!("HUB_TIER_{}", text.to_ascii_uppercase());
    match v1::HubTier::from_str_name(&upper) {
        Some(tier) if tier != v1::HubTier::Unspecified => Ok(tier),
        _ => Err(format!("`{text}` is no tier; write f1, b1, b2, b3, s1, s2 or s3")),
    }
}

/// Reads a rule for repairing drift.
pub(crate) fn repair(text: &str) -> Result<v1::RepairRule, String> {
    match text.to_ascii_lowercase().as_str() {
        "adopt" => Ok(v1::RepairRule::Adopt),
        "enforce" => Ok(v1::RepairRule::Enforce),
        _ => Err(format!("`{text}` is no repair rule; write adopt or enforce")),
    }
}

/// Reads a number of devices, or `unlimited`.
pub(crate) fn limit(text: &str) -> Result<Limit, String> {
    if text == "unlimited" {
        return Ok(Limit(None));
    }
    let number = text.parse().map_err(|_| format!("`{text}` is not a number of devices, nor `unlimited`"))?;
    Ok(Limit(Some(number)))
}

/// A capacity limit; `None` is unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limit(pub(crate) Option<u64>);

/// Reads an amount of money as millionths: `1200`, `0.02`.
pub(crate) fn micros(text: &str) -> Result<u64, String> {
    let wrong =
        || format!("`{text}` is not an amount; write digits with at most 6 after the point, such as 0.02");
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let is_digits = |part: &str| part.bytes().all(|b| b.is_ascii_digit());
    if whole.is_empty() || !is_digits(whole) || !is_digits(fraction) || fraction.len() > 6 {
        return Err(wrong());
    }
    let whole: u64 = whole.parse().map_err(|_| wrong())?;
    let fraction: u64 = format!("{fraction:0<6}").parse().map_err(|_| wrong())?;
    whole.checked_mul(1_000_000).and_then(|whole| whole.checked_add(fraction)).ok_or_else(wrong)
}

/// Bytes as lower-case hexadecimal digits.
pub(crate) fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    if text.is_empty() || !text.len().is_multiple_of(2) || !text.is_ascii() {
        return None;
    }
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(duration("2m"), Ok(Duration::from_secs(120)));
        for wrong in ["", "10", "s", "1.5s", "-1s", "99999999999999999999h", "18446744073709551615h"] {
            assert!(duration(wrong).unwrap_err().contains(&format!("`{wrong}`")), "{wrong}");
        }
    }

    #[test]
    fn levels_of_freshness_are_read() {
        use v1::consistency::Level;
        let level = |text| consistency(text).unwrap().level.unwrap();
        assert!(matches!(level("linearizable"), Level::Linearizable(_)));
        assert!(matches!(level("local"), Level::Local(_)));
        assert!(matches!(level("bounded:2s"), Level::Bounded(age) if age.seconds == 2));
        assert!(matches!(level("at-least:0aff"), Level::AtLeast(token) if token.as_ref() == [0x0a, 0xff]));
        for wrong in
            ["", "strong", "bounded", "bounded:2", "at-least:", "at-least:0", "at-least:zz", "local:1"]
        {
            assert!(consistency(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn migrations_are_called_by_number_or_name() {
        assert_eq!(migration("17").unwrap(), "migrations/17");
        assert_eq!(migration("migrations/17").unwrap(), "migrations/17");
        for wrong in ["", "0", "017", "+17", "-1", "seventeen", "migrations/", "migrations/x", "4294967296"] {
            assert!(migration(wrong).unwrap_err().contains(&format!("`{wrong}`")), "{wrong}");
        }
    }

    #[test]
    fn waves_are_counts_shares_or_the_rest() {
        use v1::wave_size::Size;
        let size = |text| wave(text).unwrap().size.unwrap();
        assert_eq!(size("100"), Size::Devices(100));
        assert_eq!(size("5%"), Size::BasisPoints(500));
        assert_eq!(size("0.25%"), Size::BasisPoints(25));
        assert_eq!(size("1.5%"), Size::BasisPoints(150));
        assert_eq!(size("100%"), Size::BasisPoints(10_000));
        assert_eq!(size("rest"), Size::Rest(v1::WaveRest {}));
        for wrong in ["", "0", "-1", "0%", "0.001%", "100.01%", "5.%", ".5%", "all", "1e3", "99999999999%"] {
            assert!(wave(wrong).is_err(), "{wrong}");
        }
        assert_eq!(percent("5"), Ok(500));
    }

    #[test]
    fn phases_and_outcomes_are_written_as_they_are_told() {
        assert_eq!(migration_phase("rolled-back"), Ok(v1::MigrationPhase::RolledBack));
        assert_eq!(migration_phase("ROLLING_BACK"), Ok(v1::MigrationPhase::RollingBack));
        assert_eq!(member_phase("arrived"), Ok(v1::MemberPhase::Arrived));
        assert_eq!(member_outcome("changed-elsewhere"), Ok(v1::MemberOutcome::ChangedElsewhere));
        for wrong in ["", "unspecified", "moved"] {
            assert!(
                migration_phase(wrong).is_err()
                    && member_phase(wrong).is_err()
                    && member_outcome(wrong).is_err()
            );
        }
    }

    #[test]
    fn amounts_are_exact() {
        assert_eq!(micros("0.02"), Ok(20_000));
        assert_eq!(micros("1200"), Ok(1_200_000_000));
        for wrong in ["", ".5", "1.2345678", "-1", "1e3", "18446744073709551615"] {
            assert!(micros(wrong).is_err(), "{wrong}");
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
