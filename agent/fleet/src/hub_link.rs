//! How a target's leader reaches its hub. This is all that differs between a site and a datacenter.

use std::io;
use std::sync::Arc;

use agent_runtime::env::Stream;
use agent_uplink::Uplink;

use crate::datacenters::Session;

/// A target's link to its hub. Each stream starts with an [`agent_fleet_records::wire::SiteRequest`].
#[derive(Clone)]
pub(crate) enum HubLink {
    /// The connection that a site has dialed.
    Site(Uplink),
    /// The session that the hub has offered to its own datacenter, or to one in its federation.
    Datacenter(Arc<Session>),
}

impl HubLink {
    pub async fn open_stream(&self) -> io::Result<Box<dyn Stream>> {
        match self {
            HubLink::Site(uplink) => uplink.open_stream().await.map_err(io::Error::other),
            HubLink::Datacenter(session) => Box::pin(session.open_stream()).await,
        }
    }

    /// Whether a failure is worth no warning, because the loss of the whole link explains it.
    pub fn explains_failure(&self, error: &io::Error) -> bool {
        match self {
            HubLink::Site(uplink) => uplink.has_ended(),
            // The streams of a session end together, in any order.
            HubLink::Datacenter(_) => error.kind() != io::ErrorKind::Other,
        }
    }
}
