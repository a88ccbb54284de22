//! Propagates CA rotations across site connections, in both directions.
//!
//! A hub announces its new CA on each open connection. A site with a new CA reconnects instead, because the CA is the
//! site's identity: see [`agent_fleet_rules::ca_rotation`].

use std::convert::Infallible;

use agent_cluster::ServerError;
use agent_cluster::wan::site_connections::{Links, verify_against_pinned_ca};
use agent_core::backoff::with_jitter;
use agent_core::ca::pinned::PinnedCa;
use agent_core::ca::rotation::{CaDependents, FormerCa, current_ca_topic};
use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::tables::UnixMs;
use agent_fleet_records::former_ca::FormerCaDependents;
use agent_fleet_records::wire::{Hello, HubUpdateAck, UpdateFromHub};
use agent_fleet_rules::ca_rotation;
use agent_uplink::Uplink;
use tokio::time::sleep;

use crate::Fleet;
use crate::hub_updates::{ANNOUNCEMENT_JITTER_MAX, UPDATE_RESEND_BACKOFF, send_update};

/// The maximum number of certificates in a site's chain that the hub compares with the registry.
const CHAIN_CERTIFICATES_MAX: usize = 32;

impl Fleet {
    /// Sends a site the hub's CA whenever the CA changes. `announced` is the digest of the CA that the site already
    /// knows.
    pub(super) async fn announce_ca_changes(
        &self,
        links: &Links,
        mut announced: Digest,
        uplink: &Uplink,
    ) -> Infallible {
        let mut changed = self.context.store.watch(&[current_ca_topic()]);
        let mut backoff = UPDATE_RESEND_BACKOFF;
        let current = || {
            let ca = self.context.store.read(State::agent_ca).filter(|_| !links.deps.tls.uses_certificate_files());
            ca.map(|ca| ca.der())
        };
        loop {
            while current().is_none_or(|ca| Digest::of(&ca) == announced) {
                (&mut changed).await;
            }
            Box::pin(sleep(with_jitter(ANNOUNCEMENT_JITTER_MAX, self.context.env.random.u64()))).await;
            let Some(ca) = current() else { continue };
            match Box::pin(send_update(
                uplink,
                UpdateFromHub { ca: Some(PinnedCa::new(&ca)), ..UpdateFromHub::default() },
            ))
            .await
            {
                Ok(HubUpdateAck {}) => {
                    announced = Digest::of(&ca);
                    backoff.reset();
                }
                Err(error) => {
                    tracing::debug!(%error, "could not announce the hub's CA to the site; retrying");
                    Box::pin(sleep(backoff.next_delay())).await;
                }
            }
        }
    }

    /// At a site: closes the connection to the hub once the site has rotated its CA, and returns the close reason.
    /// `presented` is the digest of the CA that the site presented in the handshake. A site that uses certificate files
    /// never closes the connection for this reason.
    pub(super) async fn disconnect_after_site_ca_rotation(
        &self,
        links: &Links,
        presented: Digest,
        uplink: &Uplink,
    ) -> String {
        let reason = "the site has a new CA, and connects again to present it";
        let mut endpoint = self.dialer.endpoint.subscribe();
        let is_new = |ca: &[u8]| Digest::of(ca) != presented && !links.deps.tls.uses_certificate_files();
        // This cannot fail, because `self` owns the sender.
        let _ = endpoint.wait_for(|open| open.as_ref().is_some_and(|(_, tls)| is_new(&tls.authority))).await;
        uplink.close(reason);
        reason.to_owned()
    }

    /// Returns the CA that a site presents as its own, if that CA has issued the site's certificate.
    pub(super) fn ca_presented_by_site(&self, uplink: &Uplink, hello: &Hello) -> Option<PinnedCa> {
        let ca = uplink.chain.iter().find(|certificate| Digest::of(certificate) == hello.ca)?;
        verify_against_pinned_ca(ca, &uplink.chain, &hello.site, &self.context.identity).ok().map(|_| PinnedCa::new(ca))
    }

    /// For a device that has rotated its CA, returns the former CA that the hub has on record.
    ///
    /// `presented` is the device's new CA. Returns `None` if the hub already has the new CA on record, or if no
    /// recorded CA has cross-signed it.
    pub(super) fn find_former_ca_of_device(
        &self,
        uplink: &Uplink,
        hello: &Hello,
        presented: &PinnedCa,
    ) -> Option<PinnedCa> {
        let chain: Vec<_> =
            uplink.chain.iter().take(CHAIN_CERTIFICATES_MAX).map(|certificate| PinnedCa::new(certificate)).collect();
        let former =
            self.context.store.read(|state| ca_rotation::find_known_former_ca(state, hello, presented, &chain))?;
        verify_against_pinned_ca(&former.der(), &uplink.chain, &hello.site, &self.context.identity).ok().map(|_| former)
    }

    /// Stores a site's new CA at the hub, if the site has rotated its CA.
    ///
    /// The hub recognizes a site's device by its CA. `known` is the CA by which the hub has just authenticated the
    /// device. If the device presents a different CA as its current one, that CA replaces `known` in the site registry.
    ///
    /// Returns the CA that identifies the device from now on.
    pub(super) async fn pin_rotated_site_ca(
        &self,
        uplink: &Uplink,
        hello: &Hello,
        known: PinnedCa,
    ) -> Result<PinnedCa, ServerError> {
        let has_rotated = !hello.external_ca && Digest::of(&known.der()) != hello.ca;
        let Some(next) = has_rotated.then(|| self.ca_presented_by_site(uplink, hello)).flatten() else {
            return Ok(known);
        };
        while let Some(op) =
            self.context.store.read(|state| ca_rotation::accept_ca_rotation(state, &hello.site, &known, &next))
        {
            let is_registered = self.registry.site(&hello.site).is_some_and(|site| site.admits_device(&known));
            let ops = if is_registered { self.context.with_history_events(vec![op]) } else { vec![op] };
            if self.context.server().write_documents(ops).await? {
                tracing::info!(site = hello.site, fingerprint = next.fingerprint(), "stored the new CA of a site");
                return Ok(next);
            }
        }
        Ok(known)
    }
}

impl crate::Fleet {
    /// Returns the nodes, sites and invitations that still depend on a former CA.
    pub fn dependents_of_former_ca(&self, state: &State, former: &FormerCa, now_ms: UnixMs) -> CaDependents {
        state.dependents_of_former_ca(former, now_ms, &|site| self.connections.is_connected(site))
    }
}
