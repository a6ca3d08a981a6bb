//! ETag formats and `If-Match` comparison.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::clock::Randomness;

/// The opaque version of a stored object. Etags have no order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Etag(u64);

impl Etag {
    pub(crate) fn generate(random: &dyn Randomness) -> Self {
        let mut bytes = [0; 8];
        random.fill(&mut bytes);
        Self(u64::from_le_bytes(bytes))
    }

    /// The format in DPS webhook requests: a quoted GUID.
    pub(crate) fn quoted(self) -> String {
        let (high, low) = (self.0 >> 32, self.0 & 0xffff_ffff);
        format!("\"{high:08x}-0000-0800-0000-{low:08x}0000\"")
    }

    /// The format in DPS responses: base64 of the quoted GUID.
    pub(crate) fn dps(self) -> String {
        STANDARD.encode(self.quoted())
    }

    /// The format for hub identities: base64 of a decimal number.
    pub(crate) fn hub(self) -> String {
        STANDARD.encode((self.0 & 0xffff_ffff).to_string())
    }

    /// The format for twins: base64 of eight bytes.
    pub(crate) fn twin(version: u64) -> String {
        STANDARD.encode(version.to_be_bytes())
    }
}

pub(crate) fn is_wildcard(if_match: &str) -> bool {
    matches!(if_match.trim(), "*" | "\"*\"")
}

/// Returns `true` if `if_match` is a wildcard or equals `etag`. Quotes are optional, because SDKs differ.
pub(crate) fn matches(if_match: &str, etag: &str) -> bool {
    let header = if_match.trim();
    if is_wildcard(header) {
        return true;
    }
    let bare = header.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(header);
    bare == etag
}

/// Like `matches`, but also accepts the quoted GUID, as DPS does.
pub(crate) fn matches_dps(if_match: &str, etag: Etag) -> bool {
    matches(if_match, &etag.dps()) || if_match.trim() == etag.quoted()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn if_match_accepts_every_sdk_format() {
        let etag = Etag(0x0a00_b742_6468_01f5);
        assert_eq!(etag.dps(), "IjBhMDBiNzQyLTAwMDAtMDgwMC0wMDAwLTY0NjgwMWY1MDAwMCI=");
        let text = etag.dps();
        for spelling in [text.clone(), format!("\"{text}\""), etag.quoted(), "*".into(), "\"*\"".into()] {
            assert!(matches_dps(&spelling, etag), "{spelling}");
        }
        let unquoted = etag.quoted().replace('"', "");
        for other in [Etag(1).dps(), String::new(), "\"\"".into(), "**".into(), unquoted] {
            assert!(!matches_dps(&other, etag), "{other}");
        }
        let hub = etag.hub();
        assert!(matches(&hub, &hub) && matches(&format!("\"{hub}\""), &hub) && matches("*", &hub));
        let decoded = String::from_utf8(STANDARD.decode(&hub).unwrap()).unwrap();
        assert!(!matches(&decoded, &hub) && !matches(&format!("\"{decoded}\""), &hub));
        assert_eq!(Etag::twin(1), "AAAAAAAAAAE=");
    }
}
