//! Parsers for the OCI distribution protocol: artifact references and authentication challenges.

use std::collections::BTreeSet;
use std::fmt;

use agent_core::digest::Digest;

/// The maximum length of a reference, in bytes.
const REFERENCE_BYTES_MAX: usize = 512;

/// An artifact in a registry: `HOST[:PORT]/REPOSITORY[:TAG][@sha256:DIGEST]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    /// The registry's host, with the port if the reference includes a port.
    pub registry: String,
    /// The repository, such as `acme/ping`.
    pub repository: String,
    /// The tag.
    pub tag: Option<String>,
    /// The digest of the manifest.
    pub digest: Option<Digest>,
}

/// The syntax of a reference, for error messages.
const REFERENCE_SYNTAX: &str = "HOST[:PORT]/REPOSITORY[:TAG][@sha256:DIGEST]";

/// Why an OCI reference is invalid. The message does not quote the input, which may contain a password by mistake.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum ReferenceError {
    /// The reference exceeds the length limit.
    #[error(
        "invalid OCI reference: the reference is longer than {REFERENCE_BYTES_MAX} bytes. The format is {REFERENCE_SYNTAX}"
    )]
    TooLong,
    /// A part of the reference is missing or malformed.
    #[error("invalid OCI reference: {cause}. The format is {REFERENCE_SYNTAX}")]
    Malformed { cause: &'static str },
}

impl Reference {
    /// Parses a reference, with or without the prefix `oci://`. There is no default registry.
    ///
    /// # Errors
    /// The reference is invalid.
    pub fn parse(text: &str) -> Result<Reference, ReferenceError> {
        let invalid = |cause| ReferenceError::Malformed { cause };
        let text = text.strip_prefix("oci://").unwrap_or(text);
        if text.len() > REFERENCE_BYTES_MAX {
            return Err(ReferenceError::TooLong);
        }
        if text.contains("://") {
            return Err(invalid("remove the URL scheme, and use -plain-http for a registry without HTTPS"));
        }
        let (registry, rest) = text.split_once('/').ok_or_else(|| invalid("the registry host is missing"))?;
        if !consists_of(registry, |c| c.is_ascii_alphanumeric() || ".-:[]".contains(c)) {
            return Err(invalid("the registry must be a host name or IP address, with an optional port"));
        }
        if !registry.contains(['.', ':']) && registry != "localhost" {
            return Err(invalid("the registry host is missing"));
        }
        let (rest, digest) = rest.split_once('@').map_or((rest, None), |(rest, digest)| (rest, Some(digest)));
        let digest = digest.map(Digest::parse).transpose();
        let digest = digest.map_err(|_| invalid("the digest must be sha256: followed by 64 hexadecimal digits"))?;
        let (repository, tag) = rest.split_once(':').map_or((rest, None), |(rest, tag)| (rest, Some(tag)));
        if !repository.split('/').all(is_path_segment) {
            return Err(invalid("the repository must consist of a-z and 0-9, separated by '.', '_', '-' or '/'"));
        }
        if !tag.is_none_or(is_tag) {
            return Err(invalid("the tag must have 1 to 128 letters, digits, '.', '_' or '-'"));
        }
        let registry = registry.to_owned();
        let repository = repository.to_owned();
        Ok(Reference { registry, repository, tag: tag.map(str::to_owned), digest })
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.registry, self.repository)?;
        self.tag.iter().try_for_each(|tag| write!(f, ":{tag}"))?;
        self.digest.iter().try_for_each(|digest| write!(f, "@{digest}"))
    }
}

fn consists_of(text: &str, is_allowed: impl Fn(char) -> bool) -> bool {
    !text.is_empty() && text.chars().all(is_allowed)
}

fn is_path_segment(segment: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    consists_of(segment, |c| is_plain(c) || "._-".contains(c))
        && segment.starts_with(is_plain)
        && segment.ends_with(is_plain)
}

fn is_tag(tag: &str) -> bool {
    tag.len() <= 128
        && consists_of(tag, |c| c.is_ascii_alphanumeric() || "._-".contains(c))
        && !tag.starts_with(['.', '-'])
}

/// The authentication that a registry requests in a `WWW-Authenticate` header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthChallenge {
    /// Basic authentication: a user name and password with each request.
    Basic,
    /// Bearer authentication: a token from a token service.
    Bearer {
        /// The URL of the token service.
        realm: String,
        /// The registry's name at the token service.
        service: Option<String>,
        /// The scopes that the request needs, such as `repository:acme/ping:pull`.
        scopes: Vec<String>,
    },
}

impl AuthChallenge {
    /// Parses the first challenge of a header. Returns `None` for another scheme, or for Bearer without a realm.
    pub fn parse(header: &str) -> Option<AuthChallenge> {
        let (scheme, mut rest) = header.trim().split_once(' ').unwrap_or((header.trim(), ""));
        if scheme.eq_ignore_ascii_case("basic") {
            return Some(AuthChallenge::Basic);
        }
        scheme.eq_ignore_ascii_case("bearer").then_some(())?;
        let mut realm = None;
        let mut service = None;
        let mut scopes = Vec::new();
        while let Some((name, after_name)) = rest.split_once('=') {
            let (value, after_value) = split_parameter_value(after_name.trim_start())?;
            match name.trim_matches([' ', ',']).to_ascii_lowercase().as_str() {
                "realm" => realm = realm.or(Some(value)),
                "service" => service = service.or(Some(value)),
                "scope" => scopes.extend(value.split_whitespace().map(str::to_owned)),
                _ => {}
            }
            rest = after_value;
        }
        Some(AuthChallenge::Bearer { realm: realm?, service, scopes })
    }
}

/// Returns the scopes for a token request. `challenged` holds the scopes from the registry's authentication challenge.
/// Uses those scopes if there are any, and otherwise a scope for `repository`.
///
/// The challenge's scopes take precedence, because a registry that is served under a path prefix uses a different
/// repository name than the client does. This function adds `actions`, such as `pull,push`, to each repository scope,
/// because some registries send no second challenge when a token lacks an action.
pub fn token_scopes(challenged: &[String], repository: &str, actions: &str) -> Vec<String> {
    if challenged.is_empty() {
        return vec![format!("repository:{repository}:{actions}")];
    }
    let with_actions = |scope: &String| match scope.strip_prefix("repository:").and_then(|rest| rest.rsplit_once(':')) {
        Some((name, named)) => {
            let all: BTreeSet<&str> = named.split(',').chain(actions.split(',')).collect();
            format!("repository:{name}:{}", Vec::from_iter(all).join(","))
        }
        None => scope.clone(),
    };
    challenged.iter().map(with_actions).collect()
}

/// Parses the header parameter value, quoted or not, at the start of `text`. Returns the value and the remaining text.
fn split_parameter_value(text: &str) -> Option<(String, &str)> {
    let Some(quoted) = text.strip_prefix('"') else {
        let (value, rest) = text.split_once(',').unwrap_or((text, ""));
        return Some((value.trim().to_owned(), rest));
    };
    let mut value = String::new();
    let mut characters = quoted.chars();
    loop {
        match characters.next()? {
            '"' => return Some((value, characters.as_str())),
            '\\' => value.push(characters.next()?),
            other => value.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_is_unchanged_after_parsing_and_formatting() {
        let pinned = format!("ghcr.io/acme/ping:1.0@{}", Digest::of(b"manifest"));
        for text in ["localhost/ping", "127.0.0.1:5000/a/b_c/d-e:V1.0_x", "[::1]:5000/ping:1", &pinned] {
            assert_eq!(Reference::parse(text).unwrap().to_string(), text);
        }
        let reference = Reference::parse(&format!("oci://{pinned}")).unwrap();
        assert_eq!((reference.repository.as_str(), reference.digest), ("acme/ping", Some(Digest::of(b"manifest"))));
    }

    #[test]
    fn the_error_for_an_invalid_reference_names_the_invalid_part() {
        for (text, cause) in [
            ("ping", "the registry host is missing"),
            ("acme/ping:1", "the registry host is missing"),
            ("https://example.com/ping", "remove the URL scheme"),
            ("user:secret@example.com/ping", "the registry must be"),
            ("example.com/../ping", "the repository must"),
            ("example.com/Ping", "the repository must"),
            ("example.com/ping:a?b", "the tag must"),
            ("example.com/ping@sha256:12", "the digest must"),
        ] {
            let error = Reference::parse(text).unwrap_err();
            assert!(error.to_string().contains(cause) && !error.to_string().contains("secret"), "{text}: {error}");
        }
    }

    #[test]
    fn a_token_request_uses_the_scopes_from_the_challenge() {
        let scopes = |challenged: &[String]| token_scopes(challenged, "proxy/ping", "pull,push");
        assert_eq!(scopes(&[]), ["repository:proxy/ping:pull,push"]);
        let challenged = ["repository:host:5000/ping:pull".to_owned(), "aws".to_owned()];
        assert_eq!(scopes(&challenged), ["repository:host:5000/ping:pull,push", "aws"]);
    }

    #[test]
    fn challenges_are_parsed_with_quoted_commas_and_escapes() {
        let bearer = |realm: &str, service: Option<&str>, scopes: &[&str]| {
            let scopes = scopes.iter().map(|scope| (*scope).to_owned()).collect();
            Some(AuthChallenge::Bearer { realm: realm.to_owned(), service: service.map(str::to_owned), scopes })
        };
        for (header, expected) in [
            (r#"Basic realm="registry""#, Some(AuthChallenge::Basic)),
            (
                r#"Bearer scope="repository:a:pull,push other", Realm="https://a/t?x=1",service="a \"b\"""#,
                bearer("https://a/t?x=1", Some(r#"a "b""#), &["repository:a:pull,push", "other"]),
            ),
            ("bearer realm=https://a/t, error=x", bearer("https://a/t", None, &[])),
            (r#"Bearer service="a""#, None),
            (r#"Bearer realm="open"#, None),
            ("Negotiate", None),
        ] {
            assert_eq!(AuthChallenge::parse(header), expected, "{header}");
        }
    }
}
