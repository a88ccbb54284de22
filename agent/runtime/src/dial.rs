//! Opens TCP connections to `HOST:PORT` addresses.

use std::time::Duration;

use crate::env::{Env, Stream};

/// `HOST:PORT`, with brackets where the host has colons.
pub fn joined(host: &str, port: impl std::fmt::Display) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Opens a connection to `HOST:PORT`, whose host may be a name.
///
/// # Errors
/// The address does not resolve, or the connection fails or times out.
pub async fn connect(env: &Env, address: &str, limit: Duration) -> Result<Box<dyn Stream>, String> {
    let connecting = async {
        let parsed = match address.parse() {
            Ok(parsed) => parsed,
            Err(_) => {
                let (host, port) = address.rsplit_once(':').ok_or_else(|| format!("{address:?} has no port"))?;
                let port = port.parse().map_err(|_| format!("{address:?} has no port"))?;
                let found = env.network.look_up(host, port).await.map_err(|error| error.to_string())?;
                *found.first().ok_or_else(|| format!("{host} does not resolve to an IP address"))?
            }
        };
        env.network.connect(parsed).await.map_err(|error| error.to_string())
    };
    let connected = tokio::time::timeout(limit, connecting).await;
    connected.map_err(|_| "the connection timed out".to_owned())?.map_err(|error| format!("{address}: {error}"))
}
