//! `allow.urls`: the URLs that a plugin may request.

use std::fmt;
use std::net::Ipv6Addr;

use super::GrantError;
use super::network::{canonical_host, is_host};

/// Access to a URL and all paths under it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UrlGrant {
    scheme: String,
    host: String,
    port: u16,
    path: String,
}

impl UrlGrant {
    /// Parses a URL such as `https://api.example.com/v1/status` or `http://127.0.0.1:8080`. The path is matched as a
    /// prefix of whole segments.
    pub fn parse(text: &str) -> Result<UrlGrant, GrantError> {
        let wrong = |why: &str| {
            GrantError(format!(
                "allow.urls {text:?}: {why}; write a URL such as \"https://api.example.com/v1\" or \"http://127.0.0.1:8080\""
            ))
        };
        let uri: hyper::Uri = text.parse().map_err(|e| wrong(&format!("not a valid URL ({e})")))?;
        let scheme = uri.scheme_str().ok_or_else(|| wrong("the scheme is missing"))?.to_owned();
        let default = match scheme.as_str() {
            "http" => 80,
            "https" => 443,
            _ => return Err(wrong("the scheme must be http or https")),
        };
        let authority = uri.authority().ok_or_else(|| wrong("the host is missing"))?;
        if authority.as_str().contains('@') {
            return Err(wrong("the URL must not contain a user or password"));
        }
        let host = canonical_host(authority.host());
        if !is_host(&host) {
            return Err(wrong("the host must be one name or address; wildcards are not supported"));
        }
        if uri.query().is_some() || text.contains('#') {
            return Err(wrong("the URL must not contain a query or fragment"));
        }
        let port = port_of(authority, default).ok_or_else(|| wrong("the port must be 1 to 65535"))?;
        let path = canonical_path(uri.path()).ok_or_else(|| wrong("the path must not contain . or .. segments"))?;
        let path = path.trim_end_matches('/').to_owned();
        Ok(UrlGrant { scheme, host, port, path })
    }

    /// Returns whether this grant includes all URLs of `other`.
    pub(super) fn covers(&self, other: &UrlGrant) -> bool {
        self.allows(&other.scheme, &other.host, other.port, &other.path)
    }

    /// Returns whether this grant allows the URL. `path` excludes the query. Paths with `.` or `..` segments are never
    /// allowed, even if percent-encoded.
    pub fn allows(&self, scheme: &str, host: &str, port: u16, path: &str) -> bool {
        let Some(path) = canonical_path(path) else { return false };
        self.scheme == scheme
            && self.host == canonical_host(host)
            && self.port == port
            && path.strip_prefix(&self.path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

impl fmt::Display for UrlGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let UrlGrant { scheme, host, port, path } = self;
        match host.parse::<Ipv6Addr>() {
            Ok(_) => write!(f, "{scheme}://[{host}]:{port}{path}"),
            Err(_) => write!(f, "{scheme}://{host}:{port}{path}"),
        }
    }
}

/// Returns the port of a URI authority. hyper's `port_u16` returns `None` for both a missing and an invalid port, so
/// this function checks the authority's text to tell the two cases apart.
pub(crate) fn port_of(authority: &hyper::http::uri::Authority, default: u16) -> Option<u16> {
    match authority.port_u16() {
        Some(0) => None,
        Some(port) => Some(port),
        None if authority.as_str().rsplit('@').next() == Some(authority.host()) => Some(default),
        None => None,
    }
}

/// Normalizes a path by decoding letters, digits and `-._~` (RFC 3986, 6.2.2.2). Returns `None` if a segment is `.` or
/// `..`, or if the path contains something that servers interpret differently: a backslash, an encoded slash, backslash
/// or NUL, or an invalid escape.
pub(crate) fn canonical_path(path: &str) -> Option<String> {
    let mut canonical = String::with_capacity(path.len());
    let mut rest = path;
    while let Some(at) = rest.find('%') {
        canonical.push_str(&rest[..at]);
        let code = rest.get(at + 1..at + 3).filter(|code| code.bytes().all(|b| b.is_ascii_hexdigit()))?;
        let byte = u8::from_str_radix(code, 16).ok()?;
        match byte {
            b'/' | b'\\' | 0 => return None,
            b if b.is_ascii_alphanumeric() || b"-._~".contains(&b) => canonical.push(char::from(b)),
            b => canonical.push_str(&format!("%{b:02X}")),
        }
        rest = &rest[at + 3..];
    }
    canonical.push_str(rest);
    // Some servers treat the text after a semicolon as parameters, so `..;` means `..`.
    let name = |segment: &str| segment.split(';').next().unwrap_or_default().to_owned();
    let dotted = canonical.split('/').any(|segment| matches!(name(segment).as_str(), "." | ".."));
    (!dotted && !canonical.contains('\\')).then_some(canonical)
}
