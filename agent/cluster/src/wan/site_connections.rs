//! The interface between the WAN transport and the site connections, which link a hub with its sites.
//!
//! Site connections share the WAN port, certificate and framing, so `agent-fleet` depends on this crate. This crate
//! knows only [`SiteConnections`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_core::ca::invitation::Invitation;
use agent_core::state::tables::DocumentOp;
use agent_http::message::{Request, Response};
use agent_runtime::env::{BoxFuture, Stream};
use agent_tls::WanTls;
use agent_uplink::{Dialer, TrafficClass, Uplink};
use agent_wan_rules::Server;
use agent_wan_rules::pool::Status;
use bytes::Bytes;
use tokio::sync::watch;

use super::exchange::{SiblingRequest, WanRequest};
use super::{DialFailureView, RemoteError};
use crate::rpc::frame::ProxyAddress;

pub use super::body::{copy_to_body, read_body};
pub use super::links::{Links, ServerName};
pub use super::serving::until_closed;
pub use super::trust::verify_against_pinned_ca;

/// A future that serves an accepted site connection until the connection ends.
pub type SiteConnectionFuture = BoxFuture<'static, ()>;

/// Why a hub did not accept a site connection.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct SiteHandshakeError {
    /// The name that the device gave, if that name is valid. The device may have failed to prove it.
    pub site: Option<String>,
    /// The reason for closing the connection.
    pub reason: String,
}

/// The route of a request over site connections: the destination datacenter, and the sites or hubs to try as the next
/// hop.
pub struct SiteRoute<'a> {
    /// The destination.
    pub datacenter: &'a str,
    /// The next hops, in the order in which to try them.
    pub next_hops: Vec<String>,
}

/// This server's connections to its sites and to its hubs.
pub trait SiteConnections: Send + Sync {
    /// Runs the background work of a hub and of a site while the WAN port is open.
    fn run(self: Arc<Self>, links: Arc<Links>) -> BoxFuture<'static, ()>;

    /// Sets the endpoint and the certificate for new connections.
    fn set_dialer(&self, dialer: Dialer, tls: Arc<WanTls>);

    /// Waits until this datacenter is a hub. Returns the hub's extra TCP port, if it has one. The hub listens on that
    /// port as well as on the WAN port.
    fn until_hub(&self) -> BoxFuture<'_, Option<u16>>;

    /// Performs the hub's side of a site's handshake. An error is the reason for closing the connection.
    fn accept<'a>(
        self: Arc<Self>,
        links: &'a Arc<Links>,
        uplink: &'a Uplink,
        tls: &'a WanTls,
    ) -> BoxFuture<'a, Result<SiteConnectionFuture, SiteHandshakeError>>;

    /// Stores a hub's invitation, and waits for the connection to that hub.
    fn join<'a>(&'a self, invitation: &'a Invitation) -> BoxFuture<'a, Result<(), String>>;

    /// Tracks the site connections of another server of this datacenter until the connection to that server ends.
    fn track_sibling_site_connections(self: Arc<Self>, sibling: Uplink) -> BoxFuture<'static, ()>;

    /// Serves a request from a sibling server. The caller has verified that the request comes directly from a server of
    /// this datacenter.
    fn serve_sibling(
        &self,
        request: SiblingRequest,
        stream: Box<dyn Stream>,
        class: TrafficClass,
    ) -> BoxFuture<'_, io::Result<()>>;

    /// Serves a stream that [`Links::open_fleet_stream`] has opened with `request`.
    fn serve_datacenter(
        self: Arc<Self>,
        links: Arc<Links>,
        request: Bytes,
        stream: Box<dyn Stream>,
    ) -> BoxFuture<'static, io::Result<()>>;

    /// Returns `ops` together with the history events that describe them.
    fn with_history_events(&self, ops: Vec<DocumentOp>) -> Vec<DocumentOp>;

    /// The names of this datacenter's hubs.
    fn hubs(&self) -> Vec<String>;

    /// Whether a dial target of the WAN pool is actually a hub. The pool must not dial hubs.
    fn is_hub_target(&self, address: &str, invitation: Option<&Invitation>) -> bool;

    /// Whether the remote end of a WAN pool connection is a hub.
    fn is_hub_connection(&self, uplink: &Uplink) -> bool;

    /// The Raft cluster ID of a connected site or hub.
    fn cluster_id_of(&self, name: &str) -> Option<Arc<str>>;

    /// The errors that keep this server from connecting to its hubs.
    fn failures(&self) -> Vec<DialFailureView>;

    /// The sites or hubs to try as the next hop to `datacenter`. `is_in_pool` returns whether `datacenter` is in this
    /// server's WAN pool.
    fn next_hops(&self, datacenter: &str, is_in_pool: &dyn Fn() -> bool) -> Vec<String>;

    /// Sends an HTTP request. `limit` bounds the wait for the start of the response.
    fn http<'a>(
        &'a self,
        route: SiteRoute<'a>,
        request: &'a Request,
        limit: Option<Duration>,
    ) -> BoxFuture<'a, Result<Response, RemoteError>>;

    /// Whether `name` is a site of this hub, and does not answer a ping.
    fn is_unresponsive_site<'a>(&'a self, name: &'a str) -> BoxFuture<'a, bool>;

    /// Opens a tunnel to a mesh proxy.
    fn tunnel<'a>(
        &'a self,
        route: SiteRoute<'a>,
        to: &'a ProxyAddress<'a>,
    ) -> BoxFuture<'a, Result<Box<dyn Stream>, RemoteError>>;
}

impl Links {
    /// Opens a stream to the fleet of another server in the WAN pool, and sends `request` on it.
    ///
    /// # Errors
    /// There is no working route to the server.
    pub async fn open_fleet_stream(&self, server: &str, request: &[u8]) -> io::Result<Box<dyn Stream>> {
        let path = self.best_path_to(server).ok_or(io::ErrorKind::NotConnected)?;
        path.open(WanRequest::Fleet, request).await.map_err(io::Error::other)
    }

    /// The live servers of a datacenter to which this server has a route.
    pub fn reachable_servers(&self, datacenter: &str) -> Vec<Server> {
        let members = self
            .members()
            .into_iter()
            .filter(|(server, status)| *status == Status::Alive && *server.datacenter == *datacenter);
        members.map(|(server, _)| server).filter(|server| self.best_path_to(&server.name).is_some()).collect()
    }

    /// Returns a receiver that is notified when the members of the pool or the routes to them change.
    pub fn watch_pool(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }
}
