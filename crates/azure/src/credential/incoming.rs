//! Parses and verifies the shared access signatures that callers send to the gateway.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;

use crate::secret::SharedKey;

/// Maximum size of an `Authorization` header. The SDKs send about 200 bytes.
pub const SAS_TOKEN_BYTES_MAX: usize = 4 * 1_024;

/// A parsed signature that has not been verified yet.
#[derive(Clone)]
pub struct SasToken {
    /// The signed text as received. SDKs percent-encode it differently, so it must not be normalized.
    signed_text: String,
    signature: Vec<u8>,
    resource: String,
    expiry_s: u64,
    policy: String,
}

/// A parse error. It contains no part of the header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SasTokenError {
    #[error("Authorization is not `SharedAccessSignature sr=…&sig=…&se=…&skn=…`")]
    Scheme,
    #[error("Authorization is longer than {SAS_TOKEN_BYTES_MAX} bytes")]
    TooLong,
    #[error("the signature's field `{0}` is missing, duplicated or invalid")]
    Field(&'static str),
}

impl std::fmt::Debug for SasToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Presented({} under {})", self.resource, self.policy)
    }
}

impl SasToken {
    /// Parses an `Authorization` header.
    pub fn parse(header: &str) -> Result<Self, SasTokenError> {
        if header.len() > SAS_TOKEN_BYTES_MAX {
            return Err(SasTokenError::TooLong);
        }
        let (scheme, fields) = header.split_once(' ').ok_or(SasTokenError::Scheme)?;
        if !scheme.eq_ignore_ascii_case("SharedAccessSignature") {
            return Err(SasTokenError::Scheme);
        }
        let single_field = |name: &'static str| {
            let mut values = fields.trim().split('&').filter_map(|field| {
                field.split_once('=').filter(|(key, _)| *key == name).map(|(_, value)| value)
            });
            match (values.next(), values.next()) {
                (Some(value), None) => Ok(value),
                _ => Err(SasTokenError::Field(name)),
            }
        };
        let decoded = |name: &'static str, text: &str| {
            let decoded = percent_decode_str(text).decode_utf8().map_err(|_| SasTokenError::Field(name))?;
            Ok(decoded.into_owned())
        };
        let (sr, sig, se) = (single_field("sr")?, single_field("sig")?, single_field("se")?);
        // A literal `+` belongs to the base64 alphabet and does not encode a space.
        let signature = STANDARD.decode(percent_decode_str(sig).collect::<Vec<u8>>());
        Ok(Self {
            signed_text: format!("{sr}\n{se}"),
            signature: signature.map_err(|_| SasTokenError::Field("sig"))?,
            resource: decoded("sr", sr)?,
            expiry_s: se.parse().map_err(|_| SasTokenError::Field("se"))?,
            policy: decoded("skn", single_field("skn")?)?,
        })
    }

    pub fn policy(&self) -> &str {
        &self.policy
    }

    /// Returns the scope of the signature: a host with an optional port and path.
    pub fn resource(&self) -> &str {
        &self.resource
    }

    /// Returns the expiry as time since the Unix epoch.
    pub fn expiry(&self) -> Duration {
        Duration::from_secs(self.expiry_s)
    }

    pub fn is_signed_by(&self, key: &SharedKey) -> bool {
        key.has_signed(&self.signed_text, &self.signature)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::credential::sas;
    use crate::secret::Secret;

    fn key(bytes: &[u8]) -> SharedKey {
        SharedKey::decode(&Secret::new(STANDARD.encode(bytes))).unwrap()
    }

    #[test]
    fn sdk_signatures_verify() {
        let key_bytes: Vec<u8> = (0..32).collect();
        // The Node SDK encodes only the signature and puts the policy before the expiry.
        let node = "SharedAccessSignature sr=localhost:8443&sig=S8xWU4Bh81c5n9pM5HtX79X96b3UBB%2FMbHxdf9dyj14%3D\
                    &skn=service&se=1767225600";
        // The Python SDK also encodes the resource, except for slashes.
        let python = "SharedAccessSignature sr=localhost%3A8443&sig=JqfmwBFpmu9CtjS%2B5lvD2415M6ZipSJL6Xab8Ed3NgM%3D\
                      &se=1767225600&skn=service";
        for header in [node, python] {
            let token = SasToken::parse(header).unwrap();
            assert!(token.is_signed_by(&key(&key_bytes)) && !token.is_signed_by(&key(&[7; 32])), "{header}");
            assert_eq!((token.resource(), token.policy()), ("localhost:8443", "service"));
            assert_eq!(token.expiry(), Duration::from_secs(1_767_225_600));
        }
    }

    #[test]
    fn malformed_header_error_names_field() {
        let parse_error = |header: &str| SasToken::parse(header).unwrap_err();
        assert_eq!(parse_error("Bearer abc"), SasTokenError::Scheme);
        assert_eq!(parse_error("SharedAccessSignature"), SasTokenError::Scheme);
        let valid = "SharedAccessSignature sr=h&sig=AAAA&se=5&skn=p";
        assert!(SasToken::parse(valid).is_ok());
        for (field, value) in [("sr", "sr=h"), ("sig", "sig=AAAA"), ("se", "se=5"), ("skn", "skn=p")] {
            assert_eq!(parse_error(&valid.replace(value, "x=y")), SasTokenError::Field(field));
            assert_eq!(parse_error(&format!("{valid}&{value}")), SasTokenError::Field(field));
        }
        assert_eq!(parse_error(&valid.replace("se=5", "se=-5")), SasTokenError::Field("se"));
        assert_eq!(parse_error(&valid.replace("AAAA", "A*")), SasTokenError::Field("sig"));
        assert_eq!(parse_error(&valid.replace("sr=h", "sr=%ff")), SasTokenError::Field("sr"));
        assert_eq!(
            parse_error(&format!("{valid}{}", " ".repeat(SAS_TOKEN_BYTES_MAX))),
            SasTokenError::TooLong
        );
    }

    proptest! {
        #[test]
        fn signature_verifies_unless_tampered(
            bytes in proptest::collection::vec(any::<u8>(), 16..=64),
            resource in "[a-zA-Z0-9./:#?&=%+ -]{1,60}",
            policy in "[a-zA-Z0-9 +&=%-]{1,30}",
            expiry in 0..=u64::from(u32::MAX),
            changed in any::<(proptest::sample::Index, u8)>(),
        ) {
            let key = key(&bytes);
            let header = sas::signature(&key, &crate::id::encoded(&resource), &policy, expiry);
            let token = SasToken::parse(&header).unwrap();
            prop_assert!(token.is_signed_by(&key));
            prop_assert_eq!((token.resource(), token.policy()), (resource.as_str(), policy.as_str()));
            prop_assert_eq!(token.expiry(), Duration::from_secs(expiry));
            // After a one-byte change, verification fails or the signed fields are unchanged.
            let mut tampered = header.clone().into_bytes();
            let index = changed.0.index(tampered.len());
            tampered[index] = changed.1;
            if let Ok(tampered) = String::from_utf8(tampered)
                && let Ok(tampered) = SasToken::parse(&tampered)
                && tampered.is_signed_by(&key)
            {
                prop_assert_eq!((tampered.resource(), tampered.expiry()), (token.resource(), token.expiry()));
            }
        }

        #[test]
        fn arbitrary_header_does_not_panic(text in "\\PC{0,120}", fields in "(s[rek][ign]{0,2}=[A-Za-z0-9%=+/]{0,12}&?){0,6}") {
            let _ = SasToken::parse(&text);
            let _ = SasToken::parse(&format!("SharedAccessSignature {fields}"));
        }
    }
}
