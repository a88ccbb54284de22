//! The address of an agent, in the notations of `-http-addr`.

use agent_compat::go::unescape_path;
use agent_compat::host_port::split_optional_port;
use agent_compat::url::{UrlParts, with_decoded_zone, without_zone};

use crate::Error;

/// Where the agent listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// `host:port`, followed by the path before `/v1/` if the agent is behind a reverse proxy.
    Tcp(String),
    /// The path of a Unix socket.
    Unix(String),
}

/// The address of an agent: a host or socket, and whether to use TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// Whether to use TLS.
    pub https: bool,
    /// The host or socket.
    pub target: Target,
}

impl Default for Address {
    fn default() -> Self {
        Address { https: false, target: Target::Tcp("127.0.0.1:8500".to_owned()) }
    }
}

impl Address {
    /// Parses `host:port`, `http://…`, `https://…` or `unix://…`. If `text` has no scheme, the `https` argument decides
    /// whether to use TLS. A path after the host is prepended to the path of each request.
    ///
    /// # Errors
    /// [`Error::Config`] for any other scheme.
    pub fn parse(text: &str, https: bool) -> Result<Address, Error> {
        Ok(Self::parse_with_credentials(text, https)?.0)
    }

    /// Parses `[SCHEME://][USER:PASSWORD@]HOST[:PORT][/PATH]` or `unix://PATH`. Also returns `USER:PASSWORD`.
    #[doc(hidden)]
    pub fn parse_with_credentials(text: &str, https: bool) -> Result<(Address, Option<String>), Error> {
        if let Some(path) = text.trim().strip_prefix("unix://") {
            return Ok((Address { https: false, target: Target::Unix(path.to_owned()) }, None));
        }
        let url = UrlParts::of(text.trim());
        let https = match url.scheme {
            None => https,
            Some("http") => false,
            Some("https") => true,
            Some(scheme) => return Err(Error::Config(format!("Unknown protocol scheme: {scheme}"))),
        };
        let invalid = || Error::Config("the user name or password has invalid percent-encoding".to_owned());
        let credentials = url.user().map(|text| unescape_path(text).ok_or_else(invalid)).transpose()?;
        let segments = url.path().split('/').filter(|segment| !matches!(*segment, "" | "."));
        let target = [url.host()].into_iter().chain(segments.flat_map(|segment| ["/", segment])).collect();
        Ok((Address { https, target: Target::Tcp(target) }, credentials))
    }

    /// The part of a URL before `/v1/`, as Go's client prints it.
    pub fn url_root(&self) -> String {
        let scheme = if self.https { "https" } else { "http" };
        match &self.target {
            Target::Tcp(host) => format!("{scheme}://{host}"),
            Target::Unix(path) => format!("{scheme}://{}", path.replace('/', "%2F")),
        }
    }

    /// The Unix socket path or the `host:port` to connect to. A host without a port gets the scheme's default port, and
    /// a port without a host is on this machine, as in Go.
    pub(super) fn dial_target(&self) -> String {
        let port = if self.https { 443 } else { 80 };
        let host = &*with_decoded_zone(self.host());
        match (&self.target, split_optional_port(host)) {
            (Target::Unix(path), _) => path.clone(),
            (Target::Tcp(_), (_, None)) => format!("{host}:{port}"),
            (Target::Tcp(_), (_, Some(""))) => format!("{host}{port}"),
            (Target::Tcp(_), ("", Some(port))) => format!("127.0.0.1:{port}"),
            (Target::Tcp(_), _) => host.to_owned(),
        }
    }

    /// The `Host` header.
    pub(super) fn host_header(&self) -> String {
        without_zone(self.host())
    }

    fn host(&self) -> &str {
        match &self.target {
            Target::Tcp(target) => UrlParts::after_scheme(target).authority,
            Target::Unix(_) => "localhost",
        }
    }

    /// The escaped path before `/v1/`. Empty, or starts with a slash.
    pub(super) fn path_prefix(&self) -> &str {
        match &self.target {
            Target::Tcp(target) => UrlParts::after_scheme(target).target,
            Target::Unix(_) => "",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_every_address_format() {
        for (text, root) in [
            ("127.0.0.1:8500", "http://127.0.0.1:8500"),
            ("http://h:1", "http://h:1"),
            ("https://h:1", "https://h:1"),
            ("h:1/consul/", "http://h:1/consul"),
            ("unix:///run/x", "http://%2Frun%2Fx"),
        ] {
            assert_eq!(Address::parse(text, false).unwrap().url_root(), root);
        }
        assert_eq!(Address::parse("ftp://h", false).unwrap_err().to_string(), "Unknown protocol scheme: ftp");
    }

    #[test]
    fn an_omitted_host_or_port_has_its_default() {
        for (text, dialed) in [
            (":8500", "127.0.0.1:8500"),
            ("https://:8501/consul", "127.0.0.1:8501"),
            ("http://h:", "h:80"),
            ("https://[::1]", "[::1]:443"),
            ("[::1]:8500", "[::1]:8500"),
            ("::1", "::1:80"),
            ("http://[fe80::1%25eth0]", "[fe80::1%eth0]:80"),
        ] {
            assert_eq!(Address::parse(text, false).unwrap().dial_target(), dialed);
        }
    }
}
