//! Formats of single values.

/// Formats millionths as a decimal without trailing zeros. A string keeps JSON parsers from rounding it.
pub fn amount(micros: u64) -> String {
    let (whole, fraction) = (micros / 1_000_000, micros % 1_000_000);
    let decimal = format!("{whole}.{fraction:06}");
    decimal.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Formats basis points as a percentage.
pub fn percent(basis_points: u32) -> String {
    format!("{}%", amount(u64::from(basis_points) * 10_000))
}

/// Converts a duration to milliseconds. A negative duration gives 0.
pub fn millis(duration: &prost_types::Duration) -> u64 {
    let seconds = u64::try_from(duration.seconds).unwrap_or(0);
    let nanos = u64::try_from(duration.nanos).unwrap_or(0);
    seconds.saturating_mul(1_000).saturating_add(nanos / 1_000_000)
}

/// Like [`millis`], but rounds up. Callers could take a delay of 0 for an absent one.
pub fn delay_millis(delay: &prost_types::Duration) -> u64 {
    millis(delay).saturating_add(u64::from(delay.nanos % 1_000_000 > 0))
}

/// Formats a time as RFC 3339.
pub fn time(time: Option<prost_types::Timestamp>) -> Option<String> {
    time.map(|time| time.to_string())
}

/// Returns `None` for an empty string.
pub fn text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

pub fn nonzero<T: Default + PartialEq>(number: T) -> Option<T> {
    (number != T::default()).then_some(number)
}

pub fn hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

/// Converts each item of a list.
pub fn each<'a, T, U>(items: &'a [T], convert: impl FnMut(&'a T) -> U) -> Vec<U> {
    items.iter().map(convert).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_are_rounded_up() {
        for (nanos, expected) in [(1, 1), (1_000_000, 1), (1_000_001, 2)] {
            assert_eq!(delay_millis(&prost_types::Duration { seconds: 0, nanos }), expected);
        }
    }

    #[test]
    fn amounts_are_formatted_exactly() {
        assert_eq!(amount(20_000), "0.02");
        assert_eq!(amount(1_200_000_000), "1200");
        assert_eq!(amount(u64::MAX), "18446744073709.551615");
    }

    #[test]
    fn percentages_round_trip() {
        for (basis_points, text) in
            [(1, "0.01%"), (25, "0.25%"), (150, "1.5%"), (500, "5%"), (10_000, "100%")]
        {
            assert_eq!(percent(basis_points), text);
            assert_eq!(crate::parse::percent(text), Ok(basis_points));
        }
    }
}
