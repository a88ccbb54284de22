//! Shares site connections between the servers of one datacenter, over their WAN connections to each other.
//!
//! Each server streams updates about its own connections to the other servers, and relays their requests. Any hub
//! server can therefore reach any site. In the same way, a site's followers reach the hub through their leader.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_core::fleet::admission::Rejection;
use agent_core::fleet::report::ConnectionDetails;
use agent_core::fleet::wire::{Call, Operation, SiteRequest};
use agent_runtime::env::Stream;
use agent_runtime::task::SpawnBoxed;
use agent_uplink::{TrafficClass, Uplink};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Fleet;
use super::connections::Route;
use crate::rpc::frame::HEAD_BYTES_MAX;
use crate::wan::exchange::{
    Challenge, Envelope, SiblingRequest, WanRequest, read_exactly, read_up_to, split_message, write,
};
use crate::wan::links::ServerName;

/// The time limit for a connected site to respond to a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// The time limit for a request that asks another server of this datacenter to ping a site.
const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(4);

/// The time limit for a request that asks another server to close a site's former connection. The limit is needed
/// because that server may have failed.
const CLOSE_FORMER_CONNECTION_TIMEOUT: Duration = Duration::from_millis(500);

const MESSAGE_BYTES_MAX: usize = 4 << 10;

impl Challenge {
    pub(super) fn new(site: &str, presence: &ConnectionDetails) -> Challenge {
        Challenge { site: site.to_owned(), instance: presence.instance, address: presence.address }
    }
}

pub(super) async fn send_sibling_request(sibling: &Uplink, request: SiblingRequest) -> io::Result<Box<dyn Stream>> {
    Ok(open_sibling_stream(sibling, request).await?.0)
}

async fn open_sibling_stream(sibling: &Uplink, request: SiblingRequest) -> io::Result<(Box<dyn Stream>, TrafficClass)> {
    let (mut stream, class) = sibling.open_with_class().await.map_err(io::Error::other)?;
    write(&mut stream, &Envelope { through: Vec::new(), asks: WanRequest::Sibling(request) }, &[]).await?;
    Ok((stream, class))
}

/// Relays another server's stream to a site connection. Reads the request first, to learn whether it opens a tunnel.
async fn relay(mut from: Box<dyn Stream>, from_class: TrafficClass, uplink: &Uplink) -> io::Result<()> {
    let length = from.read_u32().await?;
    let start = read_exactly(&mut from, HEAD_BYTES_MAX.min(length as usize)).await?;
    let (mut to, class) = uplink.open_with_class().await.map_err(io::Error::other)?;
    if let Ok((SiteRequest::Call(Call { operation: Operation::Tunnel { .. }, .. }) | SiteRequest::Forward(_), _)) =
        split_message(&start)
    {
        from_class.mark_as_tunnel();
        class.mark_as_tunnel();
    }
    to.write_all(&[&length.to_be_bytes()[..], &start[..]].concat()).await?;
    drop(start);
    copy_bidirectional(&mut from, &mut to).await.map(drop)
}

async fn receive<T: serde::de::DeserializeOwned>(stream: &mut Box<dyn Stream>) -> io::Result<T> {
    Ok(split_message(&read_up_to(stream, MESSAGE_BYTES_MAX).await?).map_err(io::Error::other)?.0)
}

impl Route {
    /// Opens a stream to the site or hub `name`.
    pub(super) async fn open(&self, name: &str) -> io::Result<(Box<dyn Stream>, TrafficClass)> {
        match self.is_local {
            true => self.uplink.open_with_class().await.map_err(io::Error::other),
            false => open_sibling_stream(&self.uplink, SiblingRequest::Relay(name.to_owned())).await,
        }
    }
}

impl Fleet {
    /// Tracks the connections, reports and values of another server of this datacenter until the connection to that
    /// server ends. A server that runs version 0.6 ends the stream at once.
    pub(super) async fn track_sibling(self: Arc<Self>, sibling: Uplink) {
        self.releases.add_sibling(&sibling);
        let reports = async {
            let _ = tokio::join!(self.receive_sibling_reports(&sibling), self.receive_sibling_values(&sibling));
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = self.watch_sibling_site_connections(&sibling) => {}
            () = reports => {}
        }
    }

    async fn watch_sibling_site_connections(self: &Arc<Self>, sibling: &Uplink) {
        let Ok(mut stream) = send_sibling_request(sibling, SiblingRequest::Subscribe).await else { return };
        let (mut registration, mut conflicts) = (self.connections.add_sibling(sibling), JoinSet::new());
        while let Ok((name, presence)) = receive::<(ServerName, Option<ConnectionDetails>)>(&mut stream).await {
            let is_conflict = presence.is_some() && self.connections.local_route(&name).is_some();
            registration.set(Arc::clone(&name), presence);
            while conflicts.try_join_next().is_some() {}
            if is_conflict && self.site(&name).is_some() {
                conflicts.spawn_boxed(Arc::clone(self).resolve_conflict(name));
            }
        }
    }

    /// Resolves the conflict that arises when two servers have accepted the same site, at the same moment or during a
    /// partition.
    async fn resolve_conflict(self: Arc<Self>, name: ServerName) {
        if let Some(own) = self.connections.local_route(&name)
            && ping(&own.uplink).await
        {
            self.close_if_duplicate(&name).await;
        }
    }

    /// Closes this server's connection to a site if another server has a working connection to the same site, and the
    /// other server's name sorts first.
    pub(super) async fn close_if_duplicate(&self, name: &str) {
        let Some(own) = self.connections.local_route(name) else { return };
        let routes = self.connections.routes(name);
        for other in routes.iter().filter(|other| own.presence.must_close_in_favor_of(&other.presence)) {
            if self.is_connected_from_other_process(other, Challenge::new(name, &own.presence)).await {
                own.uplink.close(&Rejection::Duplicate.to_string());
            }
        }
    }

    /// Checks for a duplicate site connection. Returns true if the existing connection on `route` still works, and was
    /// opened by a process other than the one in `challenge`.
    pub(super) async fn is_connected_from_other_process(&self, route: &Route, challenge: Challenge) -> bool {
        if route.is_local {
            return self.answer_challenge(&challenge).await;
        }
        let is_reconnection = route.presence.instance == challenge.instance;
        let limit = if is_reconnection { CLOSE_FORMER_CONNECTION_TIMEOUT } else { CHALLENGE_TIMEOUT };
        let asked = async {
            receive(&mut send_sibling_request(&route.uplink, SiblingRequest::Challenge(challenge)).await?).await
        };
        matches!(timeout(limit, asked).await, Ok(Ok(true)))
    }

    async fn answer_challenge(&self, challenge: &Challenge) -> bool {
        let Some(own) = self.connections.local_route(&challenge.site) else { return false };
        if own.presence.instance == challenge.instance {
            own.uplink.close("the hub closed this connection because the site has reconnected");
            return false;
        }
        let is_alive = ping(&own.uplink).await;
        if is_alive {
            self.connections.record_duplicate_device(&challenge.site, challenge.address);
        }
        is_alive
    }

    /// Serves a sibling request. The caller has verified that the request comes directly from a server of this
    /// datacenter.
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
                    let name = subscription.next().await;
                    let presence = self.connections.local_route(&name).map(|route| route.presence);
                    write(&mut stream, &(name, presence), &[]).await?;
                }
            }
            SiblingRequest::Relay(name) => {
                let route = self.connections.local_route(&name).ok_or(io::ErrorKind::NotConnected)?;
                relay(stream, class, &route.uplink).await
            }
            SiblingRequest::Challenge(challenge) => {
                write(&mut stream, &self.answer_challenge(&challenge).await, &[]).await
            }
            SiblingRequest::Reports => self.share_reports(&mut stream).await,
            SiblingRequest::Values => self.share_values(&mut stream).await,
            SiblingRequest::ReleaseChunk(chunk, scope) => {
                Box::pin(self.send_release_chunk_to_sibling(chunk, scope, stream)).await
            }
            SiblingRequest::RefreshReport(site) => {
                let stored = self.request_report(&site).await;
                write(&mut stream, &stored, &stored.as_ref().map(|stored| stored.trailer()).unwrap_or_default()).await
            }
        }
    }
}

/// Tests a connection, and closes it if the other end does not respond.
async fn ping(uplink: &Uplink) -> bool {
    let exchange = async {
        let mut stream = uplink.open().await.map_err(io::Error::other)?;
        write(&mut stream, &SiteRequest::Ping, &[]).await?;
        read_up_to(&mut stream, MESSAGE_BYTES_MAX).await
    };
    let is_alive = matches!(timeout(PING_TIMEOUT, exchange).await, Ok(Ok(_)));
    if !is_alive {
        uplink.close(
            "the hub closed this connection: the site opened a new one and did not answer a ping on the old one",
        );
    }
    is_alive
}
