//! Sends updates from the hub to a connected site. The hub announces its new servers. It also sends a new admission
//! ticket when the site's labels change. The ticket is the hub's signed record of the site. The rules are in
//! [`agent_fleet_records::hub`] and [`agent_fleet_records::ticket`].

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use agent_cluster::wan::exchange::{read_message_up_to, write_message};
use agent_cluster::wan::site_connections::Links;
use agent_core::backoff::{Backoff, with_jitter};
use agent_core::ca::pinned::PinnedCa;
use agent_core::labels::Labels;
use agent_core::trailer;
use agent_fleet_records::ticket::Tickets;
use agent_fleet_records::wire::{HubUpdateAck, SiteRequest, UpdateFromHub};
use agent_uplink::Uplink;
use agent_wan_rules::pool::Status;
use tokio::time::sleep;

use crate::Fleet;
use crate::quota::with_transfer_timeout;

const UPDATE_ACK_BYTES_MAX: usize = 256;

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
        if !self.context.settings.addresses.is_empty() {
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
    pub(super) async fn announce_new_servers(&self, mut announced: Vec<SocketAddr>, uplink: &Uplink) -> Infallible {
        let mut live = self.server_addresses.subscribe();
        let mut backoff = UPDATE_RESEND_BACKOFF;
        loop {
            // This cannot fail, because `self` owns the sender.
            let _ = live.wait_for(|live| live.iter().any(|address| !announced.contains(address))).await;
            Box::pin(sleep(with_jitter(ANNOUNCEMENT_JITTER_MAX, self.context.env.random.u64()))).await;
            let servers = live.borrow().clone();
            let update = UpdateFromHub { server_addresses: servers.clone(), ..UpdateFromHub::default() };
            match Box::pin(send_update(uplink, update)).await {
                Ok(HubUpdateAck {}) => {
                    announced = servers;
                    backoff.reset();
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
    pub(super) async fn renew_admission_tickets(
        &self,
        name: &str,
        ca: &PinnedCa,
        mut labels: Labels,
        uplink: &Uplink,
    ) -> Infallible {
        let mut backoff = UPDATE_RESEND_BACKOFF;
        loop {
            self.registry.wait_while_record_matches(name, |site| site.labels == labels).await;
            let Some(site) = self.registry.site(name) else { std::future::pending::<!>().await };
            let ticket = self
                .context
                .store
                .read(|state| state.issue_admission_ticket(name, ca, &site.labels))
                .unwrap_or_default();
            match Box::pin(send_update(uplink, UpdateFromHub { ticket: Some(ticket), ..UpdateFromHub::default() }))
                .await
            {
                Ok(HubUpdateAck {}) => {
                    labels.clone_from(&site.labels);
                    backoff.reset();
                }
                Err(error) => {
                    tracing::debug!(%error, "could not renew the site's ticket; retrying");
                    Box::pin(sleep(backoff.next_delay())).await;
                }
            }
        }
    }
}

pub(super) async fn send_update(uplink: &Uplink, update: UpdateFromHub) -> io::Result<HubUpdateAck> {
    let update = trailer::encode(&update);
    let exchange = async {
        let mut stream = uplink.open_stream().await.map_err(io::Error::other)?;
        write_message(&mut stream, &SiteRequest::Ping, &update).await?;
        read_message_up_to(&mut stream, UPDATE_ACK_BYTES_MAX).await
    };
    // Most responses are a postcard message followed by a JSON trailer. The update was sent as a ping, and the response
    // to a ping has no postcard part. So decode all of the site's response as JSON.
    trailer::decode_required(&with_transfer_timeout(update.len(), exchange).await?).map_err(io::Error::other)
}
