//! Opens TCP connections. Error messages match Go's.
//!
//! All IPv4 and IPv6 addresses of a host name are tried within one deadline, and the first error is reported. A port
//! may be given as a service name, such as `http`.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use agent_compat::host_port::split_optional_port;
use agent_runtime::dial::{closed_port_message, is_local};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};

/// The file that maps service names to ports.
const SERVICES_FILE: &str = "/etc/services";

/// The fallback for `/etc/services`, a file that most containers lack.
const FALLBACK_ETC_SERVICES: &str = "ftp 21/tcp\nssh 22/tcp\ntelnet 23/tcp\nsmtp 25/tcp\ndomain 53/tcp\ndomain 53/udp\n\
    http 80/tcp\npop3 110/tcp\nimap 143/tcp\nhttps 443/tcp\nimaps 993/tcp\npop3s 995/tcp";

/// The minimum connect timeout per address when a host name has several addresses, as in Go.
const CONNECT_ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// Opens a connection to `host:port` before `deadline`.
///
/// # Errors
/// Go's message, such as `dial tcp 127.0.0.1:1: connect: connection refused`.
pub(super) async fn dial(host_port: &str, deadline: Instant) -> Result<TcpStream, String> {
    dial_unless_port_forbidden(host_port, &[], deadline).await
}

/// Opens a connection as [`dial`] does, but fails if the target is on this host and its port is in `closed_ports`.
pub(super) async fn dial_unless_port_forbidden(
    host_port: &str,
    closed_ports: &[u16],
    deadline: Instant,
) -> Result<TcpStream, String> {
    let addresses = resolve("tcp", host_port, deadline).await?;
    if let Some(closed) = addresses.iter().find(|to| closed_ports.contains(&to.port()) && is_local(to.ip())) {
        return Err(format!("dial tcp {closed}: {}", closed_port_message(closed.port())));
    }
    let mut first_error = None;
    for (place, address) in addresses.iter().enumerate() {
        let left = deadline.saturating_duration_since(Instant::now());
        let others = u32::try_from(addresses.len() - place).unwrap_or(u32::MAX);
        let share = (left / others).max(CONNECT_ATTEMPT_TIMEOUT_MIN).min(left);
        let error = match timeout(share, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => format!("dial tcp {address}: connect: {}", go_style_os_error(&error)),
            Err(_) => format!("dial tcp {address}: i/o timeout"),
        };
        first_error.get_or_insert(error);
    }
    Err(first_error.unwrap_or_else(|| format!("dial tcp: lookup {host_port}: no such host")))
}

/// Resolves `host:port` to addresses. `network` is `tcp` or `udp`.
///
/// # Errors
/// Returns Go's error message if the port is missing or unknown, or if the lookup fails or times out.
pub(super) async fn resolve(network: &str, host_port: &str, deadline: Instant) -> Result<Vec<SocketAddr>, String> {
    let Some((host, port)) = split_host_port(host_port) else {
        return Err(format!("dial {network}: address {host_port}: missing port in address"));
    };
    let port = match port.parse() {
        Ok(port) => port,
        Err(_) => {
            let listed = tokio::fs::read_to_string(SERVICES_FILE).await.unwrap_or_default();
            let found = look_up_service_port(port, network, &listed)
                .or_else(|| look_up_service_port(port, network, FALLBACK_ETC_SERVICES));
            found.ok_or_else(|| format!("dial {network}: address {network}/{port}: unknown port"))?
        }
    };
    let lookup = agent_runtime::resolver::resolve(host, port);
    match timeout_at(deadline, lookup).await {
        Ok(Ok(found)) => Ok(found),
        Ok(Err(error)) if error.kind() != std::io::ErrorKind::TimedOut => {
            Err(format!("dial {network}: lookup {host}: no such host"))
        }
        Ok(Err(_)) | Err(_) => Err(format!("dial {network}: lookup {host}: i/o timeout")),
    }
}

/// Looks up a service's port in `/etc/services` format: name, port/protocol, aliases, comment.
fn look_up_service_port(service: &str, network: &str, list: &str) -> Option<u16> {
    list.lines().find_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        let name = words.next()?;
        let port = words.next()?;
        let (port, of) = port.split_once('/')?;
        let mut names = std::iter::once(name).chain(words);
        (of == network && names.any(|name| name.eq_ignore_ascii_case(service))).then(|| port.parse().ok())?
    })
}

/// Splits `host:port`, ignoring surrounding whitespace. An IPv6 host must be in brackets.
fn split_host_port(host_port: &str) -> Option<(&str, &str)> {
    let (host, port) = split_optional_port(host_port.trim());
    let port = port?;
    (!port.is_empty()).then_some((if host.is_empty() { "localhost" } else { host }, port))
}

/// Returns the host of `host:port` without brackets, or the whole string if there is no port.
pub(super) fn host_of(host_port: &str) -> &str {
    split_host_port(host_port).map_or(host_port, |(host, _)| host)
}

/// Formats an OS error as Go does: in lowercase and without the error number.
pub(super) fn go_style_os_error(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    text.to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_and_port_are_split() {
        let cases = [
            ("127.0.0.1:80", Some(("127.0.0.1", "80"))),
            ("[::1]:80", Some(("::1", "80"))),
            (":80", Some(("localhost", "80"))),
            ("host:http", Some(("host", "http"))),
            ("::1", None),
            ("host", None),
            ("host:", None),
        ];
        for (text, expected) in cases {
            assert_eq!(split_host_port(text), expected, "{text}");
        }
    }

    #[test]
    fn service_ports_are_looked_up_by_name_and_protocol() {
        let list = "# services\nntp\t123/udp # time\nhttp 80/tcp www\nbroken\nntp 124/tcp";
        for (service, network, expected) in [
            ("http", "tcp", Some(80)),
            ("WWW", "tcp", Some(80)),
            ("ntp", "udp", Some(123)),
            ("ntp", "tcp", Some(124)),
            ("http", "udp", None),
            ("time", "udp", None),
        ] {
            assert_eq!(look_up_service_port(service, network, list), expected, "{service}/{network}");
        }
        assert_eq!(look_up_service_port("https", "tcp", FALLBACK_ETC_SERVICES), Some(443));
    }

    #[tokio::test]
    async fn a_port_can_be_given_as_a_service_name_such_as_http() {
        let deadline = Instant::now() + Duration::from_secs(60);
        for (written, expected) in [
            ("127.0.0.1:http", Ok("127.0.0.1:80")),
            (" 127.0.0.1:80 ", Ok("127.0.0.1:80")),
            ("127.0.0.1:no-service", Err("dial tcp: address tcp/no-service: unknown port")),
            ("127.0.0.1:", Err("dial tcp: address 127.0.0.1:: missing port in address")),
        ] {
            let expected = expected.map(|text| vec![text.parse().expect("an address")]).map_err(str::to_owned);
            assert_eq!(resolve("tcp", written, deadline).await, expected, "{written}");
        }
    }
}
