//! Azure's timestamp format: ISO 8601 in UTC, with up to seven fractional digits and no trailing zeros.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use time::format_description::well_known::Rfc3339;
use time::macros::{datetime, format_description};
use time::{Date, OffsetDateTime, Time, UtcOffset};

/// Maximum length of the input that an error quotes.
const QUOTED_CHARS_MAX: usize = 48;

/// A UTC time in the years 1 to 9999, with a resolution of 100 ns.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(OffsetDateTime);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{value}` is not a timestamp: {problem}; expected the format 2023-05-19T23:10:45.1256254Z")]
pub struct TimestampError {
    /// The input, truncated to 48 characters.
    pub value: String,
    pub problem: &'static str,
}

impl Timestamp {
    /// Azure's value for an event that has not happened.
    pub const NEVER: Self = Self(datetime!(0001-01-01 0:00 UTC));

    /// Converts a Unix time, truncated to 100 ns. Returns `None` after the year 9999.
    pub fn from_unix(since_epoch: Duration) -> Option<Self> {
        let nanos = i128::try_from(since_epoch.as_nanos() / 100 * 100).ok()?;
        Self::new(OffsetDateTime::from_unix_timestamp_nanos(nanos).ok()?)
    }

    /// Returns the time since the Unix epoch, or `None` before 1970.
    pub fn since_unix(self) -> Option<Duration> {
        (self.0 - OffsetDateTime::UNIX_EPOCH).try_into().ok()
    }

    pub fn is_never(self) -> bool {
        self == Self::NEVER
    }

    fn new(time: OffsetDateTime) -> Option<Self> {
        time.checked_to_offset(UtcOffset::UTC).filter(|utc| (1..=9_999).contains(&utc.year())).map(Self)
    }
}

fn parse(text: &str) -> Result<Timestamp, &'static str> {
    let (date, rest) = text.split_once(['T', 't', ' ']).ok_or("no T between date and time")?;
    let (time, offset) = rest.split_at(rest.find(['Z', 'z', '+', '-']).unwrap_or(rest.len()));
    let date = Date::parse(date, format_description!("[year]-[month]-[day]"))
        .ok()
        .filter(|parsed| date.len() == "YYYY-MM-DD".len() && parsed.year() >= 1)
        .ok_or("invalid date")?;
    if time.len() > "HH:MM:SS.1234567".len() {
        return Err("the time of day is too long");
    }
    let time = Time::parse(time, format_description!("[hour]:[minute]:[second][optional [.[subsecond]]]"))
        .map_err(|_| "invalid time of day")?;
    let offset = match offset {
        // IoT Hub omits the offset from some of its "never" values.
        "" | "Z" | "z" => UtcOffset::UTC,
        _ => UtcOffset::parse(offset, format_description!("[offset_hour sign:mandatory]:[offset_minute]"))
            .ok()
            .filter(|offset| offset.whole_hours().abs() <= 14)
            .ok_or("invalid UTC offset")?,
    };
    Timestamp::new(date.with_time(time).assume_offset(offset)).ok_or("the year in UTC is outside 1 to 9999")
}

impl FromStr for Timestamp {
    type Err = TimestampError;

    fn from_str(text: &str) -> Result<Self, TimestampError> {
        parse(text).map_err(|problem| TimestampError {
            value: text.chars().take(QUOTED_CHARS_MAX).collect(),
            problem,
        })
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.format(&Rfc3339).map_err(|_| fmt::Error)?)
    }
}

impl fmt::Debug for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn timestamp_prints_in_utc_without_trailing_zeros() {
        for (text, expected) in [
            ("2023-05-19T23:10:45.1256254Z", "2023-05-19T23:10:45.1256254Z"),
            ("2023-05-19T23:10:45.952587Z", "2023-05-19T23:10:45.952587Z"),
            ("2023-05-19T23:10:45.9000000Z", "2023-05-19T23:10:45.9Z"),
            ("2023-05-19T23:10:45Z", "2023-05-19T23:10:45Z"),
            ("2024-02-29T00:00:00+02:00", "2024-02-28T22:00:00Z"),
            ("2023-01-01 00:00:00-00:30", "2023-01-01T00:30:00Z"),
            ("0001-01-01T00:00:00", "0001-01-01T00:00:00Z"),
            ("9999-12-31T23:59:59.9999999Z", "9999-12-31T23:59:59.9999999Z"),
        ] {
            assert_eq!(text.parse::<Timestamp>().unwrap().to_string(), expected);
        }
    }

    #[test]
    fn invalid_timestamp_error_quotes_input() {
        for text in [
            "",
            "yesterday",
            "2023-02-29T00:00:00Z",
            "2023-13-01T00:00:00Z",
            "2023-01-01T24:00:00Z",
            "2023-01-01T00:00:00.Z",
            "2023-01-01T00:00:00.12345678Z",
            "2023-01-01T00:00:00ZZ",
            "2023-01-01T00:00:00+0200",
            "0000-01-01T00:00:00Z",
            "0001-01-01T00:00:00+01:00",
            "+2023-01-01T00:00:00Z",
            "2016-12-31T23:59:60Z",
            "2023-01-01T00:00:00+15:00",
            "9999-12-31T23:59:59-01:00",
            "2023-01-01",
        ] {
            let error = text.parse::<Timestamp>().unwrap_err();
            assert_eq!(error.value, text);
        }
    }

    #[test]
    fn unix_time_converts_in_both_directions() {
        let epoch: Timestamp = "1970-01-01T00:00:00Z".parse().unwrap();
        assert_eq!(epoch.since_unix(), Some(Duration::ZERO));
        let vector = Timestamp::from_unix(Duration::from_secs(1_767_225_600)).unwrap();
        assert_eq!(vector.to_string(), "2026-01-01T00:00:00Z");
        assert_eq!(Timestamp::NEVER.since_unix(), None);
        assert!("0001-01-01T00:00:00Z".parse::<Timestamp>().unwrap().is_never());
        assert_eq!(Timestamp::from_unix(Duration::from_secs(u64::MAX)), None);
    }

    proptest! {
        #[test]
        fn timestamp_round_trips(ticks in 0..3_155_378_976_000_000_000_u64) {
            let timestamp = Timestamp(Timestamp::NEVER.0 + Duration::from_nanos(ticks) * 100);
            prop_assert_eq!(timestamp.to_string().parse::<Timestamp>().unwrap(), timestamp);
            if let Some(since) = timestamp.since_unix() {
                prop_assert_eq!(Timestamp::from_unix(since), Some(timestamp));
            }
        }

        #[test]
        fn arbitrary_text_does_not_panic(text in "\\PC{0,40}", near in "[0-9TZ:.+-]{0,36}") {
            let _ = text.parse::<Timestamp>();
            let _ = near.parse::<Timestamp>();
        }
    }
}
