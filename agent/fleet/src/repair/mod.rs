//! Repair connections: a site's server that cannot start or has no leader connects to its hub by itself. The rules and
//! the messages are in [`agent_fleet_rules::repair`].

use std::io;

use agent_cluster::wan::exchange::{read_message_up_to, write_message};
use agent_core::trailer;
use agent_fleet_records::forward::CONNECTIONS_PER_SITE_MAX;
use agent_fleet_records::release::SIGNED_RELEASE_BYTES_MAX;
use agent_fleet_records::wire::SiteRequest;
use agent_runtime::env::Stream;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::quota::with_transfer_timeout;

mod at_hub;
mod at_server;

pub use at_server::{HubRequest, RepairDialer, RepairLink};

/// The largest message holds two manifests, whose quotes JSON escapes.
const RESPONSE_BYTES_MAX: usize = 4 * SIGNED_RELEASE_BYTES_MAX;

/// The number of requests that may be open in each direction.
const STREAMS_MAX: u32 = 2 * CONNECTIONS_PER_SITE_MAX;

/// Sends a request, and returns the undecoded response.
async fn exchange(mut stream: Box<dyn Stream>, request: &[u8]) -> io::Result<Bytes> {
    write_message(&mut stream, &SiteRequest::Ping, request).await?;
    read_message_up_to(&mut stream, RESPONSE_BYTES_MAX).await
}

fn decode_json<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    trailer::decode_required(bytes).map_err(|_| io::Error::other("the message is malformed, or needs a later version"))
}

/// Responds to a request on a repair connection.
///
/// # Errors
/// The connection has failed.
pub async fn respond(stream: &mut Box<dyn Stream>, response: impl Serialize) -> io::Result<()> {
    let json = trailer::encode(&response);
    with_transfer_timeout(json.len(), write_message(stream, &(), &json)).await
}
