//! Tests the path from a site's server to the hub, and asks whether a revision is stable. Nothing here uses the disk.

use std::io;
use std::time::Duration;

use agent_core::fleet::desired::RevisionId;
use agent_core::fleet::release::HubContact;
use agent_core::fleet::release::transfer::{ReleaseRequest, RevisionStability};
use agent_core::fleet::trailer;
use agent_core::fleet::wire::SiteRequest;
use agent_raft::ReadMode;
use tokio::time::timeout;

use crate::wan::exchange::{read_up_to, write};
use crate::wan::fleet::Fleet;

/// The timeout for the hub's response. It is shorter than the time that a client agent waits for its server.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(9);

/// How long a test waits for a connection that is still being opened, for example after an election.
const ROUTE_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

const TEST_CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a hub server may take to confirm that its state is current.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(3);

const REPLY_BYTES_MAX: usize = 1024;

impl Fleet {
    /// At a site: asks the hub whether `revision` is stable. Returns `None` if the hub does not respond. If
    /// `opens_connection` is set and this server does not hold the site's connection, also opens a test connection.
    pub async fn contact_hub(&self, revision: RevisionId, opens_connection: bool) -> Option<HubContact> {
        let hub = self.hub_assigning_releases()?;
        let connecting = async {
            let is_needed = opens_connection && self.connections.local_route(&hub).is_none();
            is_needed && timeout(TEST_CONNECTION_TIMEOUT, Box::pin(self.can_open_connection(&hub))).await == Ok(true)
        };
        let (contact, has_connected) =
            tokio::join!(timeout(CONTACT_TIMEOUT, self.request_stability(&hub, revision)), connecting);
        let contact = contact.ok()?.inspect_err(|error| tracing::debug!(%error, "the hub did not respond")).ok()?;
        Some(HubContact { has_own_connection: contact.has_own_connection || has_connected, ..contact })
    }

    async fn request_stability(&self, hub: &str, revision: RevisionId) -> io::Result<HubContact> {
        self.wait_for_routes(hub, ROUTE_WAIT_TIMEOUT).await;
        let route = self.route_to_hub(hub).ok_or(io::ErrorKind::NotConnected)?;
        let (mut stream, _) = route.open(hub).await?;
        let request = trailer::encode(&ReleaseRequest::ReleaseRevision(revision));
        write(&mut stream, &SiteRequest::Ping, &request).await?;
        // A ping's own response is empty on the wire, so the whole message is the trailer.
        let reply = read_up_to(&mut stream, REPLY_BYTES_MAX).await?;
        let stability: Option<RevisionStability> = trailer::decode(&reply).map_err(io::Error::other)?;
        let RevisionStability { is_stable, restarts } = stability.unwrap_or_default();
        Ok(HubContact { is_stable, has_own_connection: route.is_local, restarts })
    }

    /// At a hub: tells a site whether `revision` is stable. If this server cannot confirm that its state is current, it
    /// reports the revision as not stable.
    pub(in crate::wan::fleet) async fn revision_stability(
        &self,
        site: &str,
        revision: RevisionId,
    ) -> RevisionStability {
        let is_final = || self.deps.store.read(|state| state.is_revision_final(revision));
        let is_stable = is_final()
            && matches!(timeout(BARRIER_TIMEOUT, self.deps.consensus.barrier(ReadMode::Quorum)).await, Ok(Ok(())))
            && is_final();
        RevisionStability { is_stable, restarts: self.restart_permission(site, revision) }
    }
}
