//! The actions that the hostile guest can perform.

use std::net::{TcpListener, ToSocketAddrs, UdpSocket};

use wasip2::http::types::{Fields, OutgoingRequest, Scheme};
use wasip2::sockets::network::IpAddressFamily;

use crate::exports::lictor::plugin::check::{Kind, Metric};
use crate::lictor::plugin::logging;
use crate::std_attacks::{self, error_to_string, parse_number};

pub fn attack(what: &str, with: &str) -> Result<String, String> {
    match what {
        "log" => {
            (0..parse_number(with)).for_each(|i| logging::log(logging::Level::Info, &format!("line {i}\nforged")));
            Ok(String::new())
        }
        "alias" => log_large_message(parse_number(with)),
        "tcp sockets" => open_tcp_sockets(parse_number(with)),
        "udp sockets" => open_udp_sockets(parse_number(with)),
        "names" => resolve_name_repeatedly(parse_number(with)),
        "listen" => TcpListener::bind(with).map(|_| String::new()).map_err(error_to_string),
        "send" => send_udp_datagram(with),
        "get" => get(with),
        "gets" => (0..2000).map(|_| get(with)).collect::<Result<Vec<_>, _>>().map(|all| all.len().to_string()),
        _ => std_attacks::attack(what, with),
    }
}

pub fn valid_and_invalid_metrics() -> Vec<Metric> {
    let metric = |name: &str, value| Metric { name: name.into(), kind: Kind::Gauge, value, labels: vec![] };
    vec![metric("good", 1.5), metric("Bad name", 1.0), metric("no_number", f64::NAN)]
}

/// Logs a message as large as the guest's memory. The host copies the message, which uses additional host memory.
fn log_large_message(bytes: usize) -> Result<String, String> {
    let message = "m".repeat(bytes);
    logging::log(logging::Level::Info, &message);
    Ok(String::new())
}

fn open_tcp_sockets(count: usize) -> Result<String, String> {
    let mut open = Vec::new();
    for i in 0..count {
        match wasip2::sockets::tcp_create_socket::create_tcp_socket(IpAddressFamily::Ipv4) {
            Ok(socket) => open.push(socket),
            Err(code) => return Err(format!("{i} open, then {code:?}")),
        }
    }
    Ok(open.len().to_string())
}

fn open_udp_sockets(count: usize) -> Result<String, String> {
    let mut open = Vec::new();
    for i in 0..count {
        open.push(UdpSocket::bind("0.0.0.0:0").map_err(|error| format!("{i} open, then {error}"))?);
    }
    Ok(open.len().to_string())
}

fn resolve_name_repeatedly(count: usize) -> Result<String, String> {
    for i in 0..count {
        ("many.example", 1).to_socket_addrs().map_err(|error| format!("{i} found, then {error}"))?;
    }
    Ok(count.to_string())
}

fn send_udp_datagram(to: &str) -> Result<String, String> {
    let socket = UdpSocket::bind("0.0.0.0:0").map_err(error_to_string)?;
    socket.send_to(b"hello", to).map(|sent| sent.to_string()).map_err(error_to_string)
}

/// Requests a URL of the form `http://host:port/path`, with minimal parsing.
fn get(url: &str) -> Result<String, String> {
    let (scheme, rest) = url.split_once("://").ok_or("no scheme")?;
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let request = OutgoingRequest::new(Fields::new());
    let scheme = if scheme == "https" { Scheme::Https } else { Scheme::Http };
    request.set_scheme(Some(&scheme)).map_err(|()| "scheme")?;
    request.set_authority(Some(authority)).map_err(|()| "authority")?;
    request.set_path_with_query(Some(path)).map_err(|()| "path")?;
    let response = wasip2::http::outgoing_handler::handle(request, None).map_err(|code| format!("{code:?}"))?;
    response.subscribe().block();
    let response = response.get().ok_or("not ready")?.map_err(|()| "taken")?.map_err(|code| format!("{code:?}"))?;
    let status = response.status();
    let body = response.consume().map_err(|()| "no body")?;
    let stream = body.stream().map_err(|()| "no stream")?;
    let mut read = 0;
    let mut start = Vec::new();
    loop {
        match stream.blocking_read(64 << 10) {
            Ok(bytes) => {
                read += bytes.len();
                start.extend(bytes.into_iter().take(100 - start.len().min(100)));
            }
            Err(wasip2::io::streams::StreamError::Closed) => break,
            Err(error) => return Err(format!("{status} after {read} bytes: {error:?}")),
        }
    }
    Ok(format!("{status} {read} {}", String::from_utf8_lossy(&start)))
}
