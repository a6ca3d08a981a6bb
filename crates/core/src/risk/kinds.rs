//! Sets of the risks that an operator can accept.

use std::fmt;
use std::ops::{BitAnd, BitOr, BitOrAssign, Sub};

use super::RiskKind;

/// A kind's position is its bit. The bits are stored, so add new kinds only at the end.
const ACCEPTABLE: [RiskKind; 12] = [
    RiskKind::TwinNotCarried,
    RiskKind::TwinOverwritten,
    RiskKind::IotEdge,
    RiskKind::IotEdgeChild,
    RiskKind::Modules,
    RiskKind::QueuedMessages,
    RiskKind::NotChecked,
    RiskKind::Revoked,
    RiskKind::DestinationDown,
    RiskKind::DpsDown,
    RiskKind::KeysRefused,
    RiskKind::LeftBehind,
];

/// A set of acceptable risks. It ignores every other kind.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RiskKinds(u32);

impl RiskKinds {
    pub const NONE: Self = Self(0);
    pub const ALL: Self = Self::of(&ACCEPTABLE);
    /// The data that a member can lose.
    pub const LOSSES: Self = Self::of(&[
        RiskKind::TwinNotCarried,
        RiskKind::TwinOverwritten,
        RiskKind::IotEdge,
        RiskKind::IotEdgeChild,
        RiskKind::Modules,
        RiskKind::QueuedMessages,
    ]);
    /// The outages that keep a cut-over from switching a wave.
    pub const OUTAGES: Self =
        Self::of(&[RiskKind::DestinationDown, RiskKind::DpsDown, RiskKind::KeysRefused]);
    /// The risks for which an urgent rollback does not wait.
    pub const DELAYS: Self = Self::of(&[RiskKind::QueuedMessages, RiskKind::NotChecked]);
    /// The risks that keep Berth from printing the command that points a group.
    pub const WITHHOLDING: Self = Self(Self::LOSSES.0 | Self::of(&[RiskKind::Revoked]).0);

    pub const fn of(mut kinds: &[RiskKind]) -> Self {
        let mut bits = 0;
        while let [kind, rest @ ..] = kinds {
            let mut at = 0;
            while at < ACCEPTABLE.len() {
                if ACCEPTABLE[at] as u8 == *kind as u8 {
                    bits |= 1 << at;
                }
                at += 1;
            }
            kinds = rest;
        }
        Self(bits)
    }

    /// Returns `None` if a bit belongs to a later release.
    pub fn from_bits(bits: u32) -> Option<Self> {
        (bits & !Self::ALL.0 == 0).then_some(Self(bits))
    }

    pub fn bits(self) -> u32 {
        self.0
    }

    /// Parses names in either case, with underscores or hyphens.
    pub fn parse(names: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, String> {
        let find = |text: &str| {
            let name = text.trim().replace('-', "_");
            let kind = Self::ALL.iter().find(|kind| kind.name().eq_ignore_ascii_case(&name));
            kind.ok_or_else(|| {
                format!("`{text:.64}` is not a risk to accept; use {}", Self::ALL.names().join(", "))
            })
        };
        names.into_iter().map(|name| find(name.as_ref())).collect()
    }

    /// Like [`Self::parse`], but omits the names of later releases.
    pub fn known(names: &[String]) -> Self {
        names.iter().filter_map(|name| Self::parse([name]).ok()).collect()
    }

    pub fn has(self, kind: RiskKind) -> bool {
        !(self & kind.into()).is_empty()
    }

    pub fn is_empty(self) -> bool {
        self == Self::NONE
    }

    pub fn iter(self) -> impl Iterator<Item = RiskKind> {
        ACCEPTABLE.into_iter().filter(move |kind| self.has(*kind))
    }

    pub fn names(self) -> Vec<String> {
        self.iter().map(|kind| kind.name().to_owned()).collect()
    }
}

impl From<RiskKind> for RiskKinds {
    fn from(kind: RiskKind) -> Self {
        Self::of(&[kind])
    }
}

impl<T: Into<Self>> FromIterator<T> for RiskKinds {
    fn from_iter<I: IntoIterator<Item = T>>(kinds: I) -> Self {
        kinds.into_iter().fold(Self::NONE, |all, kind| all | kind.into())
    }
}

impl BitOr for RiskKinds {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitOrAssign for RiskKinds {
    fn bitor_assign(&mut self, other: Self) {
        self.0 |= other.0;
    }
}

impl BitAnd for RiskKinds {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Sub for RiskKinds {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

/// Prints the value of `--accept`.
impl fmt::Display for RiskKinds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.names().join(","))
    }
}

impl fmt::Debug for RiskKinds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_have_either_case_and_hyphens() {
        let kinds = RiskKinds::parse(["queued-messages", " Modules", "MODULES"]).unwrap();
        assert_eq!(kinds.to_string(), "MODULES,QUEUED_MESSAGES");
    }

    #[test]
    fn stored_bits_keep_their_meaning() {
        let names = "TWIN_NOT_CARRIED,TWIN_OVERWRITTEN,IOT_EDGE,IOT_EDGE_CHILD,MODULES,QUEUED_MESSAGES,NOT_CHECKED,\
                     REVOKED,DESTINATION_DOWN,DPS_DOWN,KEYS_REFUSED,LEFT_BEHIND";
        for (bit, name) in names.split(',').enumerate() {
            assert_eq!(RiskKinds::from_bits(1 << bit).unwrap().to_string(), name);
        }
        assert_eq!(RiskKinds::from_bits(1 << 31), None);
    }

    #[test]
    fn risk_that_needs_no_acceptance_is_refused() {
        let problem = RiskKinds::parse(["UNREACHABLE"]).unwrap_err();
        assert!(
            problem.starts_with("`UNREACHABLE` is not a risk to accept; use TWIN_NOT_CARRIED, "),
            "{problem}"
        );
    }
}
