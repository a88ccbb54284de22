//! Lets the servers of one datacenter (siblings) use each other's site connections. The siblings communicate over their
//! WAN connections to each other.
//!
//! Each server streams updates about its own connections to the other servers, and relays their requests. Any hub
//! server can therefore reach any site. At a site, only the Raft leader connects to the hub, and it relays for the
//! other servers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::rpc::frame::HEAD_BYTES_MAX;
use agent_cluster::wan::exchange::{
    DuplicateConnectionCheck, RequestEnvelope, SiblingRequest, WanRequest, read_exactly, read_message_up_to,
    split_message, write_message,
};
use agent_cluster::wan::site_connections::ServerName;
use agent_core::forwarding::timeouts::SUPPORTED_ROUND_TRIP;
use agent_core::trailer;
use agent_fleet_records::report::ConnectionDetails;
use agent_fleet_records::wire::{Operation, Rejection, RemoteCall, SiteRequest};
use agent_runtime::env::Stream;
use agent_runtime::silence;
use agent_runtime::task::SpawnBoxed;
use agent_uplink::{TrafficClass, Uplink};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::Fleet;
use crate::connections::Route;

/// The time limit for a connected site to respond to a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for asking another server of this datacenter whether a site's connection is a duplicate. That server
/// pings the site to find out.
const DUPLICATE_CONNECTION_CHECK_TIMEOUT: Duration = Duration::from_secs(4);

/// The time limit for a request that asks another server to close a site's old connection. The limit is needed
/// because that server may have failed.
const OLD_CONNECTION_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

const MESSAGE_BYTES_MAX: usize = 4 << 10;

pub(super) async fn send_sibling_request(sibling: &Uplink, request: SiblingRequest) -> io::Result<Box<dyn Stream>> {
    Ok(open_sibling_stream(sibling, request).await?.0)
}

async fn open_sibling_stream(sibling: &Uplink, request: SiblingRequest) -> io::Result<(Box<dyn Stream>, TrafficClass)> {
    let (mut stream, class) = sibling.open_stream_with_class().await.map_err(io::Error::other)?;
    write_message(&mut stream, &RequestEnvelope { through: Vec::new(), asks: WanRequest::Sibling(request) }, &[])
        .await?;
    Ok((stream, class))
}

/// Relays a stream from another server of this datacenter to a site connection.
///
/// First reads the request at the start of the stream. If the request opens a tunnel, marks both streams as tunnel
/// traffic.
async fn relay(mut from: Box<dyn Stream>, from_class: TrafficClass, uplink: &Uplink) -> io::Result<()> {
    let length = from.read_u32().await?;
    let start = read_exactly(&mut from, HEAD_BYTES_MAX.min(length as usize)).await?;
    let (mut to, class) = uplink.open_stream_with_class().await.map_err(io::Error::other)?;
    if let Ok((
        SiteRequest::Call(RemoteCall { operation: Operation::Tunnel { .. }, .. }) | SiteRequest::Forward(_),
        _,
    )) = split_message(&start)
    {
        from_class.mark_as_tunnel();
        class.mark_as_tunnel();
    } else {
        from_class.fail_unless_shut_down();
    }
    to.write_all(&[&length.to_be_bytes()[..], &start[..]].concat()).await?;
    drop(start);
    tokio::select! {
        biased;
        false = uplink.responds_within(crate::outbound::SILENCE_MAX) => Err(io::ErrorKind::TimedOut.into()),
        copied = copy_bidirectional(&mut from, &mut to) => copied.map(drop),
    }
}

async fn receive<T: serde::de::DeserializeOwned>(stream: &mut Box<dyn Stream>) -> io::Result<T> {
    Ok(split_message(&read_message_up_to(stream, MESSAGE_BYTES_MAX).await?).map_err(io::Error::other)?.0)
}

impl Route {
    /// Opens a stream to the site or hub `name`.
    pub(super) async fn open_stream(&self, name: &str) -> io::Result<(Box<dyn Stream>, TrafficClass)> {
        match self.is_local {
            true => self.uplink.open_stream_with_class().await.map_err(io::Error::other),
            false => {
                let (stream, class) = open_sibling_stream(&self.uplink, SiblingRequest::Relay(name.to_owned())).await?;
                Ok((Box::new(silence::ReportingStream::new(stream, self.rtt())), class))
            }
        }
    }

    /// The round-trip time to the other end. A sibling does not share its measurement, but ends a relayed stream if the
    /// other end acknowledges nothing.
    fn rtt(&self) -> Duration {
        if self.is_local { self.uplink.rtt() } else { SUPPORTED_ROUND_TRIP }
    }

    /// Adds the time that retransmissions may take on this route to `limit`.
    pub(super) fn extend_timeout_for_rtt(&self, limit: Duration) -> Duration {
        limit + silence::ordinary_pause(self.rtt())
    }

    /// Runs a short exchange. Fails after `limit` if the first hop acknowledges nothing, and otherwise allows for
    /// retransmissions.
    pub(super) async fn run_while_responsive<T>(
        &self,
        limit: Duration,
        exchange: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        tokio::select! {
            biased;
            result = timeout(self.extend_timeout_for_rtt(limit), exchange) => result?,
            false = self.uplink.responds_within(limit) => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

impl Fleet {
    /// Tracks the site connections, reports and values of another server of this datacenter. Runs until the connection
    /// to that server ends.
    pub(super) async fn track_sibling(self: Arc<Self>, sibling: Uplink) {
        self.releases.add_sibling(&sibling);
        let reports = async {
            let _ = tokio::join!(
                self.reports.receive_reports_from_sibling(&sibling),
                self.values.receive_values_from_sibling(&sibling)
            );
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = self.watch_connections_of_sibling(&sibling) => {}
            () = reports => {}
        }
    }

    async fn watch_connections_of_sibling(self: &Arc<Self>, sibling: &Uplink) {
        let Ok(mut stream) = send_sibling_request(sibling, SiblingRequest::Subscribe).await else { return };
        let mut registration = self.connections.track_sibling_routes(sibling);
        let mut conflicts = JoinSet::new();
        while let Ok(message) = read_message_up_to(&mut stream, MESSAGE_BYTES_MAX).await
            && let Ok(((name, presence), fault)) = split_message::<(ServerName, Option<ConnectionDetails>)>(&message)
        {
            let presence = presence
                .map(|presence| ConnectionDetails { fault: String::from_utf8_lossy(&fault).into(), ..presence });
            let is_conflict = presence.is_some() && self.connections.local_route(&name).is_some();
            registration.set_route(Arc::clone(&name), presence);
            while conflicts.try_join_next().is_some() {}
            if is_conflict && self.registry.site(&name).is_some() {
                conflicts.spawn_boxed(Arc::clone(self).resolve_duplicate_connection(name));
            }
        }
    }

    /// Handles a site that is connected to both this server and another one. That happens if both accept the site at
    /// the same moment, or during a partition.
    ///
    /// Pings the site first. If the site responds, calls `close_duplicate_site_connection`.
    async fn resolve_duplicate_connection(self: Arc<Self>, name: ServerName) {
        if let Some(own) = self.connections.local_route(&name)
            && ping(&own).await
        {
            self.close_duplicate_site_connection(&name).await;
        }
    }

    /// Closes this server's connection to a site if another server has a working connection to the same site, and the
    /// other server's name sorts first.
    pub(super) async fn close_duplicate_site_connection(&self, name: &str) {
        let Some(own) = self.connections.local_route(name) else { return };
        let routes = self.connections.routes(name);
        for other in routes.iter().filter(|other| own.presence.must_close_in_favor_of(&other.presence)) {
            if self.has_conflicting_connection(other, DuplicateConnectionCheck::new(name, &own.presence)).await {
                own.uplink.close(&Rejection::Duplicate.to_string());
            }
        }
    }

    /// Checks whether a site's new connection is a duplicate. The `challenge` parameter describes the new connection,
    /// and `route` leads to the site's existing connection.
    ///
    /// Returns true if the existing connection still works and comes from a different agent process. Two processes then
    /// claim to be the same site.
    pub(super) async fn has_conflicting_connection(&self, route: &Route, challenge: DuplicateConnectionCheck) -> bool {
        if route.is_local {
            return self.answer_duplicate_connection_check(&challenge).await;
        }
        let is_reconnection = route.presence.instance == challenge.instance;

        let asked = async {
            receive(&mut send_sibling_request(&route.uplink, SiblingRequest::Challenge(challenge)).await?).await
        };
        match is_reconnection {
            true => matches!(timeout(OLD_CONNECTION_CLOSE_TIMEOUT, asked).await, Ok(Ok(true))),
            false => matches!(route.run_while_responsive(DUPLICATE_CONNECTION_CHECK_TIMEOUT, asked).await, Ok(true)),
        }
    }

    async fn answer_duplicate_connection_check(&self, challenge: &DuplicateConnectionCheck) -> bool {
        let Some(own) = self.connections.local_route(&challenge.site) else { return false };
        if own.presence.instance == challenge.instance {
            own.uplink.close("the hub closed this connection because the site has reconnected");
            return false;
        }
        let is_alive = ping(&own).await;
        if is_alive {
            self.connections.record_duplicate_device(&challenge.site, challenge.address);
        }
        is_alive
    }

    /// Serves a request from a sibling: another server of this datacenter. The caller has verified that the request
    /// comes directly from such a server.
    pub(super) async fn serve_sibling_request(
        &self,
        request: SiblingRequest,
        mut stream: Box<dyn Stream>,
        class: TrafficClass,
    ) -> io::Result<()> {
        match request {
            SiblingRequest::Subscribe => {
                let subscription = self.connections.subscribe();
                loop {
                    let name = subscription.next_changed_name().await;
                    let presence = self.connections.local_route(&name).map(|route| route.presence);
                    let fault = presence.as_ref().map_or("", |presence| &presence.fault);
                    write_message(&mut stream, &(name, &presence), fault.as_bytes()).await?;
                }
            }
            SiblingRequest::Relay(name) => {
                let route = self.connections.local_route(&name).ok_or(io::ErrorKind::NotConnected)?;
                relay(stream, class, &route.uplink).await
            }
            SiblingRequest::Challenge(challenge) => {
                write_message(&mut stream, &self.answer_duplicate_connection_check(&challenge).await, &[]).await
            }
            SiblingRequest::RejectedDevices(site) => {
                let devices = trailer::encode(&self.rejected.lock().list(&site, self.context.env.now()));
                write_message(&mut stream, &(), &devices).await
            }
            SiblingRequest::Reports => self.reports.stream_reports_to_sibling(&mut stream).await,
            SiblingRequest::Values => self.values.stream_values_to_sibling(&mut stream).await,
            SiblingRequest::ReleaseChunk(chunk, scope) => {
                Box::pin(self.releases.send_release_chunk_to_sibling(chunk, scope, stream)).await
            }
            SiblingRequest::RefreshReport(site) => {
                let stored = self.reports.request_report(&site).await;
                write_message(
                    &mut stream,
                    &stored,
                    &stored.as_ref().map(|stored| stored.encode_json_fields()).unwrap_or_default(),
                )
                .await
            }
        }
    }
}

/// Tests a connection, and closes it if the other end does not respond.
async fn ping(route: &Route) -> bool {
    let uplink = &route.uplink;
    let exchange = async {
        let mut stream = uplink.open_stream().await.map_err(io::Error::other)?;
        write_message(&mut stream, &SiteRequest::Ping, &[]).await?;
        read_message_up_to(&mut stream, MESSAGE_BYTES_MAX).await
    };
    let is_alive = route.run_while_responsive(PING_TIMEOUT, exchange).await.is_ok();
    if !is_alive {
        uplink.close(
            "the hub closed this connection: the site opened a new one and did not answer a ping on the old one",
        );
    }
    is_alive
}
