//! The errors of auth methods of type `jwt`.

/// Why the settings of an auth method are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum SettingsError {
    /// The named setting does not exist.
    #[error("error decoding config: 1 error(s) decoding:\n\n* '' has invalid keys: {0}")]
    Unknown(String),
    /// A setting has the wrong type.
    #[error("error decoding config: {name} must be {expected}")]
    WrongType { name: String, expected: &'static str },
    /// The settings specify either no source of keys or more than one source.
    #[error("exactly one of 'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL' must be set for type \"jwt\"")]
    KeySourceCount,
    /// A CA setting is present, but the corresponding URL setting is missing.
    #[error("'{unused_ca}' should not be set unless '{unset_url}' is set: use '{ca}'")]
    MisplacedCa { unused_ca: &'static str, unset_url: &'static str, ca: &'static str },
    /// The public key at this index of `JWTValidationPubKeys` is malformed or unsupported.
    #[error(
        "error parsing public key JWTValidationPubKeys[{0}]: data does not contain any valid RSA, ECDSA, or ED25519 \
         public keys"
    )]
    InvalidKey(usize),
}

/// Why a JWT is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum JwtError {
    /// The token is empty.
    #[error("missing jwt")]
    Missing,
    /// The token exceeds the size limit. Holds the limit in bytes.
    #[error("error parsing token: the token is longer than {0} bytes")]
    TooLong(usize),
    /// The token cannot be decoded. Holds the reason.
    #[error("error parsing token: {0}")]
    Malformed(&'static str),
    /// The auth method does not allow this signing algorithm.
    #[error("the token's signing algorithm {0:?} is not listed in JWTSupportedAlgs")]
    UnlistedAlgorithm(String),
    /// The token was not signed by any of the auth method's keys.
    #[error("no known key successfully validated the token signature")]
    BadSignature,
    /// The claims do not satisfy the auth method.
    #[error("error validating claims: {0}")]
    Claims(#[from] ClaimError),
    /// A claim that is named in `ClaimMappings` or `ListClaimMappings` has the wrong type.
    #[error("error converting claim {path:?} to {expected}")]
    Mapping { path: String, expected: &'static str },
    /// The stored auth method is invalid.
    #[error(transparent)]
    Settings(#[from] SettingsError),
}

/// Why the registered claims of a JWT are rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum ClaimError {
    /// A claim has the wrong type.
    #[error("{name} must be {expected}")]
    WrongType { name: String, expected: &'static str },
    /// The token is from another issuer.
    #[error("invalid issuer (iss)")]
    WrongIssuer,
    /// The token has an audience, but the auth method expects none.
    #[error("audience claim found in JWT but no audiences are bound")]
    UnexpectedAudience,
    /// The token has none of the auth method's audiences.
    #[error("invalid audience (aud)")]
    WrongAudience,
    /// The token has no time claim.
    #[error("no issue time, notBefore, or expiration time encoded in token")]
    NoTime,
    /// The token's start time (`nbf`) is in the future.
    #[error("square/go-jose/jwt: validation failed, token not valid yet (nbf)")]
    NotYetValid,
    /// The expiration time has passed.
    #[error("square/go-jose/jwt: validation failed, token is expired (exp)")]
    Expired,
    /// The issue time is in the future.
    #[error("square/go-jose/jwt: validation failed, token issued in the future (iat)")]
    IssuedInFuture,
    /// One of the auth method's leeway settings, such as `ClockSkewLeeway`, is invalid.
    #[error(transparent)]
    Leeway(#[from] SettingsError),
}
