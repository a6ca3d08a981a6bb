//! Reasons to refuse a bearer token.

/// The reason that a token was refused. It never contains the token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("the token is longer than {0} bytes; request one with fewer claims")]
    TooLong(usize),
    #[error("the token is not in the role file; create one with `berth access token`")]
    UnknownStaticToken,
    #[error("the token is not a valid JSON Web Token; check that it is complete")]
    Malformed,
    #[error("the token is unsigned; get a signed one from the issuer")]
    Unsigned,
    #[error("the token has no key ID; configure the issuer to set `kid`")]
    NoKeyId,
    #[error("the token has the wrong algorithm; use RS256 with an RSA key or ES256 with a P-256 key")]
    WrongAlgorithm,
    #[error("the token is signed with an unknown key; get a new token")]
    UnknownKey,
    #[error("the token has an invalid signature; get a new token")]
    InvalidSignature,
    #[error("the token has expired; get a new one")]
    Expired,
    #[error("the token is not valid yet; check the clocks of the node and the issuer")]
    NotYetValid,
    #[error("the token is from the unknown issuer {0:?}; add it to `issuers` in the role file")]
    WrongIssuer(String),
    #[error("the token has the wrong audience {found:?}; request a token for {expected}")]
    WrongAudience { found: String, expected: String },
    #[error("the token's `{0}` claim is missing or invalid; configure the issuer to set it")]
    InvalidClaim(String),
    #[error("the token names no application (`appid` or `azp`); use an access token")]
    NoApplication,
    #[error(
        "cannot verify the token: the issuer's signing keys are unavailable; retry, or see the node's log"
    )]
    KeysUnavailable,
}

impl TokenError {
    /// Returns true if the token may be valid, so that a retry can succeed.
    pub fn is_unavailable(&self) -> bool {
        *self == Self::KeysUnavailable
    }
}
