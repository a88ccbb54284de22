//! `allow.urls`: the URLs that a plugin may request.

use std::fmt;
use std::net::SocketAddr;

use agent_compat::host_port::join_host_port;

use super::network::{canonical_host, is_host};
use super::{GrantError, Grants, NetworkGrant};

/// Access to a URL and all paths under it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UrlGrant {
    scheme: String,
    servers: Servers,
    path: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Servers {
    One {
        host: String,
        port: u16,
    },
    /// Matches only URLs that have an IP address.
    Subnet(NetworkGrant),
}

/// An encoded slash in a canonical path.
const ENCODED_SLASH: &str = "%2F";

impl UrlGrant {
    /// Parses a URL such as `https://api.example.com/v1/status` or `http://127.0.0.1:8080`. The path is matched as a
    /// prefix of whole segments. A subnet goes in brackets, as in `http://[10.0.0.0/8]:8080/status`.
    pub fn parse(text: &str) -> Result<UrlGrant, GrantError> {
        let shown = text.rsplit_once('@').map_or_else(|| text.to_owned(), |(_, rest)| format!("...@{rest}"));
        let wrong = |why: &str| {
            GrantError(format!(
                "allow.urls {shown:?}: {why}; write a URL such as \"https://api.example.com/v1\" or \"http://127.0.0.1:8080\""
            ))
        };
        let (url, subnet) = split_off_subnet(text);
        let uri: hyper::Uri = url.parse().map_err(|e| wrong(&format!("not a valid URL ({e})")))?;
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
        let servers = match subnet.map(|subnet| NetworkGrant::parse(&format!("[{subnet}]:{port}"))) {
            None => Servers::One { host, port },
            Some(Ok(subnet)) if host == SUBNET_STAND_IN => Servers::Subnet(subnet),
            Some(_) => return Err(wrong("the host is not a subnet such as [192.168.1.0/24]")),
        };
        Ok(UrlGrant { scheme, servers, path })
    }

    /// Warns about a grant such as `http://10.0.0.0/24`.
    pub(super) fn subnet_warning(&self) -> Option<String> {
        let (UrlGrant { scheme, path, .. }, Servers::One { host, port }) = (self, &self.servers) else { return None };
        let text = path.strip_prefix('/')?;
        let (bits, rest) = text.split_at(text.find([':', '/']).unwrap_or(text.len()));
        let port =
            if matches!((&**scheme, port), ("http", 80) | ("https", 443)) { String::new() } else { format!(":{port}") };
        let subnet = format!("{scheme}://[{host}/{bits}]{port}{rest}");
        (bits.parse::<u8>().ok()? >= 8 && UrlGrant::parse(&subnet).is_ok())
            .then(|| format!("allow.urls grants only the path {path} on {host}. For the subnet, write {subnet:?}"))
    }

    /// Returns whether `limit` includes all URLs of this grant. A network grant does, because a plugin can send any
    /// request over TCP.
    pub(super) fn is_within(&self, limit: &Grants) -> bool {
        let covers = |url: &UrlGrant| {
            url.scheme == self.scheme && url.servers.covers(&self.servers) && url.allows_path(&self.path)
        };
        limit.urls.iter().any(covers) || limit.network.iter().any(|network| self.servers.are_within(network))
    }

    /// Returns whether this grant allows the URL. `path` excludes the query. Paths with `.` or `..` segments are never
    /// allowed, even if percent-encoded.
    pub fn allows(&self, scheme: &str, host: &str, port: u16, path: &str) -> bool {
        self.scheme == scheme
            && self.servers.covers(&Servers::One { host: canonical_host(host), port })
            && canonical_path(path).is_some_and(|path| self.allows_path(&path))
    }

    /// Servers disagree on whether an encoded slash separates segments. It is therefore allowed only where the grant
    /// has one, or if the grant covers every path.
    fn allows_path(&self, canonical: &str) -> bool {
        canonical.strip_prefix(&self.path).is_some_and(|rest| {
            (rest.is_empty() || rest.starts_with('/')) && (self.path.is_empty() || !rest.contains(ENCODED_SLASH))
        })
    }
}

impl Servers {
    fn covers(&self, other: &Servers) -> bool {
        self == other || matches!(self, Servers::Subnet(subnet) if other.are_within(subnet))
    }

    fn are_within(&self, network: &NetworkGrant) -> bool {
        match self {
            Servers::One { host, port } => host.parse().is_ok_and(|ip| network.allows(SocketAddr::new(ip, *port))),
            Servers::Subnet(subnet) => network.covers(subnet),
        }
    }
}

impl fmt::Display for UrlGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let authority = match &self.servers {
            Servers::One { host, port } => join_host_port(host, *port),
            Servers::Subnet(subnet) => match subnet.to_string() {
                ipv6 if ipv6.starts_with('[') => ipv6,
                ipv4 => format!("[{}", ipv4.replace(':', "]:")),
            },
        };
        write!(f, "{}://{authority}{}", self.scheme, self.path)
    }
}

/// The host that takes the place of a subnet, so that the rest of the URL can be parsed.
const SUBNET_STAND_IN: &str = "subnet";

fn split_off_subnet(text: &str) -> (String, Option<&str>) {
    let parts =
        text.split_once("://").and_then(|(scheme, rest)| Some((scheme, rest.strip_prefix('[')?.split_once(']')?)));
    match parts {
        Some((scheme, (subnet, rest))) if subnet.contains('/') => {
            (format!("{scheme}://{SUBNET_STAND_IN}{rest}"), Some(subnet))
        }
        _ => (text.to_owned(), None),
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
/// `..`, or if the path contains something that servers interpret differently: a backslash, an encoded backslash or
/// NUL, or an invalid escape.
pub(crate) fn canonical_path(path: &str) -> Option<String> {
    let mut canonical = String::with_capacity(path.len());
    let mut rest = path;
    while let Some(at) = rest.find('%') {
        canonical.push_str(&rest[..at]);
        let code = rest.get(at + 1..at + 3).filter(|code| code.bytes().all(|b| b.is_ascii_hexdigit()))?;
        let byte = u8::from_str_radix(code, 16).ok()?;
        match byte {
            b'\\' | 0 => return None,
            b if b.is_ascii_alphanumeric() || b"-._~".contains(&b) => canonical.push(char::from(b)),
            b => canonical.push_str(&format!("%{b:02X}")),
        }
        rest = &rest[at + 3..];
    }
    canonical.push_str(rest);
    // Some servers treat the text after a semicolon as parameters, so `..;` means `..`.
    let name = |segment: &str| segment.split(';').next().unwrap_or_default().to_owned();
    let dotted =
        canonical.replace(ENCODED_SLASH, "/").split('/').any(|segment| matches!(name(segment).as_str(), "." | ".."));
    (!dotted && !canonical.contains('\\')).then_some(canonical)
}
