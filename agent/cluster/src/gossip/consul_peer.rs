//! Recognizes Consul's gossip port, so that a failed join names the real cause.
//!
//! Consul's streams start with a message type. The types of its responses are all too large to start a frame header.

use std::net::SocketAddr;
use std::time::Duration;

use agent_runtime::env::Network;
use agent_runtime::silence;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The reason of a failed exchange with a Consul agent.
pub(super) const CONSUL_PEER_MESSAGE: &str = "the peer is a Consul agent, and lictor cannot join a Consul cluster: to \
    work beside Consul, use `lictor plugin run` as a script check and `consul { address }` for templates; to replace \
    it, use `lictor import-consul`";

const COMPRESSED_MESSAGE: u8 = 9;
const ENCRYPTED_MESSAGE: u8 = 10;
const ERROR_MESSAGE: u8 = 13;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the first byte of a response is one of Consul's message types.
pub(super) fn starts_consul_response(byte: u8) -> bool {
    matches!(byte, COMPRESSED_MESSAGE | ENCRYPTED_MESSAGE | ERROR_MESSAGE)
}

/// Whether a peer that closed a stream without a response is Consul without a gossip key. Such an agent responds to the
/// start of an encrypted message with an error. A lictor agent closes the stream again.
pub(super) async fn is_consul_without_key(network: &dyn Network, to: SocketAddr) -> bool {
    let probe = async {
        let mut stream = silence::connect(network, to).await?;
        stream.write_all(&[ENCRYPTED_MESSAGE, 0, 0, 0]).await?;
        stream.read_u8().await
    };
    matches!(silence::bounded_timeout(PROBE_TIMEOUT, probe).await, Ok(Ok(byte)) if starts_consul_response(byte))
}
