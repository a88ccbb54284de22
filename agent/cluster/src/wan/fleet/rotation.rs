//! Propagates CA rotations across site connections, in both directions.
//!
//! A hub announces its new CA on each open connection. A site with a new CA reconnects instead, because the CA is the
//! site's identity: see [`agent_core::fleet::succession`].

use agent_core::backoff::with_jitter;
use agent_core::ca::rotation::current_ca_topic;
use agent_core::digest::Digest;
use agent_core::fleet::wire::{Hello, HubUpdate, HubUpdateReceipt};
use agent_core::fleet::{PinnedCa, succession};
use agent_core::state::State;
use agent_uplink::Uplink;
use tokio::time::sleep;

use super::Fleet;
use super::hub_updates::{ANNOUNCEMENT_DELAY_MAX, BACKOFF, send_update};
use crate::ServerError;
use crate::wan::links::Links;
use crate::wan::trust::verify_against_pinned_ca;

/// The maximum number of certificates in a site's chain that the hub compares with the registry.
const CHAIN_CERTIFICATES_MAX: usize = 32;

impl Fleet {
    /// Sends a site the hub's CA whenever that CA differs from `announced`. If the site's version accepts a CA only in
    /// a handshake, returns a reason for closing the connection, so that the site reconnects.
    pub(super) async fn announce_new_ca(&self, links: &Links, mut announced: Digest, uplink: &Uplink) -> String {
        let (mut changed, mut backoff) = (self.deps.store.watch(&[current_ca_topic()]), BACKOFF);
        let current = || {
            let ca = self.deps.store.read(State::agent_ca).filter(|_| !links.deps.tls.uses_certificate_files());
            ca.map(|ca| ca.der())
        };
        loop {
            while current().is_none_or(|ca| Digest::of(&ca) == announced) {
                (&mut changed).await;
            }
            Box::pin(sleep(with_jitter(ANNOUNCEMENT_DELAY_MAX, self.env.random.u64()))).await;
            let Some(ca) = current() else { continue };
            match Box::pin(send_update(uplink, HubUpdate { ca: Some(PinnedCa::new(&ca)), ..HubUpdate::default() }))
                .await
            {
                Ok(Some(HubUpdateReceipt {})) => {
                    announced = Digest::of(&ca);
                    backoff.reset();
                }
                Ok(None) => return "the hub has a new CA, and the site's version must reconnect to learn it".into(),
                Err(error) => {
                    tracing::debug!(%error, "could not announce the hub's CA to the site; retrying");
                    Box::pin(sleep(backoff.next_delay())).await;
                }
            }
        }
    }

    /// Runs at a site. Closes the connection once the site's built-in CA differs from `presented`, and returns the
    /// reason for closing it.
    pub(super) async fn close_after_own_rotation(&self, links: &Links, presented: Digest, uplink: &Uplink) -> String {
        let reason = "the site has a new CA, and connects again to present it";
        let mut endpoint = self.endpoint.subscribe();
        let is_new = |ca: &[u8]| Digest::of(ca) != presented && !links.deps.tls.uses_certificate_files();
        // This cannot fail, because `self` owns the sender.
        let _ = endpoint.wait_for(|open| open.as_ref().is_some_and(|(_, tls)| is_new(&tls.authority))).await;
        uplink.close(reason);
        reason.to_owned()
    }

    /// Returns the CA that a site presents as its own, if that CA has issued the site's certificate.
    pub(super) fn presented_ca(&self, uplink: &Uplink, hello: &Hello) -> Option<PinnedCa> {
        let ca = uplink.chain.iter().find(|certificate| Digest::of(certificate) == hello.ca)?;
        verify_against_pinned_ca(ca, &uplink.chain, &hello.site, &self.identity).ok().map(|_| PinnedCa::new(ca))
    }

    /// For an unregistered device that presents the CA `presented`, returns the earlier CA that the hub has on record
    /// for the device. Returns `None` unless that earlier CA has cross-signed `presented`.
    pub(super) fn known_predecessor_ca(
        &self,
        uplink: &Uplink,
        hello: &Hello,
        presented: &PinnedCa,
    ) -> Option<PinnedCa> {
        let chain: Vec<_> =
            uplink.chain.iter().take(CHAIN_CERTIFICATES_MAX).map(|certificate| PinnedCa::new(certificate)).collect();
        let former = self.deps.store.read(|state| succession::known_predecessor(state, hello, presented, &chain))?;
        verify_against_pinned_ca(&former.der(), &uplink.chain, &hello.site, &self.identity).ok().map(|_| former)
    }

    /// If a device presents a new CA, pins the new CA in place of `known`. `known` is the CA that authenticated the
    /// device. Returns the CA that identifies the device from now on.
    pub(super) async fn pin_rotated_site_ca(
        &self,
        uplink: &Uplink,
        hello: &Hello,
        known: PinnedCa,
    ) -> Result<PinnedCa, ServerError> {
        let has_rotated = !hello.external_ca && Digest::of(&known.der()) != hello.ca;
        let Some(next) = has_rotated.then(|| self.presented_ca(uplink, hello)).flatten() else { return Ok(known) };
        while let Some(op) = self.deps.store.read(|state| succession::follow(state, &hello.site, &known, &next)) {
            let is_registered = self.site(&hello.site).is_some_and(|site| site.admits(&known));
            let ops = if is_registered { self.append_history_ops(vec![op]) } else { vec![op] };
            if self.server().write_documents(ops).await? {
                tracing::info!(site = hello.site, fingerprint = next.fingerprint(), "stored the new CA of a site");
                return Ok(next);
            }
        }
        Ok(known)
    }
}
