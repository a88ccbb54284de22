//! The URL of a Vault server, from the settings or from the redirect of a standby node.

use std::fmt;

use agent_api::{Address, Target};
use agent_compat::go::unescape_path;

/// Why an address is unusable. The message never quotes the address, which may contain a password.
#[derive(Debug, PartialEq, Eq)]
pub struct AddressError(&'static str);

impl fmt::Display for AddressError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.0)
    }
}

/// Where Vault's API is served.
#[derive(Clone, Default, PartialEq)]
pub struct Endpoint {
    pub address: Address,
    /// The escaped path before `/v1/`, for a Vault behind a reverse proxy. Empty, or starts with a slash.
    pub path_prefix: String,
    /// `USER:PASSWORD` for a reverse proxy.
    pub basic_auth: Option<String>,
}

/// Formats the endpoint without its credentials.
impl fmt::Debug for Endpoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}{}", self.address.url_root(), self.path_prefix)
    }
}

impl Endpoint {
    /// Parses `[SCHEME://][USER:PASSWORD@]HOST[:PORT][/PATH]` or `unix://PATH`. If the URL has no scheme, the `https`
    /// argument decides whether TLS is used.
    pub fn parse(url: &str, https: bool) -> Result<Endpoint, AddressError> {
        let (https, rest) = match url.trim().split_once("://") {
            None => (https, url.trim()),
            Some(("http", rest)) => (false, rest),
            Some(("https", rest)) => (true, rest),
            Some(("unix", path)) => {
                let address = Address { https: false, target: Target::Unix(path.to_owned()) };
                return Ok(Endpoint { address, ..Endpoint::default() });
            }
            Some(_) => return Err(AddressError("the scheme must be https, http or unix")),
        };
        let (authority, path) = without_query(rest).split_once('/').unwrap_or((without_query(rest), ""));
        let (credentials, host) =
            authority.rsplit_once('@').map_or((None, authority), |(user, host)| (Some(user), host));
        let invalid = || AddressError("the user name or password has invalid percent-encoding");
        let basic_auth = credentials.map(|text| unescape_path(text).ok_or_else(invalid)).transpose()?;
        Ok(Endpoint {
            address: Address { https, target: Target::Tcp(host.to_owned()) },
            path_prefix: segments(path).flat_map(|segment| ["/", segment]).collect(),
            basic_auth,
        })
    }

    /// Returns the endpoint of the active node to which a standby node (`self`) redirected a request for `api_path`.
    /// `location` is the redirect's `Location` header. Rejects a redirect from HTTPS to HTTP, which would expose the
    /// token.
    pub fn follow_redirect(&self, location: &str, api_path: &str) -> Result<Endpoint, AddressError> {
        let (scheme, rest) = without_query(location).split_once("://").unwrap_or_default();
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let is_host = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:[]".contains(c));
        match scheme {
            "http" if self.address.https => {
                Err(AddressError("it leads from HTTPS to HTTP; correct api_addr on the active node"))
            }
            "http" | "https" if is_host => {
                let prefix = path.strip_suffix(api_path).unwrap_or_default();
                Endpoint::parse(&format!("{host}{prefix}"), scheme == "https")
            }
            _ => Err(AddressError("its Location header is not an HTTP or HTTPS URL")),
        }
    }
}

fn without_query(url: &str) -> &str {
    url.split(['?', '#']).next().unwrap_or_default()
}

fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|segment| !matches!(*segment, "" | "."))
}

/// Removes the empty and `.` segments of a path, because Vault responds with a redirect if a path has such segments.
pub fn clean_path(path: &str) -> String {
    segments(path).collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_may_have_a_path_and_credentials() {
        for (url, expected, credentials) in [
            ("vault:8200", "https://vault:8200", None),
            ("http://vault//", "http://vault", None),
            ("https://[fd00::1]:8200/a//b/?c", "https://[fd00::1]:8200/a/b", None),
            ("https://me:p%40ss@gateway/vault", "https://gateway/vault", Some("me:p@ss")),
            ("unix:///run/vault.sock", "http://%2Frun%2Fvault.sock", None),
        ] {
            let endpoint = Endpoint::parse(url, true).unwrap();
            assert_eq!((format!("{endpoint:?}").as_str(), endpoint.basic_auth.as_deref()), (expected, credentials));
        }
        assert!(Endpoint::parse("ftp://vault", true).is_err());
    }

    #[test]
    fn a_redirect_must_name_a_host_and_must_not_downgrade_to_http() {
        let standby = Endpoint::parse("https://standby:8200", true).unwrap();
        for location in ["http://active:8200/v1/a", "unix:///run/x", "https://a@b/", "https:///a", "/v1/a", ""] {
            assert!(standby.follow_redirect(location, "/v1/a").is_err(), "{location}");
        }
    }

    #[test]
    fn a_redirect_keeps_neither_the_path_prefix_nor_the_credentials_of_the_old_url() {
        let standby = Endpoint::parse("https://me:secret@gateway/standby", true).unwrap();
        for (location, expected) in [
            ("https://[fd00::1]:8200/v1/a?b", "https://[fd00::1]:8200"),
            ("https://gateway/active/v1/a", "https://gateway/active"),
        ] {
            assert_eq!(standby.follow_redirect(location, "/v1/a"), Endpoint::parse(expected, true));
        }
    }
}
