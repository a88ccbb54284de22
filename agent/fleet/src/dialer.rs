//! What a site needs to reach its hubs: their addresses, CAs and invitations, and the results of recent attempts.

pub mod keep_alive;
mod reachability;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::ServerError;
use agent_cluster::wan::ServerIdentity;
use agent_cluster::wan::site_connections::verify_against_pinned_ca;
use agent_core::backoff::Backoff;
use agent_core::ca::invitation::{Invitation, check_site_eligibility};
use agent_core::ca::pinned::PinnedCa;
use agent_core::digest::Digest;
use agent_core::sites::FleetMembership;
use agent_core::trailer;
use agent_fleet_records::hub::{self, Hub, HubRecords};
use agent_fleet_records::ticket::ADMISSION_TICKET_BYTES_MAX;
use agent_fleet_records::wire::{HubUpdateAck, UpdateFromHub};
use agent_runtime::env::Env;
use agent_tls::WanTls;
use agent_uplink::{Dialer, Uplink};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::connections::Connections;
use crate::context::Context;
use crate::datacenters::Session;
use crate::dial::HubConnectionAttempts;
use crate::records::Registry;

/// How long `join -wan` waits for the connection.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);

const CA_BYTES_MAX: usize = 4 << 10;

/// A site's side of its connections to its hubs.
pub(crate) struct HubDialer {
    context: Arc<Context>,
    registry: Arc<Registry>,
    connections: Arc<Connections>,
    /// The dialer of the WAN endpoint and the current TLS certificate; `None` until the WAN port is open.
    pub endpoint: watch::Sender<Option<(Dialer, Arc<WanTls>)>>,
    pub attempts: watch::Sender<HubConnectionAttempts>,
    /// The keepalive interval of the latest connection to each hub.
    pub keep_alive_intervals: watch::Sender<BTreeMap<String, Duration>>,
    /// Notified by `join -wan`, to end the current reconnect backoff early.
    pub redial: Notify,
    /// The hub that has said that a repair has replaced this cluster.
    pub retired_by: watch::Sender<Option<String>>,
    /// Whether the managing hub has removed or replaced this device.
    pub is_unregistered: watch::Sender<bool>,
    /// On the leader of a datacenter that is not a site: its session with the hub.
    pub session: watch::Sender<Option<Arc<Session>>>,
}

impl HubDialer {
    pub(crate) fn new(context: &Arc<Context>, registry: &Arc<Registry>, connections: &Arc<Connections>) -> Arc<Self> {
        Arc::new(HubDialer {
            context: Arc::clone(context),
            registry: Arc::clone(registry),
            connections: Arc::clone(connections),
            endpoint: watch::Sender::default(),
            attempts: watch::Sender::default(),
            keep_alive_intervals: watch::Sender::default(),
            redial: Notify::default(),
            retired_by: watch::Sender::default(),
            is_unregistered: watch::Sender::default(),
            session: watch::Sender::default(),
        })
    }

    /// Stores the `UpdateFromHub` that the hub `name` has appended to a ping as a JSON trailer. Returns the trailer to
    /// append to the response.
    pub(crate) async fn store_update_from_hub(&self, name: &str, ping_trailer: &[u8]) -> io::Result<Vec<u8>> {
        let Some(UpdateFromHub { ticket, server_addresses, ca }) =
            trailer::decode(ping_trailer).map_err(io::Error::other)?
        else {
            return Ok(Vec::new());
        };
        if let Some(ticket) = ticket {
            if ticket.len() > ADMISSION_TICKET_BYTES_MAX {
                return Err(io::Error::other("the hub's ticket is too large"));
            }
            if self.update_hub_record(name, |hub| hub.ticket = ticket).await? {
                tracing::info!(hub = name, "stored the hub's record of this site's labels");
            }
        }
        if let Some(ca) = ca {
            if ca.der().len() > CA_BYTES_MAX || !agent_tls::can_act_as_ca(&ca.der()) {
                return Err(io::Error::other("the hub's new CA certificate is invalid"));
            }
            if self.update_hub_record(name, |hub| hub.replace_ca(ca)).await? {
                tracing::info!(hub = name, "stored the hub's new CA");
            }
        }
        if !server_addresses.is_empty() {
            self.store_server_addresses(name, &server_addresses).await?;
        }
        Ok(trailer::encode(&HubUpdateAck {}))
    }

    async fn store_server_addresses(&self, name: &str, servers: &[SocketAddr]) -> io::Result<()> {
        let Some(dialed) = self.attempts.borrow().reached.get(name).map(|reached| reached.address) else {
            return Err(io::Error::other("this server is not connected to the hub"));
        };
        let addresses: Vec<_> = servers.iter().map(SocketAddr::to_string).collect();
        if self.update_hub_record(name, |hub| hub.learn_server_addresses(&addresses, dialed)).await? {
            tracing::info!(hub = name, servers = servers.len(), "stored the addresses of the hub's servers");
        }
        self.attempts.send_modify(|attempts| {
            if let Some(reached) = attempts.reached.get_mut(name) {
                reached.servers = servers.len();
            }
        });
        Ok(())
    }

    /// Applies `change` to the record of the hub `name`, unless this site has left that hub. Returns whether anything
    /// was written.
    async fn update_hub_record(&self, name: &str, change: impl FnOnce(&mut Hub)) -> io::Result<bool> {
        let change_unless_left = |hub: &mut Hub| {
            if hub.stage != FleetMembership::Left {
                change(hub);
            }
        };
        let Some(op) = self.context.store.read(|state| hub::update_hub_op(state, name, change_unless_left)) else {
            return Ok(false);
        };
        let leader =
            self.context.leader_scope().current().ok_or_else(|| io::Error::other(agent_raft::WriteError::NoLeader))?;
        leader.update(agent_core::state::Command::Documents(vec![op])).await.map_err(io::Error::other)?;
        Ok(true)
    }

    /// See [`authenticate_hub`].
    pub(crate) fn authenticate_hub(&self, name: &str, hub: &Hub, uplink: &Uplink) -> Result<PinnedCa, String> {
        authenticate_hub(&self.context.env, &self.context.identity, name, hub, uplink)
    }

    /// See [`hub_addresses`].
    pub(crate) fn hub_addresses(&self, name: &str, hub: &Hub) -> Vec<String> {
        hub_addresses(&self.context.configured, name, hub)
    }

    /// Whether the remote end of a WAN pool connection is a hub that this datacenter has joined.
    pub(crate) fn is_connection_to_joined_hub(&self, uplink: &Uplink) -> bool {
        let state = self.context.store.snapshot();
        state.hubs().any(|(name, hub)| {
            hub.stage == FleetMembership::Joined && self.authenticate_hub(name, &hub, uplink).is_ok()
        })
    }

    pub(crate) async fn store_configured_invitations(&self) {
        for invitation in self.context.configured_invitations() {
            let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
            while let Err(error) = self.store_invitation(&invitation, false).await {
                tracing::warn!(hub = invitation.datacenter, %error, "could not store the site invitation; retrying");
                sleep(backoff.next_delay()).await;
            }
        }
    }

    async fn store_invitation(&self, invitation: &Invitation, again: bool) -> Result<(), ServerError> {
        while let Some(op) = self.context.store.read(|state| hub::join_hub_op(state, invitation, again)) {
            self.context.server().write_documents(vec![op]).await?;
        }
        Ok(())
    }

    /// Stores an invitation and waits for the connection.
    pub(crate) async fn join_hub(&self, invitation: &Invitation) -> Result<(), String> {
        let name = &invitation.datacenter;
        check_site_eligibility(name, &self.context.identity.datacenter, &self.context.access.settings.primary)
            .map_err(|error| error.to_string())?;
        if self.registry.site(name).is_some() {
            return Err(format!("cannot join {name} as a site: {name} is already a site of this datacenter"));
        }
        self.store_invitation(invitation, true).await.map_err(|error| error.to_string())?;
        self.redial.notify_waiters();
        if !self.connections.wait_for_routes(name, JOIN_TIMEOUT).await.is_empty() {
            return Ok(());
        }
        let failure = self.attempts.borrow().failures.get(name).map(|failure| failure.last_error.clone());
        let cause = failure.unwrap_or_else(|| "the log of this datacenter's leader shows why".to_owned());
        Err(format!("not connected to hub {name} yet ({cause}); retrying in the background"))
    }
}

/// Authenticates the remote end as a server of the hub `name`. Returns the CA that verified the server: either a
/// pinned CA or the CA in the invitation.
pub(crate) fn authenticate_hub(
    env: &Env,
    own: &ServerIdentity,
    name: &str,
    hub: &Hub,
    uplink: &Uplink,
) -> Result<PinnedCa, String> {
    let invited_by = hub.invitation().map(|invitation| invitation.authority);
    let invited_by = uplink.chain.iter().find(|ca| Some(Digest::of(ca)) == invited_by).map(|ca| PinnedCa::new(ca));
    let mut cause = "the hub's certificate is not signed by the CA in the invitation".to_owned();
    for ca in invited_by.into_iter().chain(hub.cas.iter().cloned()) {
        match verify_against_pinned_ca(&ca.der(), &uplink.chain, name, own) {
            Ok(validity) if hub.accepts_certificate_validity(&validity, env.clock.wall_ms()) => {
                return Ok(ca);
            }
            Ok(_) => return Err("the hub's certificate has expired: check the hub's clock and certificate".into()),
            Err(error) => cause = error,
        }
    }
    Err(format!("could not verify the server's certificate for hub {name}: {cause}"))
}

/// Returns a hub's addresses: the stored ones, and those from `retry_join_wan`.
///
/// An entry in `retry_join_wan` is either an address or an invitation. An invitation's addresses are included only
/// if this hub issued it.
pub(crate) fn hub_addresses(configured: &[String], name: &str, hub: &Hub) -> Vec<String> {
    let configured = configured.iter().flat_map(|text| match Invitation::parse(text) {
        Ok(invitation) if invitation.datacenter == name => invitation.wan_addresses(),
        Ok(_) => Vec::new(),
        Err(_) => vec![text.clone()],
    });
    hub.addresses().cloned().chain(configured).collect::<BTreeSet<_>>().into_iter().collect()
}
