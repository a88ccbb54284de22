//! The address of an agent, in the notations of `-http-addr`.

use crate::Error;

/// Where the agent listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// `host:port`.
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
    /// whether to use TLS.
    ///
    /// # Errors
    /// [`Error::Config`] for any other scheme.
    pub fn parse(text: &str, https: bool) -> Result<Address, Error> {
        let (https, target) = match text.split_once("://") {
            None => (https, Target::Tcp(text.to_owned())),
            Some(("http", host)) => (false, Target::Tcp(host.trim_end_matches('/').to_owned())),
            Some(("https", host)) => (true, Target::Tcp(host.trim_end_matches('/').to_owned())),
            Some(("unix", path)) => (false, Target::Unix(path.to_owned())),
            Some((scheme, _)) => return Err(Error::Config(format!("Unknown protocol scheme: {scheme}"))),
        };
        Ok(Address { https, target })
    }

    /// The part of a URL before the path, as Go's client prints it.
    pub fn url_root(&self) -> String {
        let scheme = if self.https { "https" } else { "http" };
        match &self.target {
            Target::Tcp(host) => format!("{scheme}://{host}"),
            Target::Unix(path) => format!("{scheme}://{}", path.replace('/', "%2F")),
        }
    }

    /// The Unix socket path or the `host:port` to connect to. A host without a port gets the scheme's default port.
    pub(super) fn dial_target(&self) -> String {
        let port = if self.https { 443 } else { 80 };
        match &self.target {
            Target::Tcp(host)
                if host.rsplit_once(':').is_some_and(|(name, _)| !name.contains(':') || name.ends_with(']')) =>
            {
                host.clone()
            }
            Target::Tcp(host) => format!("{host}:{port}"),
            Target::Unix(path) => path.clone(),
        }
    }

    /// The `Host` header.
    pub(super) fn host_header(&self) -> &str {
        match &self.target {
            Target::Tcp(host) => host,
            Target::Unix(_) => "localhost",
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
            ("unix:///run/x", "http://%2Frun%2Fx"),
        ] {
            assert_eq!(Address::parse(text, false).unwrap().url_root(), root);
        }
        assert_eq!(Address::parse("ftp://h", false).unwrap_err().to_string(), "Unknown protocol scheme: ftp");
    }
}
