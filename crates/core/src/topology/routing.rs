//! Routing endpoints: the Event Hubs or other destinations that receive a hub's messages.

use std::collections::BTreeMap;

// These limits keep a hub within one stored value.
const ENDPOINTS_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 64;
const URL_BYTES_MAX: usize = 256;
const EXAMPLE: &str = "sb://NAMESPACE.servicebus.windows.net/EVENT_HUB";

/// Endpoint URLs by name.
pub type Routing = BTreeMap<String, String>;

/// An invalid set of endpoints. It holds only valid names, because any other text could be a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RoutingError {
    #[error("{0} routing endpoints; a hub has at most {ENDPOINTS_MAX}")]
    TooMany(usize),
    #[error(
        "a routing endpoint has an invalid name; use 1 to {NAME_BYTES_MAX} ASCII letters, digits or - . _"
    )]
    Name,
    #[error(
        "routing endpoint `{0}` may carry a key; give only the address, such as {EXAMPLE}, not a connection \
         string, query or user name"
    )]
    Secret(String),
    #[error("routing endpoint `{0}` has {1} bytes; at most {URL_BYTES_MAX} are allowed")]
    TooLong(String, usize),
    #[error("routing endpoint `{0}` is not a URL such as {EXAMPLE}")]
    NotUrl(String),
}

/// Validates endpoints. Call it before proposing them, because the log also stores rejected commands.
pub fn check_routing(routing: &Routing) -> Result<(), RoutingError> {
    if routing.len() > ENDPOINTS_MAX {
        return Err(RoutingError::TooMany(routing.len()));
    }
    routing.iter().try_for_each(|(name, url)| check_endpoint(name, url))
}

fn check_endpoint(name: &str, url: &str) -> Result<(), RoutingError> {
    if name.len() > NAME_BYTES_MAX || !is_word(name, "-._") {
        return Err(RoutingError::Name);
    }
    let name = crate::secret::redact(name);
    // Connection strings, signatures and passwords need one of these characters, even when they are escaped.
    if url.contains(['=', ';', '?', '#', '@', '%']) {
        return Err(RoutingError::Secret(name.to_owned()));
    }
    if url.len() > URL_BYTES_MAX {
        return Err(RoutingError::TooLong(name.to_owned(), url.len()));
    }
    let is_url = url.split_once("://").is_some_and(|(scheme, rest)| {
        is_word(scheme, "+-.") && is_word(rest, "-._~:/$[]") && !rest.starts_with(['/', ':'])
    });
    if is_url { Ok(()) } else { Err(RoutingError::NotUrl(name.to_owned())) }
}

fn is_word(text: &str, punctuation: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_addresses_are_accepted() {
        for url in
            ["sb://ns.example/", "amqps://[::1]:5671/t/ConsumerGroups/$Default", "https://a.example/b_c"]
        {
            assert_eq!(check_endpoint("cold-path.1", url), Ok(()), "{url}");
        }
    }

    #[test]
    fn keys_are_refused_and_not_quoted() {
        for text in [
            "Endpoint=sb://ns.example/;SharedAccessKeyName=a;SharedAccessKey=S3CRET",
            "sb://ns.example/t;sharedaccesskey=S3CRET",
            "sb://ns.example/SharedAccessKey%3DS3CRET",
            "https://a.example/c?sv=1&sig=S3CRET",
            "amqps://policy:S3CRET@ns.example/t",
            "sb://ns.example/t S3CRET",
            "S3CRET=",
        ] {
            for result in [check_endpoint("a", text), check_endpoint(text, "sb://a")] {
                assert!(!result.unwrap_err().to_string().contains("S3CRET"), "{text}");
            }
        }
    }

    #[test]
    fn limits_are_enforced() {
        let check = |count: usize, name: usize, url: usize| {
            check_routing(
                &(0..count).map(|n| (format!("{n:0name$}"), format!("{:a<url$}", "sb://"))).collect(),
            )
        };
        assert_eq!(check(8, 64, 256), Ok(()));
        assert_eq!(check(9, 1, 9), Err(RoutingError::TooMany(9)));
        assert_eq!(check(1, 65, 9), Err(RoutingError::Name));
        assert_eq!(check(1, 1, 257), Err(RoutingError::TooLong("0".to_owned(), 257)));
        assert_eq!(check(1, 1, 5), Err(RoutingError::NotUrl("0".to_owned())));
    }
}
