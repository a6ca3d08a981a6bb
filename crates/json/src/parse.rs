//! Parsers for values that flags and HTTP requests write in the same way. An error says what to use instead.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::secret::redact;
use berth_proto::convert::Consistency;
use berth_proto::v1;
use v1::consistency::Level;

/// Parses a duration such as `250ms`, `10s`, `2m`, `1h` or `30d`. Settings use it too.
pub fn duration(text: &str) -> Result<Duration, String> {
    let digits = text.find(char::is_alphabetic).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let invalid = || format!("`{text}` is not a duration; use a number and ms, s, m, h or d, such as 10s");
    let number: u64 = number.parse().map_err(|_| invalid())?;
    let unit_ms: u64 = match unit {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return Err(invalid()),
    };
    number.checked_mul(unit_ms).map(Duration::from_millis).ok_or_else(invalid)
}

/// Collects labels. Fails if a key has two values, because a filter with only one of them would select too much.
pub fn distinct_labels(
    pairs: impl IntoIterator<Item = (String, String)>,
) -> Result<BTreeMap<String, String>, String> {
    let mut labels = BTreeMap::new();
    for (key, value) in pairs {
        if let Some(first) = labels.get(&key).filter(|first| **first != value) {
            let [key, first, second] = [&key, first, &value].map(|text: &String| redact(text));
            return Err(format!("`{key}` appears twice, as `{first}` and `{second}`; a label has one value"));
        }
        labels.insert(key, value);
    }
    Ok(labels)
}

pub fn consistency(text: &str) -> Result<v1::Consistency, String> {
    let level = match text.split_once(':') {
        None if text == "linearizable" => Some(Level::Linearizable(v1::Linearizable {})),
        None if text == "local" => Some(Level::Local(v1::Local {})),
        Some(("bounded", age)) => duration(age)?.try_into().ok().map(Level::Bounded),
        Some(("at-least", token)) => Some(Level::AtLeast(
            from_hex(token)
                .ok_or_else(|| {
                    format!(
                        "token `{token}` is not hexadecimal; copy it from the `token` field of a response"
                    )
                })?
                .into(),
        )),
        _ => None,
    };
    level.map(|level| v1::Consistency { level: Some(level) }).ok_or_else(|| {
        format!(
            "`{text}` is not a consistency level; use linearizable, local, bounded:DURATION or at-least:TOKEN"
        )
    })
}

/// Parses the consistency of an operation's first lookup.
pub fn first_step(text: &str) -> Result<v1::Consistency, String> {
    let is_allowed = |level: &v1::Consistency| {
        !matches!(Consistency::from_message(Some(level)), Ok(Consistency::AtLeast(_)) | Err(_))
    };
    consistency(text).ok().filter(is_allowed).ok_or_else(|| {
        format!(
            "`{text}` is not a first step; use linearizable, local or bounded:AGE with at most 10m, such as bounded:5s"
        )
    })
}

/// Parses `17` or `migrations/17` into the resource name.
pub fn migration(text: &str) -> Result<String, String> {
    let digits = text.strip_prefix("migrations/").unwrap_or(text);
    match digits.parse::<u32>() {
        Ok(number) if number > 0 && number.to_string() == digits => Ok(format!("migrations/{number}")),
        _ => Err(format!("`{text}` is not a migration; use its number, such as 17, or migrations/17")),
    }
}

/// Parses a positive percentage, such as `5` or `0.25%`, into basis points.
pub fn percent(text: &str) -> Result<u32, String> {
    let invalid =
        || format!("`{text}` is not a percentage from 0.01 to 100; use a value such as 5% or 0.25%");
    let number = text.strip_suffix('%').unwrap_or(text);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    if !is_digits(whole) || !is_digits(fraction) || fraction.len() > 2 {
        return Err(invalid());
    }
    let basis_points = format!("{whole}{fraction:0<2}").parse::<u32>().map_err(|_| invalid())?;
    if (1..=10_000).contains(&basis_points) { Ok(basis_points) } else { Err(invalid()) }
}

/// Like [`percent`], but also accepts zero.
pub fn share(text: &str) -> Result<u32, String> {
    match text {
        "0" | "0%" => Ok(0),
        _ => percent(text),
    }
}

/// Parses a wave size: `100`, `5%` or `rest`.
pub fn wave(text: &str) -> Result<v1::WaveSize, String> {
    use v1::wave_size::Size;
    let size = match text {
        "rest" => Size::Rest(v1::WaveRest {}),
        share if share.ends_with('%') => Size::BasisPoints(percent(share)?),
        number => match number.parse::<u64>() {
            Ok(devices) if devices > 0 => Size::Devices(devices),
            _ => {
                return Err(format!(
                    "`{text}` is not a wave size; use a number of devices, a percentage such as 5%, or rest"
                ));
            }
        },
    };
    Ok(v1::WaveSize { size: Some(size) })
}

/// Parses wave sizes and applies [`with_rest`].
pub fn waves<'a>(sizes: impl Iterator<Item = &'a str>) -> Result<Vec<v1::WaveSize>, String> {
    with_rest(sizes.map(wave).collect::<Result<_, _>>()?)
}

/// Appends a `rest` wave unless the list is empty or already ends with one.
pub fn with_rest(mut waves: Vec<v1::WaveSize>) -> Result<Vec<v1::WaveSize>, String> {
    let rest = v1::WaveSize { size: Some(v1::wave_size::Size::Rest(v1::WaveRest {})) };
    match waves.iter().position(|wave| *wave == rest) {
        Some(index) if index + 1 < waves.len() => {
            return Err("rest takes all remaining members, so it must be the last wave".to_owned());
        }
        None if !waves.is_empty() => waves.push(rest),
        _ => {}
    }
    Ok(waves)
}

pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    data_encoding::HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok().filter(|bytes| !bytes.is_empty())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(duration("+1d"), duration("24h"));
        for invalid in ["", "10", "s", "1.5s", "-1s", "99999999999999999999h", "18446744073709551615h"] {
            assert!(duration(invalid).unwrap_err().contains(&format!("`{invalid}`")), "{invalid}");
        }
    }

    #[test]
    fn consistency_levels_parse() {
        let level = |text| consistency(text).unwrap().level.unwrap();
        assert_matches!(level("linearizable"), Level::Linearizable(_));
        assert_matches!(level("local"), Level::Local(_));
        assert_matches!(level("bounded:2s"), Level::Bounded(age) if age.seconds == 2);
        assert_matches!(level("at-least:0aff"), Level::AtLeast(token) if token.as_ref() == [0x0a, 0xff]);
        for invalid in
            ["", "strong", "bounded", "bounded:2", "at-least:", "at-least:0", "at-least:zz", "local:1"]
        {
            assert!(consistency(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn migration_accepts_number_or_name() {
        assert_eq!(migration("17").unwrap(), "migrations/17");
        assert_eq!(migration("migrations/17").unwrap(), "migrations/17");
        for invalid in ["", "0", "017", "+17", "-1", "seventeen", "migrations/", "migrations/x", "4294967296"]
        {
            assert!(migration(invalid).unwrap_err().contains(&format!("`{invalid}`")), "{invalid}");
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
        for invalid in ["", "0", "-1", "0%", "0.001%", "100.01%", "5.%", ".5%", "all", "1e3", "99999999999%"]
        {
            assert!(wave(invalid).is_err(), "{invalid}");
        }
        assert_eq!(percent("5"), Ok(500));
    }

    #[test]
    fn first_step_takes_no_token_and_no_age_past_the_limit() {
        for text in ["linearizable", "local", "bounded:5s", "bounded:10m"] {
            assert_eq!(first_step(text), consistency(text));
        }
        for text in ["", "bounded", "bounded:5", "bounded:601s", "at-least:00"] {
            assert!(first_step(text).unwrap_err().contains("such as bounded:5s"), "{text}");
        }
    }
}
