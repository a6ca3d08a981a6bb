//! Recognizes keys, tokens and passwords that were pasted into a field for other text.
//!
//! The rules are heuristics. They may change between releases, so [`crate::decide`] must not reject or store anything
//! by them. Hexadecimal keys pass, because they look like hashes and IDs.

/// The text that readers get instead of a secret.
pub const HIDDEN: &str = "(hidden)";

/// Longer texts are examined up to this length. No valid field is longer.
const EXAMINED_BYTES_MAX: usize = 2_048;
/// The length of Azure's shortest key in base64, without its padding.
const PADDED_CHARS_MIN: usize = 22;
/// Shorter texts without padding look like names.
const RANDOM_CHARS_MIN: usize = 32;
/// A key inside a longer text, such as a path, is judged by this many characters.
const WINDOW_CHARS: usize = 40;

/// In `NAME=VALUE`, a name with one of these endings marks the value as a secret.
const SECRET_ENDINGS: [&str; 13] = [
    "accesskey",
    "accountkey",
    "apikey",
    "functionskey",
    "subscriptionkey",
    "credential",
    "authorization",
    "password",
    "passwd",
    "pwd",
    "secret",
    "signature",
    "token",
];
/// These names must match in full, because harmless names such as `zip_code` end in them.
const SECRET_NAMES: [&str; 6] = ["auth", "code", "jwt", "key", "sas", "sig"];

/// Returns true if `text` seems to contain a key, token or password.
pub fn looks_secret(text: &str) -> bool {
    if text.len() < RANDOM_CHARS_MIN && !text.contains(['=', '@', '%']) {
        return false;
    }
    let text = unescape(&text[..text.floor_char_boundary(EXAMINED_BYTES_MAX)]);
    has_secret_parameter(&text) || has_user(&text) || has_base64_key(&text) || text.contains("PRIVATE KEY-")
}

/// Returns `text`, or [`HIDDEN`] if it looks secret.
pub fn redact(text: &str) -> &str {
    if looks_secret(text) { HIDDEN } else { text }
}

/// Decodes the punctuation of keys and connection strings, as they appear in a URL.
fn unescape(text: &str) -> std::borrow::Cow<'_, str> {
    let escapes = [("%3D", "="), ("%2B", "+"), ("%2F", "/"), ("%3B", ";"), ("%26", "&"), ("%3F", "?")];
    escapes.into_iter().fold(text.into(), |text, (escape, plain)| match text.contains('%') {
        true => text.replace(escape, plain).replace(&escape.to_ascii_lowercase(), plain).into(),
        false => text,
    })
}

fn has_secret_parameter(text: &str) -> bool {
    text.match_indices('=').any(|(at, _)| {
        let name = text[..at].rsplit(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c)).next();
        let name = name.unwrap_or_default().replace(['-', '_'], "").to_ascii_lowercase();
        let has_value = text[at + 1..].starts_with(|next| !"&;".contains(next));
        has_value
            && (SECRET_NAMES.contains(&name.as_str()) || SECRET_ENDINGS.iter().any(|end| name.ends_with(end)))
    })
}

/// Returns true for a URL with a user name or password.
fn has_user(text: &str) -> bool {
    let Some((_, rest)) = text.split_once("://") else { return false };
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    // A slash in a password ends the authority early. What remains looks like an invalid port.
    let has_invalid_port = !authority.starts_with('[')
        && authority.split_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_err());
    authority.contains('@') || has_invalid_port && rest.contains('@')
}

fn has_base64_key(text: &str) -> bool {
    let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/-_~".contains(byte);
    let mut rest = text.as_bytes();
    while !rest.is_empty() {
        let (run, after) = rest.split_at(rest.iter().take_while(|byte| is_base64(byte)).count());
        let is_padded =
            after.starts_with(b"=") && after.get(1).is_none_or(|next| !next.is_ascii_alphanumeric());
        // Every JSON Web Token starts with the encoding of `{"`. Route keys are stored in lower case.
        let is_token =
            after.starts_with(b".") && after.get(1..4).is_some_and(|next| next.eq_ignore_ascii_case(b"eyJ"));
        if run.len() >= PADDED_CHARS_MIN && is_padded
            || is_token && run.windows(3).any(|start| start.eq_ignore_ascii_case(b"eyJ"))
            || run.len() >= RANDOM_CHARS_MIN && run.windows(run.len().min(WINDOW_CHARS)).any(is_random)
        {
            return true;
        }
        rest = after.get(1..).unwrap_or_default();
    }
    false
}

/// Returns true if `text` mixes both cases, and most of it is not part of a word or number.
fn is_random(text: &[u8]) -> bool {
    let class = |byte: &u8| (byte.is_ascii_lowercase(), byte.is_ascii_uppercase(), byte.is_ascii_digit());
    let (mut lower, mut upper, mut in_words) = (0, 0, 0);
    for run in text.chunk_by(|a, b| class(a) == class(b)) {
        let (is_lower, is_upper, is_digit) = class(&run[0]);
        lower += usize::from(is_lower) * run.len();
        upper += usize::from(is_upper) * run.len();
        let word_chars_min = if is_lower { 3 } else { usize::from(is_upper || is_digit) * 4 };
        in_words += usize::from(run.len() >= word_chars_min) * run.len();
    }
    lower.min(upper) * 7 >= text.len() && in_words * 5 < text.len() * 3
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DeviceId;
    use crate::migration::stable_hash;

    fn key(seed: u64, chars: u64) -> String {
        let alphabet = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
        let id = DeviceId::parse(&seed.to_string()).unwrap();
        (0..chars).map(|at| char::from(alphabet[(stable_hash(&id, at) % 64) as usize])).collect()
    }

    #[test]
    fn secrets_are_recognized() {
        let (long, short) = (key(1, 43), key(2, 22));
        for text in [
            "HostName=a.example;SharedAccessKeyName=b;SharedAccessKey=k".to_owned(),
            "SharedAccessSignature sr=a.example&sig=k&se=1".to_owned(),
            "https://a.example/api?code=k".to_owned(),
            "https://a.example/?v=1&API_KEY=k".to_owned(),
            "https://a.example/#access_token=k".to_owned(),
            "https://a.example/?next=b%3Fsig%3dk".to_owned(),
            "https://user@a.example".to_owned(),
            "https://user:k/k@a.example".to_owned(),
            "eyJhbGciOiJub25lIn0.eyJzdWIiOiJhIn0.".to_owned(),
            format!("{short}=="),
            format!("{}=", long.to_ascii_lowercase()),
            format!("file:{long}"),
            format!("https://a.example/some/long/path/{long}/more"),
        ] {
            assert_eq!(redact(&text), HIDDEN, "{text}");
        }
    }

    #[test]
    fn nearly_all_keys_without_padding_are_recognized() {
        let missed = (0..2_000).filter(|seed| !looks_secret(&key(*seed, 43))).count();
        assert!(missed <= 20, "{missed} of 2,000");
    }

    #[test]
    fn ordinary_text_passes() {
        for text in [
            "https://app.example:8443/tenants/@contoso?zip_code=1010&api-version=2024-01-01&code=",
            "https://[::1]:8443/@a",
            "file:/mnt/secrets/PROD_WEU/DPS_Key_01/Primary",
            "file:/var/lib/kubelet/pods/0b5e6f1c-8a52-4b7e-9d41-6c2f3a9e7b10/volumes/dps",
            "env:CONTOSO_PRODUCTION_WESTEUROPE_DPS_CONNECTION_STRING",
            "managed-identity:0B5E6F1C-8A52-4B7E-9D41-6C2F3A9E7B10",
            "ContosoProductionIoTHubWestEuropeStamp01",
            "da39a3ee5e6b4b0d3255bfef95601890afd80709",
            "sb://contoso.servicebus.windows.net/Telemetry/ConsumerGroups/$Default",
            "tenant=contoso;region=eu",
            "admin@contoso.example",
        ] {
            assert!(!looks_secret(text), "{text}");
        }
    }
}
