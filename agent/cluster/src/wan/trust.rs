//! Verifies a remote server's certificate and extracts its identity.

use agent_core::ca::identity::{Principal, SubjectAltName};
use agent_core::digest::Digest;
use agent_tls::WanTls;
use agent_tls::mesh::unverified_leaf_names;
use agent_tls::sites::{VerifyError, verify_chain_with_ca, verify_ignoring_dates};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::CertificateDer;

use super::ServerIdentity;
use super::links::Links;

/// The verified identity of a server: its datacenter, and its node if the certificate names one.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct VerifiedServer {
    pub datacenter: String,
    pub node: Option<String>,
}

impl VerifiedServer {
    /// Whether the identity matches the name and datacenter that the server claims.
    pub fn matches_claim(&self, name: &str, datacenter: &str) -> bool {
        let is_node = |node: &String| name.eq_ignore_ascii_case(&format!("{node}.{datacenter}"));
        self.datacenter.eq_ignore_ascii_case(datacenter) && self.node.as_ref().is_none_or(is_node)
    }
}

fn server_from_names(names: &[String], ours: &ServerIdentity) -> Result<VerifiedServer, String> {
    let names = names.iter().map(|name| SubjectAltName::from(&**name));
    match Principal::of(names, &ours.domain, &ours.datacenter) {
        Principal::Server { datacenter, node } => Ok(VerifiedServer { datacenter, node }),
        other => Err(format!("the remote certificate was rejected because it identifies {other} instead of a server")),
    }
}

/// Identifies a server by its certificate. The issuer must be a CA that all datacenters share, or the CA of an admitted
/// datacenter. The CA of an admitted datacenter is trusted only for that datacenter.
pub(super) fn identify_server_by_certificate(
    chain: &[CertificateDer<'_>],
    tls: &WanTls,
    links: &Links,
) -> Result<VerifiedServer, String> {
    let ours = &links.identity;
    let shared = tls.verify_chain_and_get_names(chain, &*links.env.clock);
    let by_ours = shared
        .clone()
        .map_err(|error| error.to_string())
        .and_then(|names| links.deps.tls.check_peer(chain).map(|()| names).map_err(|error| error.to_string()))
        .and_then(|names| server_from_names(&names, ours));
    let Err(why) = by_ours else { return by_ours };
    let claimed = server_from_names(&unverified_leaf_names(chain), ours).ok();
    let stored =
        claimed.as_ref().and_then(|claimed| links.deps.store.read(|state| state.datacenter_ca(&claimed.datacenter)));
    let by_stored = stored.and_then(|ca| STANDARD.decode(ca.authority).ok()).map(|ca| verify_chain(&ca, chain, links));
    match (by_stored, shared) {
        (Some(Ok(names)), _) => server_from_names(&names, ours),
        (Some(Err(error)), _) | (None, Err(error)) if error.is_about_dates() => Err(format!(
            "the remote server's certificate has expired or is not valid yet ({error}): check the clocks of both servers"
        )),
        _ => Err(format!(
            "could not verify the remote server's certificate with any trusted CA ({why}): datacenters need a shared \
             CA in ca_file, or an invitation from `lictor invite -wan`"
        )),
    }
}

fn verify_chain(authority: &[u8], chain: &[CertificateDer<'_>], links: &Links) -> Result<Vec<String>, VerifyError> {
    verify_chain_with_ca(&authority.into(), chain, &*links.env.clock, links.deps.tls.last_known_time_ms())
}

/// Verifies that `chain` holds a certificate for `server_name` that was issued by the CA `authority`. That CA is
/// trusted only for the servers of a cluster peer.
pub(super) fn verify_peer_server(
    authority: &[u8],
    chain: &[CertificateDer<'_>],
    server_name: &str,
    links: &Links,
) -> Result<(), String> {
    let names = verify_chain(authority, chain, links).map_err(|error| error.to_string())?;
    let below = format!(".{server_name}");
    let wildcard = server_name.replacen("server.", "*.", 1);
    let is_it = |name: &String| {
        name.eq_ignore_ascii_case(server_name)
            || name.eq_ignore_ascii_case(&wildcard)
            || name.to_lowercase().ends_with(&below)
    };
    match server_name.starts_with("server.") && names.iter().any(is_it) {
        true => Ok(()),
        false => Err(format!("the remote server's certificate is for {}, not for {server_name}", names.join(", "))),
    }
}

/// Identifies a server by its certificate. The issuer must be the CA in `chain` whose digest equals `authority`, which
/// comes from an invitation.
pub(super) fn identify_server_by_ca_digest(
    chain: &[CertificateDer<'_>],
    authority: Digest,
    links: &Links,
) -> Result<VerifiedServer, String> {
    let sent = chain.iter().find(|certificate| Digest::of(certificate) == authority);
    let sent = sent.ok_or("the server's certificate is not signed by the CA in the invitation")?;
    server_from_names(&verify_chain(sent, chain, links).map_err(|error| error.to_string())?, &links.identity)
}

/// Verifies that `ca` has issued a server certificate for `datacenter`. Returns the certificate's validity period, but
/// does not check whether the certificate is currently valid.
pub fn verify_against_pinned_ca(
    ca: &[u8],
    chain: &[CertificateDer<'_>],
    datacenter: &str,
    ours: &ServerIdentity,
) -> Result<std::ops::Range<u64>, String> {
    let (names, validity) =
        verify_ignoring_dates(&CertificateDer::from(ca), chain).map_err(|error| error.to_string())?;
    match Principal::of(names.iter().map(|name| SubjectAltName::from(&**name)), &ours.domain, datacenter) {
        Principal::Server { datacenter: named, .. } if named.eq_ignore_ascii_case(datacenter) => Ok(validity),
        other => Err(format!("the certificate identifies {other}; expected a server of the remote datacenter")),
    }
}
