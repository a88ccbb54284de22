//! Basic and Digest authentication (RFC 7617 and RFC 7616).
//!
//! A server's challenge selects the scheme. The challenge is cached for the run, so only the first request to a server
//! is sent twice.

use std::fmt;

use http_auth::{DigestClient, PasswordParams};
use serde::Deserialize;
use wasip2::random::random::get_random_u64;

use super::{Response, digest, redirect};
use crate::{Context, Result, ensure};

/// The maximum number of cached challenges. One more evicts the least recently used.
const CHALLENGES_MAX: usize = 16;

const UNSUPPORTED_DIGEST: &str = "the server's Digest challenge is malformed or not supported: set the server to MD5 or SHA-256, with qop=auth \
     and a realm in ASCII";

/// How a password is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuthScheme {
    /// Waits for the server's challenge, and prefers Digest to Basic. If the server refuses a request without a challenge,
    /// the credentials in a URL are sent as Basic.
    #[default]
    Auto,
    /// Sends the password with the first request, for servers that send no challenge.
    Basic,
    /// Never reveals the password, even if the server asks for Basic.
    Digest,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Credentials {
    pub(super) username: String,
    pub(super) password: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials")
    }
}

/// The authentication that a server asks for.
pub(super) enum Challenge {
    Basic,
    Digest(DigestClient),
}

impl Challenge {
    /// Selects a challenge of a response with status 401. Returns `None` if the response has no challenge.
    pub(super) fn select(response: &Response, scheme: AuthScheme) -> Result<Option<Challenge>> {
        let headers: Vec<_> = response.header_values("www-authenticate").collect();
        // Schemes are found without the parser, so that a malformed Digest challenge never leads to Basic.
        let offers = |name: &str| {
            let parts = headers.iter().flat_map(|header| header.split(','));
            parts.filter_map(|part| part.split_whitespace().next()).any(|word| word.eq_ignore_ascii_case(name))
        };
        if offers("digest") {
            let client =
                headers.iter().find_map(|header| digest::client_for_header(header)).context(UNSUPPORTED_DIGEST)?;
            return Ok(Some(Challenge::Digest(client)));
        }
        if headers.is_empty() {
            return Ok(None);
        }
        ensure!(offers("basic"), "the server offers neither Basic nor Digest authentication: enable one of them");
        ensure!(scheme != AuthScheme::Digest, "the server offers only Basic authentication, but auth is \"digest\"");
        Ok(Some(Challenge::Basic))
    }

    /// Whether the server rejected only the nonce of the previous request, and not its password.
    pub(super) fn is_stale(&self) -> bool {
        matches!(self, Challenge::Digest(client) if client.stale())
    }

    /// Returns the `Authorization` header for a request. `uri` is its path and query.
    pub(super) fn respond(&mut self, credentials: &Credentials, method: &str, uri: &str) -> Result<String> {
        let Credentials { username, password } = credentials;
        match self {
            Challenge::Basic => Ok(http_auth::basic::encode_credentials(username, password)),
            Challenge::Digest(client) => {
                ensure!(uri.is_ascii(), "Digest authentication needs a URL in ASCII: percent-encode it");
                // The library's own generator uses WASI 0.1, whose adapter would add 128 KiB to the run's memory.
                let client_nonce = format!("{:016x}{:016x}", get_random_u64(), get_random_u64());
                let parameters = PasswordParams { username, password, uri, method, body: None };
                // The library's error can quote the query.
                client.respond_with_testing_cnonce(&parameters, &client_nonce).ok().context(UNSUPPORTED_DIGEST)
            }
        }
    }
}

/// The challenges that were met successfully, each with its URL and credentials.
#[derive(Default)]
pub(super) struct ChallengeCache(Vec<(String, Credentials, Challenge)>);

impl ChallengeCache {
    pub(super) fn take(&mut self, url: &str, credentials: &Credentials) -> Option<Challenge> {
        let mut entries = self.0.iter();
        let position =
            entries.position(|(from, used, _)| used == credentials && redirect::is_same_server(from, url))?;
        Some(self.0.remove(position).2)
    }

    pub(super) fn insert(&mut self, url: &str, credentials: &Credentials, challenge: Challenge) {
        if self.0.len() == CHALLENGES_MAX {
            self.0.remove(0);
        }
        self.0.push((url.to_owned(), credentials.clone(), challenge));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn basic_is_used_only_if_the_server_does_not_offer_digest() {
        let cases: [(&[&str], _); 7] = [
            (&["Basic realm=Küche 1"], "basic"),
            (&["Basic realm=a", "Digest realm=a, nonce=b, algorithm=md5"], "digest"),
            (&["Basic realm=a, Digest realm=a, nonce=b, qop=\"auth,auth-int\""], "digest"),
            (&["Basic realm=a", "Digest realm=a, nonce=b, algorithm=SHA-3"], "error"),
            (&["Basic realm=a", "Digest realm=\"a"], "error"),
            (&["NTLM"], "error"),
            (&[], "none"),
        ];
        for (offers, expected) in cases {
            let headers = offers.iter().map(|offer| ("www-authenticate".into(), offer.as_bytes().into())).collect();
            let found = match Challenge::select(&Response { status: 401, headers, body: vec![] }, AuthScheme::Auto) {
                Ok(Some(Challenge::Basic)) => "basic",
                Ok(Some(Challenge::Digest(_))) => "digest",
                Ok(None) => "none",
                Err(_) => "error",
            };
            assert_eq!(found, expected, "{offers:?}");
        }
    }
}
