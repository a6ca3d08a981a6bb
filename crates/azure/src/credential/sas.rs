//! Shared access signatures (IoT Hub developer guide, "Control access"; DPS, "Control access").

use crate::id::encoded;
use crate::secret::{Secret, SharedKey};

impl SharedKey {
    /// Creates a shared access signature for `resource`. `expiry` is in seconds since the Unix epoch.
    pub fn sas_token(&self, resource: &str, policy: &str, expiry: u64) -> Secret {
        Secret::new(signature(self, &encoded(resource), policy, expiry))
    }
}

/// Formats a signature header. `resource` must be percent-encoded, because the signature covers the text as
/// sent. `expiry_s` is in seconds since the Unix epoch.
pub(crate) fn signature(key: &SharedKey, resource: &str, policy: &str, expiry_s: u64) -> String {
    let sig = key.sign(&format!("{resource}\n{expiry_s}"));
    format!("SharedAccessSignature sr={resource}&sig={}&se={expiry_s}&skn={}", encoded(&sig), encoded(policy))
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use proptest::prelude::*;

    use super::*;

    const VECTOR_KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    const VECTOR_EXPIRY: u64 = 1_767_225_600;

    fn key() -> SharedKey {
        SharedKey::decode(&Secret::new(VECTOR_KEY.into())).unwrap()
    }

    /// Parses a header as a verifier does. The resource stays encoded.
    fn fields(header: &str) -> (String, Vec<u8>, u64, String) {
        let rest = header.strip_prefix("SharedAccessSignature ").unwrap();
        let field = |name: &str| {
            let value = rest.split('&').find_map(|part| part.strip_prefix(&format!("{name}=")));
            value.unwrap().to_owned()
        };
        let decoded =
            |text: String| percent_encoding::percent_decode_str(&text).decode_utf8().unwrap().into_owned();
        let sig = STANDARD.decode(decoded(field("sig"))).unwrap();
        (field("sr"), sig, field("se").parse().unwrap(), decoded(field("skn")))
    }

    #[test]
    fn signatures_match_test_vectors() {
        for (resource, sig) in [
            ("contoso.azure-devices-provisioning.net", "2E4gSZOAP1XK18dkIPqBbFn29S+bQoDXs6aciiM3cXA="),
            ("localhost%3A8443", "JqfmwBFpmu9CtjS+5lvD2415M6ZipSJL6Xab8Ed3NgM="),
            ("localhost%3a8443", "24gJlQtXj1lOkk5Ov23eWsycw+RO5omV0sSBRTDQEW0="),
            ("localhost:8443", "S8xWU4Bh81c5n9pM5HtX79X96b3UBB/MbHxdf9dyj14="),
            ("https%3A%2F%2Flocalhost%3A8443%2F", "+6DE3w3bK4rtBxf3Qc8NaS942w+CT3TyySEXL8FEoMc="),
            ("0ne00000001%2Fregistrations%2Fdev-1", "52i/PCdp/Ja0YXwxetb0KbWpF15uLQ+dhNsvl0+vivo="),
            ("0ne00000001/registrations/dev-1", "5jbGXBJ/kkKkF/BaNGc58fe3NVdC0P3nYatz5Ugrnqw="),
        ] {
            let header = signature(&key(), resource, "p", VECTOR_EXPIRY);
            let (sr, value, se, skn) = fields(&header);
            assert_eq!((sr.as_str(), STANDARD.encode(value).as_str()), (resource, sig));
            assert_eq!((se, skn.as_str()), (VECTOR_EXPIRY, "p"));
        }
    }

    #[test]
    fn resource_uses_uppercase_percent_encoding() {
        assert_eq!(encoded("localhost:8443"), "localhost%3A8443");
        assert_eq!(encoded("0ne00000001/registrations/dev-1"), "0ne00000001%2Fregistrations%2Fdev-1");
        let header = signature(&key(), &encoded("localhost:8443"), "service", VECTOR_EXPIRY);
        assert_eq!(
            header,
            "SharedAccessSignature sr=localhost%3A8443&sig=JqfmwBFpmu9CtjS%2B5lvD2415M6ZipSJL6Xab8Ed3NgM%3D\
             &se=1767225600&skn=service"
        );
    }

    proptest! {
        #[test]
        fn signed_fields_round_trip(
            bytes in proptest::collection::vec(any::<u8>(), 16..=64),
            resource in "[a-zA-Z0-9./:#?&=%+ -]{1,60}",
            policy in "[a-zA-Z0-9 +&=%-]{1,30}",
            expiry in 0..=u64::from(u32::MAX),
        ) {
            let key = SharedKey::decode(&Secret::new(STANDARD.encode(bytes))).unwrap();
            let header = signature(&key, &encoded(&resource), &policy, expiry);
            prop_assert!(http::HeaderValue::from_str(&header).is_ok());
            let (sr, sig, se, skn) = fields(&header);
            let decoded = percent_encoding::percent_decode_str(&sr).decode_utf8().unwrap().into_owned();
            prop_assert_eq!(decoded, resource);
            prop_assert_eq!((se, skn), (expiry, policy));
            prop_assert_eq!(STANDARD.encode(sig), key.sign(&format!("{sr}\n{expiry}")));
        }
    }
}
