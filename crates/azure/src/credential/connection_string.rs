//! Parses the connection string of a shared access policy.

use crate::id::HostName;
use crate::secret::{CredentialError, KeySource, Secret, SharedKey};

/// Azure's connection strings have three parts.
const PARTS_MAX: usize = 16;

#[derive(Debug)]
pub(crate) struct ConnectionString {
    pub(crate) host: HostName,
    pub(crate) policy: String,
    pub(crate) key: SharedKey,
}

impl ConnectionString {
    /// Parses the `text` that was read from `source`.
    pub(crate) fn new(source: &KeySource, text: &Secret) -> Result<Self, CredentialError> {
        Self::parse(text.expose()).map_err(|problem| CredentialError::new(source, problem))
    }

    /// Parses `name=value` parts separated by `;`. Names ignore case, and values may contain `=`.
    ///
    /// Errors never quote a value, because it could be the key.
    fn parse(text: &str) -> Result<Self, String> {
        let (mut host, mut policy, mut key) = (None, None, None);
        for (index, part) in text.split(';').map(str::trim).filter(|part| !part.is_empty()).enumerate() {
            if index >= PARTS_MAX {
                return Err(format!("has more than {PARTS_MAX} parts"));
            }
            let Some((name, value)) = part.split_once('=') else {
                return Err(format!("part {} is not name=value", index + 1));
            };
            let slot = match name.trim().to_ascii_lowercase().as_str() {
                "hostname" => &mut host,
                "sharedaccesskeyname" => &mut policy,
                "sharedaccesskey" => &mut key,
                "deviceid" | "moduleid" => {
                    return Err(
                        "is a device connection string; use that of a policy, such as iothubowner".to_owned()
                    );
                }
                _ => return Err(format!("part {} has an unknown name", index + 1)),
            };
            if value.trim().is_empty() {
                return Err(format!("part {} has no value", index + 1));
            }
            if slot.replace(value.trim()).is_some() {
                return Err(format!("part {} is a duplicate", index + 1));
            }
        }
        let missing = |name: &str| {
            format!("has no {name}; expected HostName=…;SharedAccessKeyName=…;SharedAccessKey=…")
        };
        let host = host.ok_or_else(|| missing("HostName"))?;
        let policy = policy.ok_or_else(|| missing("SharedAccessKeyName"))?;
        let key = key.ok_or_else(|| missing("SharedAccessKey"))?;
        Ok(Self {
            host: HostName::new(host).map_err(|error| format!("has a HostName that {}", error.problem))?,
            policy: policy.to_owned(),
            key: SharedKey::decode(&Secret::new(key.to_owned())).map_err(|error| error.to_string())?,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

    #[test]
    fn name_case_order_and_trailing_semicolon_are_ignored() {
        let text = format!(
            "SharedAccessKey={KEY};hostname=DPS-A.azure-devices-provisioning.net;SHAREDACCESSKEYNAME=o;"
        );
        let parsed = ConnectionString::parse(&text).unwrap();
        assert_eq!(parsed.host.as_str(), "dps-a.azure-devices-provisioning.net");
        assert_eq!(parsed.policy, "o");
        assert_eq!(parsed.key.encode().expose(), KEY);
    }

    #[test]
    fn errors_do_not_contain_key() {
        for (text, expected) in [
            (format!("HostName=h;SharedAccessKey={KEY}"), "has no SharedAccessKeyName"),
            (format!("{KEY};HostName=h"), "part 1 has an unknown name"),
            ("noequals".to_owned(), "part 1 is not name=value"),
            (format!("HostName=h;HostName=g;SharedAccessKey={KEY}"), "part 2 is a duplicate"),
            (format!("HostName=h;DeviceId=d;SharedAccessKey={KEY}"), "is a device connection string"),
            (format!("HostName=h/x;SharedAccessKeyName=p;SharedAccessKey={KEY}"), "contains '/'"),
            ("HostName=h;SharedAccessKeyName=p;SharedAccessKey=AA*A".to_owned(), "not base64"),
            ("HostName=h;SharedAccessKeyName=;SharedAccessKey=AA*A".to_owned(), "part 2 has no value"),
            ("a=b;".repeat(20), "part 1 has an unknown name"),
        ] {
            let problem = ConnectionString::parse(&text).unwrap_err();
            assert!(problem.contains(expected), "{problem}");
            assert!(!problem.contains("AAEC") && !problem.contains("AA*A"), "{problem}");
        }
        // The host and the key are swapped.
        let swapped = format!("HostName={KEY};SharedAccessKeyName=p;SharedAccessKey=h");
        let problem = ConnectionString::parse(&swapped).unwrap_err();
        assert!(problem.contains("HostName that contains '='") && !problem.contains("AAEC"), "{problem}");
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "\\PC{0,80}", parts in "([A-Za-z]{0,20}=?[A-Za-z0-9=]{0,20};){0,6}") {
            let _ = ConnectionString::parse(&text);
            let _ = ConnectionString::parse(&parts);
        }
    }
}
