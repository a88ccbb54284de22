//! HTTP CONNECT proxies, configured by `HTTPS_PROXY` and `NO_PROXY`.

use std::{fmt, io};

use agent_compat::cidr::Cidr;
use agent_compat::go::unescape_path;
use agent_runtime::env::Stream;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::HostPort;

const RESPONSE_BYTES_MAX: usize = 8 << 10;

/// Why a proxy did not open a tunnel.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    /// The request could not be sent.
    #[error(transparent)]
    Write(io::Error),
    /// The connection closed or failed before the end of the response header.
    #[error("could not read the proxy's response: {0}")]
    Read(io::Error),
    /// The response header is too large.
    #[error("the proxy's response header exceeds {RESPONSE_BYTES_MAX} bytes")]
    HeaderTooLarge,
    /// The response has no HTTP status line.
    #[error("the proxy's response is not HTTP")]
    NotHttp,
    /// The proxy requires other credentials.
    #[error("the proxy responded with status 407: check the user and password in HTTPS_PROXY")]
    Unauthorized,
    /// The proxy responded with another error status.
    #[error("the proxy responded with status {0}")]
    Status(u16),
}

/// `HTTPS_PROXY` is malformed. The error never quotes the URL, which may contain a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("HTTPS_PROXY {problem}: use http://[USER:PASSWORD@]HOST:PORT")]
pub struct ProxyUrlError {
    problem: &'static str,
}

/// The proxy for outgoing TCP connections. The default is none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProxySettings {
    /// The proxy, or the error from parsing its URL. A malformed URL fails each connection that needs the proxy, so
    /// that the proxy is never bypassed.
    proxy: Option<Result<Proxy, ProxyUrlError>>,
    no_proxy: String,
}

impl ProxySettings {
    /// Reads `HTTPS_PROXY` and `NO_PROXY`. If a variable is unset or empty, its lowercase form is read instead.
    pub fn from_env() -> ProxySettings {
        let [url, no_proxy] = ProxySettings::environment_variables();
        ProxySettings::new(&url, &no_proxy)
    }

    /// Returns the two values that [`ProxySettings::from_env`] reads.
    pub fn environment_variables() -> [String; 2] {
        let read = |names: [&str; 2]| {
            let value = names.into_iter().filter_map(std::env::var_os).find(|value| !value.is_empty());
            value.unwrap_or_default().to_string_lossy().into_owned()
        };
        [["HTTPS_PROXY", "https_proxy"], ["NO_PROXY", "no_proxy"]].map(read)
    }

    /// Returns true if the proxy's URL is malformed.
    pub fn is_malformed(&self) -> bool {
        matches!(self.proxy, Some(Err(_)))
    }

    /// Creates the settings. `url` is empty or `[http://][USER:PASSWORD@]HOST[:PORT]`. `no_proxy` is a comma-separated
    /// list. Each entry is `*`, a CIDR range, an IP address or a domain. An IP address or a domain may have a port. A
    /// domain also matches its subdomains.
    pub fn new(url: &str, no_proxy: &str) -> ProxySettings {
        let url = url.trim();
        ProxySettings { proxy: (!url.is_empty()).then(|| Proxy::parse(url)), no_proxy: no_proxy.to_owned() }
    }

    /// Returns the proxy for connections to `target`, or `None` if they are direct.
    ///
    /// # Errors
    /// The connection needs the proxy, and the proxy's URL is malformed.
    pub fn proxy_for(&self, target: &HostPort) -> Result<Option<&Proxy>, ProxyUrlError> {
        let is_exempt = self.no_proxy.split(',').any(|entry| matches_no_proxy_entry(entry.trim(), target));
        let proxy = self.proxy.as_ref().filter(|_| !is_exempt).map(Result::as_ref).transpose();
        proxy.map_err(|error| *error)
    }
}

/// Whether an entry of `NO_PROXY` matches the target.
fn matches_no_proxy_entry(entry: &str, target: &HostPort) -> bool {
    if let Some(range) = Cidr::parse(entry) {
        return target.ip().is_some_and(|ip| range.contains(ip));
    }
    let Some(pattern) = HostPort::parse(entry.trim_start_matches(['*', '.']), target.port) else { return entry == "*" };
    let name = target.host.to_str();
    let domain = pattern.host.to_str();
    let prefix = name.trim_end_matches('.').strip_suffix(domain.trim_end_matches('.'));
    pattern.port == target.port && prefix.is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
}

/// An HTTP proxy and its credentials.
#[derive(Clone, PartialEq, Eq)]
pub struct Proxy {
    /// Where the proxy listens.
    pub address: HostPort,
    /// `USER:PASSWORD` in Base64.
    credentials: Option<String>,
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "http://{}", self.address)
    }
}

impl Proxy {
    fn parse(url: &str) -> Result<Proxy, ProxyUrlError> {
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        if !scheme.eq_ignore_ascii_case("http") {
            return Err(ProxyUrlError { problem: "has an unsupported scheme" });
        }
        let (credentials, host) = match rest.rsplit_once('@') {
            Some((user, host)) => {
                let (name, password) = user.split_once(':').unwrap_or((user, ""));
                let decoded = unescape_path(&format!("{name}:{password}"))
                    .ok_or(ProxyUrlError { problem: "has invalid percent-encoding" })?;
                (Some(STANDARD.encode(decoded)), host)
            }
            None => (None, rest),
        };
        let address = HostPort::parse(host.trim_end_matches('/'), 80)
            .ok_or(ProxyUrlError { problem: "has an invalid host or port" })?;
        Ok(Proxy { address, credentials })
    }

    /// Turns a connection to the proxy into a connection to `target`.
    ///
    /// # Errors
    /// The connection fails, or the proxy refuses the tunnel.
    pub async fn request_tunnel(&self, stream: &mut Box<dyn Stream>, target: &HostPort) -> Result<(), ProxyError> {
        let authorization = self.credentials.as_ref().map(|basic| format!("Proxy-Authorization: Basic {basic}\r\n"));
        let request =
            format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{}\r\n", authorization.unwrap_or_default());
        stream.write_all(request.as_bytes()).await.map_err(ProxyError::Write)?;
        // Read byte by byte, because any bytes after the header belong to TLS.
        let mut head = Vec::new();
        while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
            if head.len() == RESPONSE_BYTES_MAX {
                return Err(ProxyError::HeaderTooLarge);
            }
            head.push(stream.read_u8().await.map_err(ProxyError::Read)?);
        }
        match parse_status_code(&head).ok_or(ProxyError::NotHttp)? {
            200..300 => Ok(()),
            407 => Err(ProxyError::Unauthorized),
            status => Err(ProxyError::Status(status)),
        }
    }
}

fn parse_status_code(head: &[u8]) -> Option<u16> {
    String::from_utf8_lossy(head).strip_prefix("HTTP/1.")?.split_ascii_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_no_proxy_setting_can_match_a_domain_or_an_ip_address_or_a_host_with_a_port() {
        for (no_proxy, hub, is_direct) in [
            ("", "hub.example", false),
            ("*", "hub.example", true),
            ("other, Example", "hub.example", true),
            (".example", "hub.example.", true),
            ("*.example", "hub.example", true),
            ("ub.example", "hub.example", false),
            ("hub.example:443", "hub.example", false),
            ("hub.example:443", "hub.example:443", true),
            ("192.0.2.0/24", "192.0.2.1", true),
            ("192.0.2.0/24", "hub.example", false),
            ("2.1", "192.0.2.1", false),
            ("::1", "[::1]:443", true),
        ] {
            let settings = ProxySettings::new("proxy:3128", no_proxy);
            let hub = HostPort::parse(hub, 8302).unwrap();
            assert_eq!(settings.proxy_for(&hub).unwrap().is_none(), is_direct, "{no_proxy:?} and {hub}");
        }
    }

    #[test]
    fn credentials_appear_in_neither_errors_nor_debug_output() {
        let hub = HostPort::parse("hub", 8302).unwrap();
        for (url, is_valid) in [
            ("http://me:secret@proxy:3128/", true),
            ("https://me:secret@proxy", false),
            ("me:secret%@proxy", false),
            ("me:secret", false),
        ] {
            let settings = ProxySettings::new(url, "");
            let shown = format!("{settings:?} {:?}", settings.proxy_for(&hub));
            assert_eq!(settings.proxy_for(&hub).is_ok(), is_valid, "{url}");
            assert!(!shown.contains("secret") && !shown.contains(&STANDARD.encode("me:secret")), "{shown}");
        }
    }
}
