//! Admission tickets. A ticket is the hub's signed record of a site. The site stores the ticket on the hub's behalf.
//!
//! A site presents its ticket if the hub was restored from a backup that predates the site's admission. A ticket is a
//! signature, followed by a space and the site's labels in JSON. The labels are absent if they are too large, or if
//! version 0.7 issued the ticket. A site treats its ticket as opaque text.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;

use super::{Labels, PinnedCa};
use crate::state::State;

/// The maximum size of a ticket. The site's handshake must stay below the 4 KiB that a hub accepts.
pub const TICKET_BYTES_MAX: usize = 3 << 10;

/// The content of a valid ticket.
pub(super) struct Ticket {
    /// The site's labels when the ticket was issued, if the ticket has them.
    pub labels: Option<Labels>,
}

impl State {
    /// Issues a ticket, which proves that `site` was admitted with this CA and has these labels. Returns `None` unless
    /// this datacenter is a hub.
    pub fn site_ticket(&self, site: &str, ca: &PinnedCa, labels: &Labels) -> Option<String> {
        let key = self.ticket_key()?;
        let sign = |suffix: &str| STANDARD.encode(hmac::sign(&key, signed_text(site, ca, suffix).as_bytes())) + suffix;
        let ticket = sign(&format!(" {}", serde_json::to_string(labels).ok()?));
        Some(if ticket.len() <= TICKET_BYTES_MAX { ticket } else { sign("") })
    }

    /// Returns the content of a ticket if this hub issued it to `site` with this CA.
    pub(super) fn verify_site_ticket(&self, site: &str, ca: &PinnedCa, ticket: &str) -> Option<Ticket> {
        let (signature, suffix) = ticket.split_at(ticket.find(' ').unwrap_or(ticket.len()));
        let text = signed_text(site, ca, suffix);
        hmac::verify(&self.ticket_key()?, text.as_bytes(), &STANDARD.decode(signature).ok()?).ok()?;
        Some(Ticket { labels: serde_json::from_str(suffix).ok() })
    }
}

fn signed_text(site: &str, ca: &PinnedCa, suffix: &str) -> String {
    format!("{site} {}{suffix}", ca.0)
}
