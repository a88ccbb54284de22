//! Applies CA rotations and revocations to the open connections of the WAN pool and of peers.

use agent_core::ca::enrollment::replace_datacenter_ca_ops;
use agent_core::datacenters as records;
use agent_core::state::State;
use agent_mesh_rules::peering::{PeeringRecords, put_peering_op};
use agent_tls::sites::verify_ignoring_dates;
use agent_uplink::Uplink;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::CertificateDer;

use super::links::Links;
use super::records::write_with_retries;
use super::trust::verify_peer_server;

/// Waits until the remote server's certificate is no longer accepted. `datacenter` is that server's datacenter. Returns
/// the reason for closing the connection.
pub(super) async fn wait_until_certificate_rejected(
    links: &Links,
    uplink: &Uplink,
    datacenter: &str,
    has_shared_ca: bool,
) -> String {
    let tls = &links.deps.tls;
    let has_own_ca = !has_shared_ca
        || stored_ca_for_connection(links, uplink, datacenter).is_some()
        || tls.check_peer(&uplink.chain).is_err();
    if datacenter == links.identity.datacenter || !has_own_ca {
        return tls.wait_until_peer_is_rejected(&uplink.chain).await.to_string();
    }
    let mut changed = links.deps.store.watch(&records::topics());
    // Wait until the remote datacenter's CA is stored. If we joined with an invitation from that datacenter, we store
    // its CA only after the handshake.
    while stored_ca_for_connection(links, uplink, datacenter).is_none() {
        (&mut changed).await;
    }
    pin_successor_ca(links, uplink, datacenter).await;
    let stored = || links.deps.store.read(|state| state.datacenter_ca(datacenter));
    loop {
        let ca = stored();
        if stored_ca_for_connection(links, uplink, datacenter).is_none() {
            return match links.pool_exclusion_reason(datacenter) {
                Some(exclusion) => format!("datacenter {datacenter} {exclusion}"),
                None => format!(
                    "the CA that authenticated this connection is no longer trusted for datacenter {datacenter}"
                ),
            };
        }
        while stored() == ca {
            (&mut changed).await;
        }
    }
}

/// Returns the stored CA of `datacenter` if the connection's chain leads to that CA.
fn stored_ca_for_connection(links: &Links, uplink: &Uplink, datacenter: &str) -> Option<CertificateDer<'static>> {
    let stored = links.deps.store.read(|state| state.datacenter_ca(datacenter))?;
    let ca = CertificateDer::from(STANDARD.decode(stored.authority).ok()?);
    verify_ignoring_dates(&ca, &uplink.chain).is_ok().then_some(ca)
}

/// Returns the CA that has replaced `pinned`, if `pinned` has cross-signed it and it has issued the leaf of `chain`.
///
/// The chain must have the order that servers with the built-in CA use: the leaf certificate, the current CA, and then
/// the former CAs.
fn successor_ca<'a>(pinned: &[u8], chain: &'a [CertificateDer<'static>]) -> Option<&'a CertificateDer<'static>> {
    let [_, current, former @ ..] = chain else { return None };
    let pinned = former.iter().find(|ca| ***ca == *pinned && *ca != current)?;
    let is_valid = agent_tls::is_self_issued(current)
        && [current, pinned].iter().all(|ca| verify_ignoring_dates(ca, chain).is_ok());
    is_valid.then_some(current)
}

/// Replaces the stored CA of `datacenter` with its successor.
async fn pin_successor_ca(links: &Links, uplink: &Uplink, datacenter: &str) {
    if let Some(stored) = stored_ca_for_connection(links, uplink, datacenter)
        && let Some(next) = successor_ca(&stored, &uplink.chain)
        && write_with_retries(links, |state| replace_datacenter_ca_ops(state, datacenter, &stored, next)).await
    {
        tracing::info!(datacenter, "stored the new CA of a federated datacenter");
    }
}

/// Replaces the stored CA of the peering with the local ID `id` with its successor. The write restarts the tasks that
/// dial the peer, so it may cancel its own caller.
pub(super) async fn pin_successor_ca_of_peer(links: &Links, uplink: &Uplink, id: &str) {
    let plan = |state: &State| {
        let mut peer = state.peers().into_iter().find(|peer| peer.content.known.id == id)?;
        let known = &mut peer.content.known;
        let next = successor_ca(&STANDARD.decode(&known.authority).ok()?, &uplink.chain)?;
        verify_peer_server(next, &uplink.chain, &known.server_name, links).ok()?;
        known.authority = STANDARD.encode(next);
        Some(put_peering_op(&peer.name, &peer.content, peer.modify_index))
    };
    write_with_retries(links, |state| plan(state).into_iter().collect()).await;
}
