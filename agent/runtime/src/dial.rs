//! Opens TCP connections to `HOST:PORT` addresses.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use agent_compat::host_port::{join_host_port, split_host_port};
use tokio::time::timeout;

use crate::env::{Env, Stream};

/// The connect timeout per address, for a host with several addresses.
const CONNECT_TIMEOUT_PER_ADDRESS: Duration = Duration::from_secs(2);

/// Opens a connection to `HOST:PORT`, whose host may be a name.
///
/// # Errors
/// The address does not resolve, or the connection fails or times out.
pub async fn connect(env: &Env, address: &str, limit: Duration) -> Result<Box<dyn Stream>, String> {
    let connecting = async {
        if let Ok(parsed) = address.parse() {
            return env.network.connect(parsed).await;
        }
        let parts = split_host_port(address).and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let (host, port) = parts.ok_or_else(|| io::Error::other("the address has no port"))?;
        connect_to_host(env, host, port).await
    };
    let connected = timeout(limit, connecting).await;
    connected.map_err(|_| "the connection timed out".to_owned())?.map_err(|error| format!("{address}: {error}"))
}

/// Whether an address belongs to this host. Returns true if in doubt.
pub fn is_local(address: IpAddr) -> bool {
    let address = address.to_canonical();
    address.is_loopback()
        || !UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

/// The error message for a connection that is forbidden because its local `port` is reserved for the agent's API or
/// another mesh service.
pub fn closed_port_message(port: u16) -> String {
    format!(
        "port {port} of this host belongs to the agent's API or to another service of the mesh: add it to shared_ports \
         to allow the connection"
    )
}

/// Opens a connection as [`connect`] does.
///
/// Set `is_closed` if the caller must not reach `port` on the local machine. `host` is then resolved, and only its
/// non-local addresses are tried.
///
/// # Errors
/// [`connect`] fails, or `is_closed` is true and `host` resolves only to local addresses.
pub async fn connect_unless_forbidden(
    env: &Env,
    (host, port): (&str, u16),
    is_closed: bool,
    limit: Duration,
) -> Result<Box<dyn Stream>, String> {
    if !is_closed {
        return connect(env, &join_host_port(host, port), limit).await;
    }
    let connecting = async {
        let mut addresses = env.network.look_up(host, port).await?;
        addresses.retain(|address| !is_local(address.ip()));
        if addresses.is_empty() {
            Err(io::Error::other(closed_port_message(port)))
        } else {
            connect_to_any(env, &addresses).await
        }
    };
    let connected = timeout(limit, connecting).await.map_err(|_| "the connection timed out".to_owned())?;
    connected.map_err(|error| format!("{}: {error}", join_host_port(host, port)))
}

/// Connects to the first address of a host that accepts the connection. All addresses are tried because `localhost`
/// often resolves to an IPv6 address on which the server does not listen.
///
/// # Errors
/// The host does not resolve, or no address accepts the connection. The error is that of the last address.
pub async fn connect_to_host(env: &Env, host: &str, port: u16) -> io::Result<Box<dyn Stream>> {
    connect_to_any(env, &env.network.look_up(host, port).await?).await
}

async fn connect_to_any(env: &Env, addresses: &[SocketAddr]) -> io::Result<Box<dyn Stream>> {
    let no_address = || io::Error::other("the host does not resolve to an IP address");
    let (last, others) = addresses.split_last().ok_or_else(no_address)?;
    for address in others {
        if let Ok(Ok(stream)) = timeout(CONNECT_TIMEOUT_PER_ADDRESS, env.network.connect(*address)).await {
            return Ok(stream);
        }
    }
    env.network.connect(*last).await
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn dialing_succeeds_if_any_address_accepts_the_connection() {
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let open = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let env = Env::real();
        let closed = closed.local_addr().unwrap();
        let open = open.local_addr().unwrap();
        assert!(connect_to_any(&env, &[closed, open]).await.is_ok());
        assert!(connect_to_any(&env, &[open, closed]).await.is_ok());
        let error = connect_to_any(&env, &[closed, closed]).await.err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}
