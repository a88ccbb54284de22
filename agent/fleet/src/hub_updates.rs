//! Sends updates from the hub to a connected site. The hub announces its new servers. It also sends a new admission
//! ticket when the site's labels change. The ticket is the hub's signed record of the site. The rules are in
//! [`agent_core::fleet::hub`] and [`agent_core::fleet::ticket`].

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use agent_cluster::wan::exchange::{read_message_up_to, write_message};
use agent_cluster::wan::site_connections::Links;
use agent_core::backoff::{Backoff, with_jitter};
use agent_core::fleet::hub::{self, FleetMembership, Hub};
use agent_core::fleet::ticket::ADMISSION_TICKET_BYTES_MAX;
use agent_core::fleet::wire::{HubUpdateAck, SiteRequest, UpdateFromHub};
use agent_core::fleet::{Labels, PinnedCa, trailer};
use agent_core::wan::pool::Status;
use agent_uplink::Uplink;
use tokio::time::sleep;

use crate::Fleet;
use crate::quota::with_transfer_timeout;

const UPDATE_ACK_BYTES_MAX: usize = 256;
const CA_BYTES_MAX: usize = 4 << 10;

/// The delay before resending an update that the site could not store.
pub(super) const UPDATE_RESEND_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(3600));

/// The maximum random delay before the hub announces a new server or CA to a site. The delay keeps the hub from
/// updating all sites at once, and combines servers that join together into one update.
pub(super) const ANNOUNCEMENT_JITTER_MAX: Duration = Duration::from_secs(4);

/// Returns the advertised addresses of this datacenter's live servers.
pub(super) fn live_server_addresses(links: &Links) -> Vec<SocketAddr> {
    let servers = links.members().into_iter();
    let servers =
        servers.filter(|(server, status)| *status == Status::Alive && *server.datacenter == links.identity.datacenter);
    servers.map(|(server, _)| server.address).collect()
}

impl Fleet {
    /// Keeps [`Fleet::server_addresses`] current. Site connections watch that list instead of the WAN pool, so
    /// unrelated pool changes do not wake them.
    pub(super) async fn track_server_addresses(&self, links: &Links) {
        // If `wan.addresses` is set, sites dial those addresses, and the servers' own addresses are not needed.
        if !self.settings.addresses.is_empty() {
            return;
        }
        let mut changed = links.changed.subscribe();
        loop {
            let live = live_server_addresses(links);
            if *self.server_addresses.borrow() != live {
                self.server_addresses.send_replace(live);
            }
            // This cannot fail, because `links` owns the sender.
            let _ = changed.changed().await;
        }
    }

    /// Sends a site the hub's server addresses whenever the hub has a new live server. `announced` lists the addresses
    /// that the site already knows. Nothing is sent when a known server fails or recovers.
    ///
    /// Normally never returns. A site of an older version, however, learns addresses only in a handshake, so it has to
    /// reconnect. The method then returns a message, and the caller closes the connection with that message as the
    /// reason.
    pub(super) async fn announce_new_servers(&self, mut announced: Vec<SocketAddr>, uplink: &Uplink) -> String {
        let (mut live, mut backoff) = (self.server_addresses.subscribe(), UPDATE_RESEND_BACKOFF);
        loop {
            // This cannot fail, because `self` owns the sender.
            let _ = live.wait_for(|live| live.iter().any(|address| !announced.contains(address))).await;
            Box::pin(sleep(with_jitter(ANNOUNCEMENT_JITTER_MAX, self.env.random.u64()))).await;
            let servers = live.borrow().clone();
            let update = UpdateFromHub { server_addresses: servers.clone(), ..UpdateFromHub::default() };
            match Box::pin(send_update(uplink, update)).await {
                Ok(Some(HubUpdateAck {})) => {
                    announced = servers;
                    backoff.reset();
                }
                Ok(None) => {
                    return "the hub has a new server, and the site's version must reconnect to learn it".into();
                }
                Err(error) => {
                    tracing::debug!(%error, "could not announce the hub's servers to the site; retrying");
                    Box::pin(sleep(backoff.next_delay())).await;
                }
            }
        }
    }

    /// Sends a site a new admission ticket whenever the site's labels change. `labels` are the labels in the initial
    /// ticket.
    ///
    /// Normally never returns. A site of an older version, however, accepts a ticket only in a handshake, so it has to
    /// reconnect. The method then returns a message, and the caller closes the connection with that message as the
    /// reason.
    pub(super) async fn renew_admission_tickets(
        &self,
        name: &str,
        ca: &PinnedCa,
        mut labels: Labels,
        uplink: &Uplink,
    ) -> String {
        let mut backoff = UPDATE_RESEND_BACKOFF;
        loop {
            self.wait_while_record_matches(name, |site| site.labels == labels).await;
            let Some(site) = self.site(name) else { return std::future::pending().await };
            let ticket =
                self.deps.store.read(|state| state.issue_admission_ticket(name, ca, &site.labels)).unwrap_or_default();
            match Box::pin(send_update(uplink, UpdateFromHub { ticket: Some(ticket), ..UpdateFromHub::default() }))
                .await
            {
                Ok(Some(HubUpdateAck {})) => {
                    labels.clone_from(&site.labels);
                    backoff.reset();
                }
                Ok(None) => return "the site's labels changed, and its version must reconnect to record them".into(),
                Err(error) => {
                    tracing::debug!(%error, "could not renew the site's ticket; retrying");
                    Box::pin(sleep(backoff.next_delay())).await;
                }
            }
        }
    }

    /// Stores the `UpdateFromHub` that the hub `name` has appended to a ping as a JSON trailer. Returns the trailer to
    /// append to the response.
    pub(super) async fn store_update_from_hub(&self, name: &str, ping_trailer: &[u8]) -> io::Result<Vec<u8>> {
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
        let Some(op) = self.deps.store.read(|state| hub::update_hub_op(state, name, change_unless_left)) else {
            return Ok(false);
        };
        let leader = self.leader_scope().current().ok_or_else(|| io::Error::other(agent_raft::WriteError::NoLeader))?;
        leader.update(agent_core::state::Command::Documents(vec![op])).await.map_err(io::Error::other)?;
        Ok(true)
    }
}

pub(super) async fn send_update(uplink: &Uplink, update: UpdateFromHub) -> io::Result<Option<HubUpdateAck>> {
    let update = trailer::encode(&update);
    let exchange = async {
        let mut stream = uplink.open_stream().await.map_err(io::Error::other)?;
        write_message(&mut stream, &SiteRequest::Ping, &update).await?;
        read_message_up_to(&mut stream, UPDATE_ACK_BYTES_MAX).await
    };
    // Most responses are a postcard message followed by a JSON trailer. The update was sent as a ping, and the response
    // to a ping has no postcard part. So decode all of the site's response as JSON.
    trailer::decode(&with_transfer_timeout(update.len(), exchange).await?).map_err(io::Error::other)
}
