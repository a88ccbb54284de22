//! Applies CA rotations and revocations to the open connections of the WAN pool.

use agent_core::ca::enrollment::replace_datacenter_ca_op;
use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use agent_tls::sites::verify_ignoring_dates;
use agent_uplink::Uplink;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::CertificateDer;

use super::admission::{CA_WRITE_RETRY_DELAY, local_server};
use super::links::Links;
use super::trust::verify_against_pinned_ca;

/// Waits until the remote server's certificate is no longer accepted. `datacenter` is that server's datacenter. Returns
/// the reason for closing the connection.
pub(super) async fn wait_until_certificate_rejected(links: &Links, uplink: &Uplink, datacenter: &str) -> String {
    let tls = &links.deps.tls;
    let has_own_ca =
        stored_ca_for_connection(links, uplink, datacenter).is_some() || tls.check_peer(&uplink.chain).is_err();
    if datacenter == links.identity.datacenter || !has_own_ca {
        return tls.wait_until_peer_is_rejected(&uplink.chain).await.to_string();
    }
    let mut changed = links.deps.store.watch(&[Topic::documents(Collection::Authority)]);
    // Wait until the remote datacenter's CA is stored. If we joined with an invitation from that datacenter, we store
    // its CA only after the handshake.
    while stored_ca_for_connection(links, uplink, datacenter).is_none() {
        (&mut changed).await;
    }
    pin_successor_ca(links, uplink, datacenter).await;
    let stored = || links.deps.store.read(|state| state.datacenter_ca(datacenter)).map(|record| record.index);
    loop {
        let index = stored();
        if index.is_some() && stored_ca_for_connection(links, uplink, datacenter).is_none() {
            return format!("datacenter {datacenter} has replaced the CA that authenticated this connection");
        }
        while stored() == index {
            (&mut changed).await;
        }
    }
}

/// Returns the stored CA of `datacenter` if the connection's chain leads to that CA.
fn stored_ca_for_connection(links: &Links, uplink: &Uplink, datacenter: &str) -> Option<CertificateDer<'static>> {
    let stored = links.deps.store.read(|state| state.datacenter_ca(datacenter))?;
    let ca = CertificateDer::from(STANDARD.decode(stored.content.known.authority).ok()?);
    verify_ignoring_dates(&ca, &uplink.chain).is_ok().then_some(ca)
}

/// Replaces the stored CA of `datacenter` with its new CA, if the stored CA has cross-signed the new one.
///
/// The connection's certificate chain must have the order that servers with the built-in CA use: the leaf certificate,
/// the current CA, and then the former CAs. Any other order leaves the stored CA unchanged.
async fn pin_successor_ca(links: &Links, uplink: &Uplink, datacenter: &str) {
    let [_, current, former @ ..] = &uplink.chain[..] else { return };
    let is_self_signed_issuer = agent_tls::is_self_issued(current)
        && verify_against_pinned_ca(current, &uplink.chain, datacenter, &links.identity).is_ok();
    while is_self_signed_issuer
        && let Some(stored) =
            stored_ca_for_connection(links, uplink, datacenter).filter(|stored| former.contains(stored))
        && let Some(op) = links.deps.store.read(|state| replace_datacenter_ca_op(state, datacenter, &stored, current))
    {
        match local_server(links).update_documents(vec![op]).await {
            Ok(()) => return tracing::info!(datacenter, "stored the new CA of a federated datacenter"),
            Err(error) => tracing::debug!(%error, "could not store the new CA of a federated datacenter; retrying"),
        }
        tokio::time::sleep(CA_WRITE_RETRY_DELAY).await;
    }
}
