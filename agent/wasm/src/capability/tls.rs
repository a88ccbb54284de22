//! TLS over TCP. Connecting and the TLS handshake are separate steps, so that a plugin can negotiate the upgrade to TLS
//! in plaintext before the handshake.

use agent_compat::host_port::join_host_port;
use tokio::net::TcpStream;
use wasmtime::component::Resource;

use super::channel::{Channel, Stream};
use super::{Reply, os_failure, parse_address, with_timeout_ms};
use crate::bindings::device::Failure;
use crate::bindings::tls;
use crate::state::RunState;

/// A TCP connection before its TLS handshake. It stores the host name that was checked against the grants, so that the
/// plugin cannot choose the name against which the certificate is verified.
pub(super) struct PlainConnection {
    pub(super) stream: TcpStream,
    host: String,
    port: u16,
}

impl tls::Host for RunState {
    async fn connect_plain(&mut self, address: String, timeout_ms: u32) -> Reply<Resource<Channel>> {
        let connected = with_timeout_ms(timeout_ms, connect(self, &address, timeout_ms)).await;
        self.register_resource(connected.map(|plain| Channel(Stream::Plain(plain))))
    }

    async fn start(&mut self, connection: Resource<Channel>, timeout_ms: u32) -> Reply<Resource<Channel>> {
        let Channel(Stream::Plain(PlainConnection { stream, host, port })) = self.table.delete(connection)? else {
            return Ok(Err(Failure::Failed("TLS can start only on a connection from connect-plain".to_owned())));
        };
        let handshake =
            agent_tls::plugin::connect(&self.requests.tls, self.grants.tls.as_ref(), Box::new(stream), &host);
        let failed =
            |cause| Failure::Failed(format!("could not establish TLS with {}: {cause}", join_host_port(&host, port)));
        let session = with_timeout_ms(timeout_ms, async { handshake.await.map_err(failed) }).await;
        self.register_resource(session.map(|session| Channel(Stream::Tls(session))))
    }
}

async fn connect(run: &mut RunState, address: &str, timeout_ms: u32) -> Result<PlainConnection, Failure> {
    let (host, port) = parse_address(address)?;
    let granted = run.resolve_granted_tcp_addresses(address).await?;
    run.consume_socket_quota()?;
    // Split the timeout among the addresses, so that an unresponsive address leaves time to try the others.
    let share_ms = timeout_ms / granted.len() as u32;
    let mut last = Failure::TimedOut;
    for to in granted {
        let connecting = async {
            let stream = TcpStream::connect(to).await.and_then(|stream| stream.set_nodelay(true).map(|()| stream));
            stream.map_err(os_failure(format!("could not connect to {to}")))
        };
        match with_timeout_ms(share_ms, connecting).await {
            Ok(stream) => return Ok(PlainConnection { stream, host, port }),
            Err(failure) => last = failure,
        }
    }
    Err(last)
}
