//! The URL of a Vault server, from the settings or from the redirect of a standby node.

use std::fmt;

use agent_api::Address;
use agent_compat::url::UrlParts;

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
    /// `USER:PASSWORD` for a reverse proxy.
    pub basic_auth: Option<String>,
}

/// Formats the endpoint without its credentials.
impl fmt::Debug for Endpoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.address.url_root())
    }
}

impl Endpoint {
    /// Parses `[SCHEME://][USER:PASSWORD@]HOST[:PORT][/PATH]` or `unix://PATH`. If the URL has no scheme, the `https`
    /// argument decides whether TLS is used.
    pub fn parse(url: &str, https: bool) -> Result<Endpoint, AddressError> {
        let invalid =
            |_| AddressError("the scheme must be https, http or unix, and credentials must be percent-encoded");
        let (address, basic_auth) = Address::parse_with_credentials(url, https).map_err(invalid)?;
        Ok(Endpoint { address, basic_auth })
    }

    /// Returns the endpoint of the active node to which a standby node (`self`) redirected a request for `api_path`.
    /// `location` is the redirect's `Location` header. Rejects a redirect from HTTPS to HTTP, which would expose the
    /// token.
    pub fn follow_redirect(&self, location: &str, api_path: &str) -> Result<Endpoint, AddressError> {
        let url = UrlParts::of(location);
        let scheme = url.scheme.unwrap_or_default();
        let host = url.authority;
        let path = url.path();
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

/// Removes the empty and `.` segments of a path, because Vault responds with a redirect if a path has such segments.
pub fn clean_path(path: &str) -> String {
    path.split('/').filter(|segment| !matches!(*segment, "" | ".")).collect::<Vec<_>>().join("/")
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
