//! Renews the ticket of a connected site when its labels change. The rules are in [`agent_core::fleet::ticket`].

use std::io;
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::fleet::hub::{self, Hub, Stage};
use agent_core::fleet::ticket::{TICKET_BYTES_MAX, TicketReceipt, TicketRenewal};
use agent_core::fleet::wire::SiteRequest;
use agent_core::fleet::{Labels, PinnedCa, trailer};
use agent_uplink::Uplink;
use tokio::time::sleep;

use super::Fleet;
use super::quota::with_transfer_timeout;
use crate::wan::exchange::{read_up_to, write};

const RECEIPT_BYTES_MAX: usize = 256;

/// The delay before a ticket that the site could not store is sent again.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(3600));

impl Fleet {
    /// Sends a site a new ticket whenever its labels differ from those in its ticket, which are `labels` at first.
    /// Resolves with a reason to close the connection if the site accepts tickets only in a handshake.
    pub(super) async fn renew_tickets(&self, name: &str, ca: &PinnedCa, mut labels: Labels, uplink: &Uplink) -> String {
        let mut backoff = BACKOFF;
        loop {
            self.wait_while_record_matches(name, |site| site.labels == labels).await;
            let Some(site) = self.site(name) else { return std::future::pending().await };
            let ticket = self.deps.store.read(|state| state.site_ticket(name, ca, &site.labels)).unwrap_or_default();
            match Box::pin(send_ticket(uplink, ticket)).await {
                Ok(Some(TicketReceipt {})) => {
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

    /// Stores the ticket in the trailer of a ping from the hub `name`. Returns the trailer of the response.
    pub(super) async fn store_renewed_ticket(&self, name: &str, ping_trailer: &[u8]) -> io::Result<Vec<u8>> {
        let Some(TicketRenewal { ticket }) = trailer::decode(ping_trailer).map_err(io::Error::other)? else {
            return Ok(Vec::new());
        };
        if ticket.len() > TICKET_BYTES_MAX {
            return Err(io::Error::other("the hub's ticket is too large"));
        }
        let renew = |hub: &mut Hub| {
            if hub.stage != Stage::Left {
                hub.ticket = ticket;
            }
        };
        if let Some(op) = self.deps.store.read(|state| hub::update(state, name, renew)) {
            self.server().update_documents(vec![op]).await.map_err(io::Error::other)?;
            tracing::info!(hub = name, "stored the hub's record of this site's labels");
        }
        Ok(trailer::encode(&TicketReceipt {}))
    }
}

async fn send_ticket(uplink: &Uplink, ticket: String) -> io::Result<Option<TicketReceipt>> {
    let renewal = trailer::encode(&TicketRenewal { ticket });
    let exchange = async {
        let mut stream = uplink.open().await.map_err(io::Error::other)?;
        write(&mut stream, &SiteRequest::Ping, &renewal).await?;
        read_up_to(&mut stream, RECEIPT_BYTES_MAX).await
    };
    // The response to a ping is encoded as zero bytes, so the whole message is the trailer.
    trailer::decode(&with_transfer_timeout(renewal.len(), exchange).await?).map_err(io::Error::other)
}
