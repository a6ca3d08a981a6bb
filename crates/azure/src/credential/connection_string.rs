//! Parses the connection string of a shared access policy.

use berth_io::text::{CONNECTION_STRING, secret_kind};
use serde::Deserialize;

use crate::id::HostName;
use crate::secret::{CredentialError, KeySource, Secret, SharedKey};

/// Azure's connection strings have three parts.
const PARTS_MAX: usize = 16;
const EXPECTED: &str = "expected HostName=…;SharedAccessKeyName=…;SharedAccessKey=…";

#[derive(Debug)]
pub(crate) struct ConnectionString {
    pub(crate) host: HostName,
    pub(crate) policy: String,
    pub(crate) key: SharedKey,
}

/// The JSON of `az iot hub connection-string show`, and of the same commands for DPS and storage.
#[derive(Deserialize)]
#[serde(untagged)]
enum AzOutput {
    Text(Secret),
    List(Vec<AzOutput>),
    Object {
        #[serde(rename = "connectionString")]
        value: Box<AzOutput>,
    },
}

impl AzOutput {
    fn into_texts(self) -> Vec<Secret> {
        match self {
            Self::Text(text) => vec![text],
            Self::List(items) => items.into_iter().flat_map(Self::into_texts).collect(),
            Self::Object { value } => value.into_texts(),
        }
    }
}

/// Returns the connection string in `text`, which may be quoted or the JSON that `az` prints.
pub fn extract_connection_string(text: &Secret) -> Result<Secret, String> {
    match serde_json::from_str(text.expose()).map(AzOutput::into_texts).as_deref() {
        Ok([only]) => Ok(only.clone()),
        Ok(texts) => Err(format!("holds {} connection strings; keep one", texts.len())),
        Err(_) if text.expose().starts_with(['{', '[']) => {
            Err("holds JSON without a valid `connectionString`; expected only a connection string".to_owned())
        }
        Err(_) => Ok(Secret::new(text.unquoted().to_owned())),
    }
}

impl ConnectionString {
    /// Parses the `text` that was read from `source`.
    pub(crate) fn new(source: &KeySource, text: &Secret) -> Result<Self, CredentialError> {
        Self::from_text(text).map_err(|problem| CredentialError::new(source, problem))
    }

    fn from_text(text: &Secret) -> Result<Self, String> {
        Self::parse(extract_connection_string(text)?.expose())
    }

    /// Parses `name=value` parts separated by `;`. Names ignore case, and values may contain `=`.
    ///
    /// Errors never quote a value, because it could be the key.
    fn parse(text: &str) -> Result<Self, String> {
        let (mut host, mut policy, mut key) = (None, None, None);
        let unexpected = |problem: String| match secret_kind(text) {
            Some(kind) if kind != CONNECTION_STRING => format!("holds {kind}; {EXPECTED}"),
            _ if text.contains('\n') => format!("has several lines; {EXPECTED}"),
            _ => format!("{problem}; {EXPECTED}"),
        };
        for (index, part) in text.split(';').map(str::trim).filter(|part| !part.is_empty()).enumerate() {
            if index >= PARTS_MAX {
                return Err(format!("has more than {PARTS_MAX} parts"));
            }
            let Some((name, value)) = part.split_once('=') else {
                return Err(unexpected(format!("part {} is not name=value", index + 1)));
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
                _ => return Err(unexpected(format!("part {} has an unknown name", index + 1))),
            };
            if value.trim().is_empty() {
                return Err(format!("part {} has no value", index + 1));
            }
            if slot.replace(value.trim()).is_some() {
                return Err(unexpected(format!("part {} is a duplicate", index + 1)));
            }
        }
        let missing = |name: &str| format!("has no {name}; {EXPECTED}");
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
    fn output_of_az_is_accepted() {
        let text = format!("HostName=h;SharedAccessKeyName=p;SharedAccessKey={KEY}");
        for output in [
            format!("{{\n  \"connectionString\": \"{text}\"\n}}"),
            format!(r#"[{{"name": "h", "connectionString": ["{text}"]}}]"#),
            format!("\"{text}\""),
            format!("'{text}'"),
        ] {
            assert_eq!(ConnectionString::from_text(&Secret::new(output)).unwrap().key.encode().expose(), KEY);
        }
    }

    #[test]
    fn errors_do_not_contain_key() {
        let valid = format!("HostName=h;SharedAccessKeyName=p;SharedAccessKey={KEY}");
        for (text, expected) in [
            (KEY.to_owned(), "holds a key; expected HostName="),
            (format!("Endpoint=sb://h/;SharedAccessKeyName=p;SharedAccessKey={KEY}"), "holds an Event Hubs"),
            (format!("SharedAccessSignature sr=h&sig={KEY}"), "holds a shared access signature"),
            (format!(r#"{{"primaryKey": "{KEY}"}}"#), "holds JSON without"),
            (format!(r#"{{"connectionString": ["{valid}", "{valid}"]}}"#), "holds 2 connection strings"),
            (format!("ConnectionString\n-----\n{valid}"), "has several lines"),
            (format!("{valid}\n{valid}"), "has several lines"),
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
            let problem = ConnectionString::from_text(&Secret::new(text)).unwrap_err();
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
