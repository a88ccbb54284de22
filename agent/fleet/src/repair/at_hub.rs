//! The hub's side of a repair connection. The server gets nothing but the releases of its own site.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::wan::exchange::{read_message_up_to, split_message};
use agent_cluster::wan::site_connections::{Links, SiteConnectionFuture, SiteHandshakeError, until_closed};
use agent_core::ca::pinned::PinnedCa;
use agent_core::labels::is_valid_name;
use agent_core::token_bucket::TokenBucket;
use agent_core::trailer;
use agent_fleet_records::release::transfer::{self, ReleaseRequest};
use agent_fleet_records::report::ConnectionDetails;
use agent_fleet_records::wire::{Hello, Rejection, ServerInfo, SiteRequest};
use agent_fleet_rules::admission::Applicant;
use agent_fleet_rules::repair::{RepairHello, RequestToHub, RequestToServer, printable, route_name};
use agent_runtime::env::Stream;
use agent_uplink::Uplink;
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{STREAMS_MAX, decode_json, exchange, respond};
use crate::Fleet;
use crate::accept::REJECTION_DELIVERY_TIMEOUT;
use crate::connections::{Route, build_connection_details};
use crate::quota::{self, with_transfer_timeout};

const CONNECTIONS_PER_SITE_MAX: usize = 9;
const REQUEST_BYTES_MAX: usize = 1 << 10;
const OPEN_REQUESTS_MAX: usize = 4;

/// A server reads its whole log before it describes its condition.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(45);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

impl Fleet {
    /// Completes the handshake of a repair connection. Only the site's admitted device passes.
    pub(crate) async fn accept_repair_connection(
        self: &Arc<Self>,
        links: &Links,
        uplink: &Uplink,
        (mut hello, repair): (Hello, RepairHello),
        mut stream: Box<dyn Stream>,
    ) -> Result<SiteConnectionFuture, SiteHandshakeError> {
        hello.site.truncate(hello.site.find('/').unwrap_or_default());
        let failed = |reason: String| SiteHandshakeError {
            site: is_valid_name(&hello.site).then(|| hello.site.clone()),
            reason,
        };
        self.context.server().barrier().await.map_err(|error| failed(error.to_string()))?;
        let admitted = self.admit_broken_server(links, uplink, &hello);
        if respond(&mut stream, admitted.as_ref().map(drop)).await.is_ok() && admitted.is_err() {
            // Closing the connection earlier could discard the response.
            let _ = timeout(uplink.extend_timeout_for_rtt(REJECTION_DELIVERY_TIMEOUT), until_closed(&mut stream)).await;
        }
        let ca = admitted.map_err(|rejection| failed(rejection.to_string()))?;
        let details = ConnectionDetails {
            fault: printable(&repair.cause).into(),
            ..build_connection_details(self, uplink, hello.server, hello.wall_ms)
        };
        Ok(Box::pin(Arc::clone(self).serve_repair_connection(hello.site, ca, details, uplink.clone())))
    }

    fn admit_broken_server(&self, links: &Links, uplink: &Uplink, hello: &Hello) -> Result<PinnedCa, Rejection> {
        if !is_valid_name(&hello.site) || !hello.server.is_valid() {
            return Err(Rejection::Malformed);
        }
        let ca = self.authenticate(uplink, hello).ok_or(Rejection::Certificate)?;
        let site = self.registry.registry_record(&hello.site).unwrap_or_default();
        if !site.admits_device(&ca) {
            let rejection = if site.is_device_revoked(&ca, None) { Rejection::Revoked } else { Rejection::NotInvited };
            let is_name_reserved = self.is_name_reserved(links, &hello.site);
            self.record_rejected_server(
                Applicant { hello, ca: &ca, address: uplink.address(), is_name_reserved },
                rejection,
            );
            return Err(rejection);
        }
        let others = self
            .connections
            .broken_servers(&hello.site)
            .into_iter()
            .filter(|other| other.server.node != hello.server.node);
        if others.count() < CONNECTIONS_PER_SITE_MAX { Ok(ca) } else { Err(Rejection::Duplicate) }
    }

    async fn serve_repair_connection(
        self: Arc<Self>,
        site: String,
        ca: PinnedCa,
        details: ConnectionDetails,
        uplink: Uplink,
    ) {
        let ServerInfo { node, cluster, .. } = details.server.clone();
        tracing::warn!(
            site,
            node,
            cause = &*details.fault,
            "a site's server is broken: see `lictor site repair {site}`"
        );
        let _registration = self.connections.add_local_connection(&route_name(&site, &node), &uplink, details);
        uplink.set_stream_limit(STREAMS_MAX);
        uplink.raise_receive_window();
        let retire = async {
            self.registry
                .wait_while_record_matches(&site, |record| {
                    !record.retired_clusters.contains(&cluster) || record.repaired_node == node
                })
                .await;
            if self.registry.site(&site).is_some()
                && self.ask_broken_server::<()>(&site, &node, &RequestToServer::Retire).await.is_ok()
            {
                std::future::pending::<()>().await;
            }
        };
        let is_isolated = async {
            while !self.context.is_isolated_from_leader() {
                sleep(PING_TIMEOUT).await;
            }
        };
        tokio::select! {
            biased;
            () = self.registry.wait_while_record_matches(&site, |record| record.admits_device(&ca)) => {}
            () = self.serve_release_requests(&site, &uplink) => {}
            () = retire => {}
            () = is_isolated => {}
        }
    }

    async fn serve_release_requests(self: &Arc<Self>, site: &str, uplink: &Uplink) {
        let mut requests = JoinSet::new();
        let mut bucket = TokenBucket::default();
        while let Ok(stream) = uplink.accept_stream().await {
            quota::throttle(&mut bucket, 1, transfer::CHUNK_BYTES, &self.context.env).await;
            while requests.try_join_next().is_some() {}
            if requests.len() < OPEN_REQUESTS_MAX {
                requests.spawn(Arc::clone(self).serve_release_request(site.to_owned(), stream));
            }
        }
    }

    async fn serve_release_request(self: Arc<Self>, site: String, mut stream: Box<dyn Stream>) -> io::Result<()> {
        let message = with_transfer_timeout(0, read_message_up_to(&mut stream, REQUEST_BYTES_MAX)).await?;
        match decode_json(&split_message::<SiteRequest>(&message).map_err(io::Error::other)?.1)? {
            RequestToHub::Releases(known) => tokio::select! {
                biased;
                () = until_closed(&mut stream) => Ok(()),
                offered = self.sender.wait_for_releases(&site, &known) => respond(&mut stream, offered).await,
            },
            RequestToHub::Release(
                ReleaseRequest::ReleaseRevision(revision) | ReleaseRequest::StableRevision(revision),
            ) => respond(&mut stream, self.releases.check_whether_revision_is_stable(&site, revision).await).await,
            RequestToHub::Release(ReleaseRequest::ReleaseChunk(chunk)) => {
                self.releases.send_release_chunk_to_site(&site, chunk, stream).await
            }
        }
    }

    /// Sends a request to a broken server, through another hub server if necessary.
    ///
    /// # Errors
    /// The server has not responded. It may still have received the request.
    pub async fn ask_broken_server<T: DeserializeOwned>(
        &self,
        site: &str,
        node: &str,
        request: &RequestToServer,
    ) -> io::Result<T> {
        let name = route_name(site, node);
        let route =
            self.responding_route(&name).await.ok_or_else(|| io::Error::other("the server does not respond"))?;
        let asking = async { exchange(route.open_stream(&name).await?.0, &trailer::encode(request)).await };
        decode_json(&timeout(route.extend_timeout_for_rtt(RESPONSE_TIMEOUT), asking).await??)
    }

    /// Whether the site's leader responds. After a power cut, a site stays listed as online for a while.
    pub async fn has_responding_leader(&self, site: &str) -> bool {
        self.responding_route(site).await.is_some()
    }

    async fn responding_route(&self, name: &str) -> Option<Route> {
        for route in self.connections.routes(name) {
            let ping = async { exchange(route.open_stream(name).await?.0, &[]).await };
            if route.run_while_responsive(PING_TIMEOUT, ping).await.is_ok() {
                return Some(route);
            }
        }
        None
    }
}
