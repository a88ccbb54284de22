//! Admission tickets. A ticket is the hub's signed record that it has admitted a site. The site stores the ticket, so
//! the record survives if the hub loses it.
//!
//! A site presents its ticket if the hub was restored from a backup that predates the site's admission. A ticket is a
//! signature, followed by a space and the site's labels in JSON. The labels are absent if they are too large, or if
//! version 0.7 issued the ticket. A site treats its ticket as opaque text.

use agent_core::ca::pinned::PinnedCa;
use agent_core::labels::Labels;
use agent_core::state::State;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;

use crate::invitation::SiteInvitationRecords;

/// The maximum size of an admission ticket. The site sends the ticket in its handshake, which must stay below the 4 KiB
/// that a hub accepts.
pub const ADMISSION_TICKET_BYTES_MAX: usize = 3 << 10;

/// The content of a verified admission ticket, which is the hub's signed record that it has admitted a site.
pub struct AdmissionTicket {
    /// The site's labels when the ticket was issued. `None` if they were too large, or if version 0.7 issued the
    /// ticket.
    pub labels: Option<Labels>,
}

/// Reads the admission tickets from the [`State`].
pub trait Tickets {
    /// Issues an admission ticket: a signed statement that the hub has admitted `site`, that `ca` identifies the site,
    /// and that the site has `labels`. Returns `None` unless this datacenter is a hub.
    fn issue_admission_ticket(&self, site: &str, ca: &PinnedCa, labels: &Labels) -> Option<String>;

    /// Verifies that this hub issued the admission `ticket` for `site` and `ca`, and returns the ticket's content.
    fn verify_admission_ticket(&self, site: &str, ca: &PinnedCa, ticket: &str) -> Option<AdmissionTicket>;
}

impl Tickets for State {
    fn issue_admission_ticket(&self, site: &str, ca: &PinnedCa, labels: &Labels) -> Option<String> {
        let key = self.admission_signing_key()?;
        let sign = |suffix: &str| STANDARD.encode(hmac::sign(&key, text_to_sign(site, ca, suffix).as_bytes())) + suffix;
        let ticket = sign(&format!(" {}", serde_json::to_string(labels).ok()?));
        Some(if ticket.len() <= ADMISSION_TICKET_BYTES_MAX { ticket } else { sign("") })
    }

    fn verify_admission_ticket(&self, site: &str, ca: &PinnedCa, ticket: &str) -> Option<AdmissionTicket> {
        let (signature, suffix) = ticket.split_at(ticket.find(' ').unwrap_or(ticket.len()));
        let text = text_to_sign(site, ca, suffix);
        hmac::verify(&self.admission_signing_key()?, text.as_bytes(), &STANDARD.decode(signature).ok()?).ok()?;
        Some(AdmissionTicket { labels: serde_json::from_str(suffix).ok() })
    }
}

fn text_to_sign(site: &str, ca: &PinnedCa, suffix: &str) -> String {
    format!("{site} {}{suffix}", ca.as_base64())
}
