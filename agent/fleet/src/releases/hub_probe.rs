//! Lets a site's server test its path to the hub, and ask the hub whether a revision is stable. This module never uses
//! the disk.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_cluster::wan::exchange::{read_message_up_to, write_message};
use agent_cluster::wan::site_connections::until_closed;
use agent_core::backoff::Backoff;
use agent_core::state::bundle::RevisionId;
use agent_core::trailer;
use agent_fleet_records::datacenters::DatacenterTargets;
use agent_fleet_records::release::transfer::{ReleaseChunks, ReleaseRequest, RevisionQueryResponse};
use agent_fleet_records::rollout::TargetRevisions;
use agent_fleet_records::wire::SiteRequest;
use agent_fleet_rules::release::ConnectionTestResponse;
use agent_raft::ReadMode;
use agent_runtime::env::Stream;
use agent_runtime::silence;
use tokio::time::sleep;

use super::ReleaseFiles;

/// The timeout for asking the hub whether a revision is stable. The server may be asking on behalf of a client agent,
/// so this timeout is shorter than the client agent's.
const REVISION_QUERY_TIMEOUT: Duration = Duration::from_secs(9);

/// How long `contact_hub` waits for a connection to the hub that is still being opened, for example after an election.
const ROUTE_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

const CONNECTIVITY_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a hub server may take to confirm that its state is current.
const READ_BARRIER_TIMEOUT: Duration = Duration::from_secs(3);

const WAIT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));

const REPLY_BYTES_MAX: usize = 1024;

impl ReleaseFiles {
    /// At a site: asks the hub whether `revision` is stable. Returns `None` if the hub does not respond.
    ///
    /// The query uses the site's existing connection, which may belong to another server of the site. If
    /// `opens_connection` is set, this server also tests whether it could connect to the hub by itself. That test is
    /// skipped if the existing connection is this server's own.
    pub async fn contact_hub(&self, revision: RevisionId, opens_connection: bool) -> Option<ConnectionTestResponse> {
        let hub = self.hub_for_releases()?;
        let connecting = async {
            let is_needed = opens_connection && self.connections.local_route(&hub).is_none();
            is_needed
                && silence::timeout(CONNECTIVITY_CHECK_TIMEOUT, Box::pin(self.dialer.can_open_connection(&hub))).await
                    == Ok(true)
        };
        let (contact, has_connected) = tokio::join!(
            silence::timeout(
                REVISION_QUERY_TIMEOUT,
                self.query_revision(&hub, ReleaseRequest::ReleaseRevision(revision))
            ),
            connecting
        );
        let contact = contact.ok()?.inspect_err(|error| tracing::debug!(%error, "the hub did not respond")).ok()?;
        self.has_reached_hub.store(true, Ordering::Relaxed);
        Some(ConnectionTestResponse { has_own_connection: contact.has_own_connection || has_connected, ..contact })
    }

    /// Whether a connection test has reached the hub since this process started. In a datacenter that is no site, only
    /// the leader has a way to the hub, so it is enough for the other servers to have a leader.
    pub fn has_reached_hub(&self) -> bool {
        let relies_on_leader = self.context.consensus.remote_leader().is_some()
            && self.context.store.read(|state| state.datacenter_hub().is_some());
        relies_on_leader || self.has_reached_hub.load(Ordering::Relaxed) || self.receiver.has_passed_uplink_test()
    }

    /// At a site: resolves as soon as the hub calls `revision` stable.
    pub(crate) async fn wait_until_revision_is_stable(&self, revision: RevisionId) {
        let mut backoff = WAIT_BACKOFF;
        while let Some(hub) = self.hub_for_releases() {
            match self.query_revision(&hub, ReleaseRequest::StableRevision(revision)).await {
                Ok(response) if response.is_stable => return,
                _ => sleep(backoff.next_delay()).await,
            }
        }
        std::future::pending().await
    }

    /// At a hub: answers a target's query about a revision.
    pub(crate) async fn answer_revision_query(
        &self,
        site: &str,
        request: ReleaseRequest,
        mut stream: Box<dyn Stream>,
    ) -> io::Result<()> {
        let response = match request {
            ReleaseRequest::ReleaseRevision(revision) => self.check_whether_revision_is_stable(site, revision).await,
            ReleaseRequest::StableRevision(revision) => tokio::select! {
                biased;
                () = until_closed(&mut stream) => return Ok(()),
                response = Box::pin(self.respond_once_stable(site, revision)) => response,
            },
            ReleaseRequest::ReleaseChunk(_) => return Err(io::ErrorKind::Unsupported.into()),
        };
        write_message(&mut stream, &(), &trailer::encode(&response)).await
    }

    /// At a hub: returns the response to [`ReleaseRequest::StableRevision`].
    async fn respond_once_stable(&self, site: &str, revision: RevisionId) -> RevisionQueryResponse {
        let mut changed = self.context.store.watch(&[TargetRevisions::topic()]);
        loop {
            match self.check_whether_revision_is_stable(site, revision).await {
                response if response.is_stable => return response,
                _ if self.context.store.read(|state| state.is_revision_stable(revision)) => {
                    sleep(READ_BARRIER_TIMEOUT).await
                }
                _ => (&mut changed).await,
            }
        }
    }

    async fn query_revision(&self, hub: &str, request: ReleaseRequest) -> io::Result<ConnectionTestResponse> {
        let session = self.dialer.session.borrow().clone();
        let (mut stream, has_own_connection) = match session {
            Some(session) => (session.open_stream().await?, true),
            None => {
                self.connections.wait_for_routes(hub, ROUTE_WAIT_TIMEOUT).await;
                let route = self.route_to_hub(hub).ok_or(io::ErrorKind::NotConnected)?;
                (route.open_stream(hub).await?.0, route.is_local)
            }
        };
        write_message(&mut stream, &SiteRequest::Ping, &trailer::encode(&request)).await?;
        // Most responses are a postcard message followed by a JSON trailer. The query was sent as a ping, and the
        // response to a ping has no postcard part. So decode all of `reply` as JSON.
        let reply = read_message_up_to(&mut stream, REPLY_BYTES_MAX).await?;
        let RevisionQueryResponse { is_stable, restarts } =
            trailer::decode_required(&reply).map_err(io::Error::other)?;
        Ok(ConnectionTestResponse { is_stable, has_own_connection, restarts })
    }

    /// At a hub: answers a site's query whether `revision` is stable. A node asks this before it confirms a release,
    /// because a rollout never undoes a stable revision automatically.
    ///
    /// The answer is "not stable" if this server cannot confirm that its state is current.
    pub(crate) async fn check_whether_revision_is_stable(
        &self,
        site: &str,
        revision: RevisionId,
    ) -> RevisionQueryResponse {
        let is_final = || self.context.store.read(|state| state.is_revision_stable(revision));
        let is_stable = is_final()
            && matches!(
                silence::timeout(READ_BARRIER_TIMEOUT, self.context.consensus.barrier(ReadMode::Quorum)).await,
                Ok(Ok(()))
            )
            && is_final();
        RevisionQueryResponse { is_stable, restarts: self.windows.restart_permission(site, revision) }
    }
}
