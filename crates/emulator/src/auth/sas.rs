//! Shared access signatures (IoT Hub and DPS, control access: security tokens).
//!
//! The signed text is the raw value of `sr`, a line feed, and `se`. SDKs encode `sr` differently, so the
//! signature check uses the raw value. The resource check uses the decoded value.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use ring::hmac;
use thiserror::Error;

use crate::clock::Time;

/// Grace period after expiry, to allow for clock skew.
const EXPIRY_SKEW_SECONDS: u64 = 60;

const SCHEME: &str = "SharedAccessSignature";

/// A malformed `Authorization` header. Messages never quote the header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum SasError {
    #[error("the Authorization header does not begin with `SharedAccessSignature `")]
    Scheme,
    #[error("the token has no field `{0}`")]
    Missing(&'static str),
    #[error("the token has the field `{0}` twice")]
    Duplicate(&'static str),
    #[error("the field `sig` is not base64")]
    Signature,
    #[error("the field `se` is not a number of seconds")]
    Expiry,
    #[error("the field `sr` does not decode to UTF-8")]
    Resource,
}

/// A parsed token that has not been verified.
#[derive(Clone)]
pub(crate) struct SasToken {
    signed: Vec<u8>,
    signature: Vec<u8>,
    expiry: u64,
    resource: String,
    policy: Option<String>,
}

/// The resource that a token must cover.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SasResource<'a> {
    /// Host names of the resource, in lower case and without a port. For the device API, the ID scope.
    pub(crate) roots: &'a [&'a str],
    /// The path below the root, segment by segment.
    pub(crate) path: &'a [&'a str],
    /// Ignore a leading `https://` and trailing slashes in the token's resource.
    pub(crate) allow_scheme: bool,
}

/// Builds an `Authorization` header. The caller must encode `resource`.
pub(crate) fn sign(resource: &str, key: &[u8], expiry: u64, policy: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    let signature = STANDARD.encode(hmac::sign(&key, format!("{resource}\n{expiry}").as_bytes()));
    let signature = utf8_percent_encode(&signature, NON_ALPHANUMERIC);
    format!("{SCHEME} sr={resource}&sig={signature}&se={expiry}&skn={policy}")
}

impl SasToken {
    /// Parses an `Authorization` header. A raw `+` in `sig` is a base64 character, not an encoded space.
    pub(crate) fn parse(header: &str) -> Result<Self, SasError> {
        let fields = header.strip_prefix(SCHEME).and_then(|rest| rest.strip_prefix(' '));
        let (mut sr, mut sig, mut se, mut skn) = (None, None, None, None);
        for field in fields.ok_or(SasError::Scheme)?.trim().split('&') {
            let Some((name, value)) = field.split_once('=') else { continue };
            let (slot, name) = match name {
                "sr" => (&mut sr, "sr"),
                "sig" => (&mut sig, "sig"),
                "se" => (&mut se, "se"),
                "skn" => (&mut skn, "skn"),
                _ => continue,
            };
            if slot.replace(value).is_some() {
                return Err(SasError::Duplicate(name));
            }
        }
        let sr = sr.ok_or(SasError::Missing("sr"))?;
        let sig = sig.ok_or(SasError::Missing("sig"))?;
        let se = se.ok_or(SasError::Missing("se"))?;
        let base64: Vec<u8> = percent_decode_str(sig).collect();
        let decoded = |text| percent_decode_str(text).decode_utf8().map(|text| text.into_owned());
        Ok(Self {
            signed: format!("{sr}\n{se}").into_bytes(),
            signature: STANDARD.decode(base64).map_err(|_| SasError::Signature)?,
            expiry: se.parse().map_err(|_| SasError::Expiry)?,
            resource: decoded(sr).map_err(|_| SasError::Resource)?,
            policy: skn.filter(|name| !name.is_empty()).and_then(|name| decoded(name).ok()),
        })
    }

    pub(crate) fn policy(&self) -> Option<&str> {
        self.policy.as_deref()
    }

    /// Verifies the signature against each key in constant time.
    pub(crate) fn is_signed_by<'a>(&self, keys: impl IntoIterator<Item = &'a [u8]>) -> bool {
        keys.into_iter().any(|key| {
            let key = hmac::Key::new(hmac::HMAC_SHA256, key);
            hmac::verify(&key, &self.signed, &self.signature).is_ok()
        })
    }

    pub(crate) fn has_expired(&self, now: Time) -> bool {
        self.expiry.saturating_add(EXPIRY_SKEW_SECONDS) < now.unix_seconds()
    }

    /// Returns `true` if the token's resource equals `required` or is a whole-segment prefix of it.
    pub(crate) fn covers(&self, required: SasResource<'_>) -> bool {
        let mut resource = self.resource.as_str();
        if required.allow_scheme {
            resource = resource.strip_prefix("https://").unwrap_or(resource).trim_end_matches('/');
        }
        let mut segments = resource.split('/');
        let root = segments.next().unwrap_or_default();
        let root = root.split_once(':').map_or(root, |(host, _port)| host);
        if !required.roots.iter().any(|known| known.eq_ignore_ascii_case(root)) {
            return false;
        }
        let mut path = required.path.iter();
        segments.all(|segment| path.next().is_some_and(|required| required.eq_ignore_ascii_case(segment)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> Vec<u8> {
        (0..32).collect()
    }

    /// The documented test vectors: raw `sr`, and the signature over it and 1767225600.
    const VECTORS: [(&str, &str); 7] = [
        ("contoso.azure-devices-provisioning.net", "2E4gSZOAP1XK18dkIPqBbFn29S+bQoDXs6aciiM3cXA="),
        ("localhost%3A8443", "JqfmwBFpmu9CtjS+5lvD2415M6ZipSJL6Xab8Ed3NgM="),
        ("localhost%3a8443", "24gJlQtXj1lOkk5Ov23eWsycw+RO5omV0sSBRTDQEW0="),
        ("localhost:8443", "S8xWU4Bh81c5n9pM5HtX79X96b3UBB/MbHxdf9dyj14="),
        ("https%3A%2F%2Flocalhost%3A8443%2F", "+6DE3w3bK4rtBxf3Qc8NaS942w+CT3TyySEXL8FEoMc="),
        ("0ne00000001%2Fregistrations%2Fdev-1", "52i/PCdp/Ja0YXwxetb0KbWpF15uLQ+dhNsvl0+vivo="),
        ("0ne00000001/registrations/dev-1", "5jbGXBJ/kkKkF/BaNGc58fe3NVdC0P3nYatz5Ugrnqw="),
    ];

    fn parse(sr: &str, sig: &str) -> SasToken {
        SasToken::parse(&format!("SharedAccessSignature sr={sr}&sig={sig}&se=1767225600&skn=owner")).unwrap()
    }

    /// The signature encodings that SDKs use.
    fn encodings(sig: &str) -> [String; 4] {
        let upper = sig.replace('+', "%2B").replace('/', "%2F").replace('=', "%3D");
        let lower = sig.replace('+', "%2b").replace('/', "%2f").replace('=', "%3d");
        let slashes = sig.replace('+', "%2B").replace('=', "%3D");
        [upper, lower, slashes, sig.to_owned()]
    }

    #[test]
    fn vectors_verify_in_every_encoding() {
        for (sr, sig) in VECTORS {
            for encoding in encodings(sig) {
                assert!(parse(sr, &encoding).is_signed_by([key().as_slice()]), "{sr} {encoding}");
            }
        }
    }

    #[test]
    fn signed_token_verifies() {
        let token = SasToken::parse(&sign("localhost%3A8443", &key(), 1_767_225_600, "owner")).unwrap();
        assert!(token.is_signed_by([key().as_slice()]));
        assert_eq!(token.policy(), Some("owner"));
    }

    #[test]
    fn another_key_resource_or_expiry_does_not_verify() {
        let (sr, sig) = VECTORS[0];
        assert!(!parse(sr, sig).is_signed_by([[1; 32].as_slice()]));
        assert!(!parse("Contoso.azure-devices-provisioning.net", sig).is_signed_by([key().as_slice()]));
        let later = SasToken::parse(&format!("SharedAccessSignature sr={sr}&sig={sig}&se=1767225601"));
        assert!(!later.unwrap().is_signed_by([key().as_slice()]));
    }

    #[test]
    fn parse_accepts_any_order_and_rejects_bad_fields() {
        let token = SasToken::parse("SharedAccessSignature skn=a%20b&se=5&sig=AAAA&sr=x").unwrap();
        assert_eq!(token.policy(), Some("a b"));
        let parse_error = |text: &str| SasToken::parse(text).err();
        assert_eq!(
            parse_error("SharedAccessSignature sr=x&sr=y&sig=AAAA&se=5"),
            Some(SasError::Duplicate("sr"))
        );
        assert_eq!(parse_error("SharedAccessSignature sr=x&se=5"), Some(SasError::Missing("sig")));
        assert_eq!(parse_error("SharedAccessSignature sr=x&sig=AAAA&se=-5"), Some(SasError::Expiry));
        assert_eq!(parse_error("SharedAccessSignature sr=x&sig=A&se=5"), Some(SasError::Signature));
        assert_eq!(parse_error("Bearer abc"), Some(SasError::Scheme));
    }

    #[test]
    fn token_expires_after_grace_period() {
        let token = parse(VECTORS[0].0, VECTORS[0].1);
        assert!(!token.has_expired(Time::from_unix_seconds(1_767_225_600 + EXPIRY_SKEW_SECONDS)));
        assert!(token.has_expired(Time::from_unix_seconds(1_767_225_601 + EXPIRY_SKEW_SECONDS)));
    }

    #[test]
    fn resource_prefix_matches_whole_segments() {
        let covers = |sr: &str, path: &[&str]| {
            parse(sr, "AAAA").covers(SasResource { roots: &["hub-a.net"], path, allow_scheme: false })
        };
        assert!(covers("HUB-a.net%3A8443", &["devices", "d1"]));
        assert!(covers("hub-a.net/devices/d1", &["devices", "d1"]));
        assert!(covers("hub-a.net%2Fdevices", &["devices", "d1"]));
        assert!(!covers("hub-a.net/devices/d", &["devices", "d1"]));
        assert!(!covers("hub-a.net/devices/d1/x", &["devices", "d1"]));
        assert!(!covers("hub-b.net", &["devices"]));
    }

    #[test]
    fn scheme_is_stripped_only_if_allowed() {
        let covers = |allow_scheme| {
            parse("https%3A%2F%2Flocalhost%3A8443%2F", "AAAA").covers(SasResource {
                roots: &["localhost"],
                path: &[],
                allow_scheme,
            })
        };
        assert!(covers(true));
        assert!(!covers(false));
    }
}
