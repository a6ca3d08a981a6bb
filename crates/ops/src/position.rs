//! Positions in the history as people type them: a token, a revision, a date and time, or an age.

use std::fmt;

use berth_proto::ReadToken;
use berth_proto::v1::watch_request::Start;
use chrono::{
    DateTime, FixedOffset, Local, NaiveDate, NaiveDateTime, NaiveTime, Offset, TimeDelta, TimeZone, Utc,
};

const FORMS: &str =
    "use a whole token, a revision such as 812, a time such as `2026-12-01 08:00`, or an age such as 2h";

/// The time zone of a time that names none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Zone {
    /// The zone in `TZ`, or else the system's. Using it reads a file.
    Local,
    Utc,
}

/// Why a text is not a position. The message names the value and says what to use instead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PositionError {
    /// The text has none of the known forms.
    UnknownForm { typed: String },
    /// The text is a time, but it names no single instant.
    UnclearTime { problem: String },
}

impl fmt::Display for PositionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnknownForm { typed } => {
                write!(f, "`{typed}` is not a token, a revision or a time; {FORMS}")
            }
            Self::UnclearTime { problem } => f.write_str(problem),
        }
    }
}

/// A parsed position.
#[derive(Debug, Clone, PartialEq)]
pub struct Position {
    pub start: Start,
    /// For a time, the instant in the zone that was used.
    pub time: Option<DateTime<FixedOffset>>,
    is_local: bool,
}

impl Position {
    pub fn parse(typed: &str, zone: Zone) -> Result<Self, PositionError> {
        let text = typed.trim();
        let token = ReadToken::from_text(text).map(|token| Start::AfterToken(token.encode()));
        let revision = text.parse().ok().filter(|_| !text.starts_with('+')).map(Start::AfterRevision);
        if let Some(start) = token.ok().or(revision) {
            return Ok(Self { start, time: None, is_local: false });
        }
        let now = zone.at(Utc::now().naive_utc());
        let (time, is_local) = match (age(text), calendar_time(&text.to_ascii_uppercase(), now.date_naive()))
        {
            (Some(age), _) => (zone.at(now.naive_utc() - age), zone == Zone::Local),
            (_, Some((time, Some(offset)))) => (offset.from_utc_datetime(&(time - offset)), false),
            (_, Some((time, None))) => (zone.resolve(typed, time)?, zone == Zone::Local),
            _ if has_year_last(text) => {
                let problem =
                    format!("`{typed}` can start with the day or the month; write the date as YYYY-MM-DD");
                return Err(PositionError::UnclearTime { problem });
            }
            _ => return Err(PositionError::UnknownForm { typed: typed.to_owned() }),
        };
        let nanos = time.timestamp_subsec_millis().min(999).cast_signed() * 1_000_000;
        let start = Start::AfterTime(prost_types::Timestamp { seconds: time.timestamp(), nanos });
        Ok(Self { start, time: Some(time), is_local })
    }

    /// For a time, names the zone that was used, such as `UTC` or `UTC+01:00`.
    pub fn time_zone(&self) -> Option<String> {
        self.time.map(|time| zone_name(*time.offset()))
    }

    /// For a time, says how it was read, such as `2026-12-01 08:00:00 UTC+01:00 (local time)`.
    pub fn time_text(&self) -> Option<String> {
        let (time, note) = (self.time?, if self.is_local { " (local time)" } else { "" });
        Some(format!("{} {}{note}", time.format("%F %T"), zone_name(*time.offset())))
    }
}

impl Zone {
    /// Rewrites an RFC 3339 time in this zone, in a form that [`Position::parse`] reads back.
    pub fn format(self, time: Option<&str>) -> Option<String> {
        let time = self.at(DateTime::parse_from_rfc3339(time?).ok()?.naive_utc());
        Some(format!("{} {}", time.format("%F %T%.3f"), zone_name(*time.offset())))
    }

    fn at(self, utc: NaiveDateTime) -> DateTime<FixedOffset> {
        let offset = if self == Self::Local { Local.offset_from_utc_datetime(&utc) } else { Utc.fix() };
        offset.from_utc_datetime(&utc)
    }

    /// Tries the offsets of the day before and the day after. They differ if the clocks change in between.
    fn resolve(self, typed: &str, time: NaiveDateTime) -> Result<DateTime<FixedOffset>, PositionError> {
        let offsets = [-1, 1].map(|days| *self.at(time + TimeDelta::days(days)).offset());
        let [early, late] =
            offsets.map(|offset| Some(self.at(time - offset)).filter(|at| at.naive_local() == time));
        let problem = match (early, late) {
            (Some(early), Some(late)) if early != late => {
                "occurs twice in local time, because the clocks go back"
            }
            (Some(time), _) | (_, Some(time)) => return Ok(time),
            (None, None) => "does not exist in local time, because the clocks go forward",
        };
        let [early, late] = offsets.map(|offset| format!("{}{offset}", time.format("%FT%T")));
        Err(PositionError::UnclearTime { problem: format!("`{typed}` {problem}; use {early} or {late}") })
    }
}

fn zone_name(offset: FixedOffset) -> String {
    if offset == Utc.fix() { "UTC".to_owned() } else { format!("UTC{offset}") }
}

/// Parses `now`, `90m`, `1h30m`, `-2h` or `1.5 days ago`.
fn age(text: &str) -> Option<TimeDelta> {
    let text = text.strip_prefix('-').or(text.strip_suffix("ago")).unwrap_or(text);
    let (mut rest, mut seconds) = (if text == "now" { "0s" } else { text }, 0.0);
    loop {
        let (number, tail) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && c != '.')?);
        let (unit, tail) = tail.split_at(tail.find(|c: char| c.is_ascii_digit()).unwrap_or(tail.len()));
        let unit = match unit.trim() {
            "s" | "sec" | "secs" | "second" | "seconds" => 1.0,
            "m" | "min" | "mins" | "minute" | "minutes" => 60.0,
            "h" | "H" | "hr" | "hrs" | "hour" | "hours" => 3_600.0,
            "d" | "D" | "day" | "days" => 86_400.0,
            "w" | "W" | "week" | "weeks" => 604_800.0,
            _ => return None,
        };
        (rest, seconds) = (tail, seconds + number.parse::<f64>().ok()? * unit);
        if rest.is_empty() {
            // The limit of about 300 years keeps the date in range.
            return (seconds < 1e10).then(|| TimeDelta::milliseconds((seconds * 1e3) as i64));
        }
    }
}

/// Parses a date, a time of day or both, and an optional offset. `text` is in upper case.
fn calendar_time(text: &str, today: NaiveDate) -> Option<(NaiveDateTime, Option<FixedOffset>)> {
    let has_year = text.find(|c: char| !c.is_ascii_digit()) == Some(4);
    let (date, rest) = match (text.strip_prefix("TODAY"), text.strip_prefix("YESTERDAY")) {
        (Some(rest), _) => (today, rest),
        (_, Some(rest)) => (today.pred_opt()?, rest),
        _ if has_year => {
            ["%F", "%Y/%m/%d"].iter().find_map(|form| NaiveDate::parse_and_remainder(text, form).ok())?
        }
        _ => (today, text.contains(':').then_some(text).filter(|text| text.starts_with(char::is_numeric))?),
    };
    let clock = rest.trim_start_matches(['T', ' ']);
    let time = ["%T%.f", "%R"].iter().find_map(|form| NaiveTime::parse_and_remainder(clock, form).ok());
    let (time, rest) = time.unwrap_or((NaiveTime::MIN, rest));
    let offset = match rest.trim() {
        "" => None,
        "Z" | "UTC" | "GMT" => Some(Utc.fix()),
        rest => Some(offset(rest.strip_prefix("UTC").or(rest.strip_prefix("GMT")).unwrap_or(rest))?),
    };
    Some((date.and_time(time), offset))
}

/// Parses `+1`, `+01`, `+0100` or `+01:00`.
fn offset(text: &str) -> Option<FixedOffset> {
    let (sign, digits) =
        text.strip_prefix('+').map(|rest| (1, rest)).or(text.strip_prefix('-').map(|rest| (-1, rest)))?;
    let parts = digits.split_once(':').or(digits.split_at_checked(2).filter(|_| digits.len() == 4));
    let (hours, minutes) = parts.unwrap_or((digits, "0"));
    let (hours, minutes) =
        (hours.parse::<u8>().ok()?, minutes.parse::<u8>().ok().filter(|minutes| *minutes < 60)?);
    FixedOffset::east_opt(sign * (i32::from(hours) * 3_600 + i32::from(minutes) * 60))
}

/// Returns true for a date such as `01/12/2026` or `1.12.26`.
fn has_year_last(text: &str) -> bool {
    let parts = Vec::from_iter(text.split(' ').next().unwrap_or_default().split(['/', '.', '-']));
    parts.len() == 3 && parts[0].len() <= 2 && parts.iter().all(|part| part.parse::<u16>().is_ok())
}
