//! Applies the revocations and the withdrawn CAs of the replicated state to a server's connections. The rules are in
//! [`agent_core::ca::node_keys`].
//!
//! After a power cut, or while a new server replays the log, the replicated state can be older than the server's
//! certificate. Such an outdated state might still trust a stolen CA, so the server uses a provisional state until the
//! replicated state has caught up.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use agent_core::ca::identity::{Name, Principal};
use agent_core::ca::node_keys::{CertificateRejection, IssuerTrust, NodeKey, node_topics};
use agent_core::ca::rotation::current_ca_topic;
use agent_core::state::State;
use agent_core::store::Store;
use agent_raft::disk::Disk;
use agent_raft::recover::SurvivingServer;
use agent_runtime::env::{BoxFuture, Clock};
use agent_tls::mesh::unverified_leaf_names;
use agent_tls::sites::verify_ignoring_dates;
use agent_tls::{AgentTls, CaCoverage, IssuedCertificate, PeerPolicy, public_key_digest};
use arc_swap::ArcSwapOption;
use rustls::pki_types::CertificateDer;

use super::certificate_file::CertificateFile;

/// A server's view of the CAs and revocations.
pub struct CertificatePolicy {
    store: Arc<Store>,
    clock: Arc<dyn Clock>,
    datacenter: String,
    domain: String,
    provisional: ArcSwapOption<ProvisionalState>,
}

/// The state that a server uses until the replicated state contains the server's CA.
struct ProvisionalState {
    /// The state after replaying the whole Raft log, including entries that may be uncommitted. If no such state is
    /// usable, this is an empty state.
    state: State,
    /// The certificate of the CA that the replicated state lacks.
    awaited_ca: String,
}

impl fmt::Debug for CertificatePolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CertificatePolicy")
    }
}

impl CertificatePolicy {
    /// Creates the policy, and applies it to all connections of `tls`.
    pub fn attach(tls: &AgentTls, store: Arc<Store>, clock: Arc<dyn Clock>) -> Arc<CertificatePolicy> {
        let (settings, provisional) = (tls.settings(), ArcSwapOption::empty());
        let (datacenter, domain) = (settings.datacenter, settings.domain);
        let policy = Arc::new(CertificatePolicy { store, clock, datacenter, domain, provisional });
        tls.set_peer_policy(policy.clone());
        policy
    }

    /// Sets up the provisional state if it is needed. Call once Raft has loaded the stored state.
    pub async fn recover(&self, tls: &AgentTls, data_dir: Option<&Path>, disk: Arc<dyn Disk>, node_id: &str) {
        let stored = match data_dir {
            Some(data_dir) => CertificateFile::for_server(data_dir).load_or_warn().await,
            None => None,
        };
        let has_ca = self.store.read(State::agent_ca).is_some();
        if has_ca
            && stored
                .as_ref()
                .is_none_or(|stored| self.store.read(|state| state.is_current_or_past_ca(&stored.authority)))
        {
            return;
        }
        let logged = match tls.settings().verifies_without_tls_files() {
            true => read_raft_log(disk, node_id).await,
            false => None,
        };
        // Ignore a Raft log that lacks the CA from this server's invitation. The CA in the log may never have been
        // committed, so it must not override the CA of a later invitation.
        let logged =
            logged.filter(|state| tls.built_in_ca().is_none_or(|invited_by| state.is_current_or_past_ca(&invited_by)));
        // A server whose log was damaged has no CA in its state, so the server uses its stored certificate until it has
        // caught up.
        if let Some(stored) = stored.filter(|_| !has_ca && self.store.is_behind())
            && let Err(error) =
                tls.install_issued(IssuedCertificate { holders: CaCoverage::InitialServers, ..stored }).await
        {
            tracing::error!(%error, "could not use this server's stored certificate");
        }
        let provisional = match (logged.as_ref().and_then(State::agent_ca), tls.built_in_ca()) {
            (Some(ca), _) => logged.map(|state| ProvisionalState { state, awaited_ca: ca.certificate }),
            (None, Some(awaited_ca)) if !has_ca => Some(ProvisionalState { state: State::default(), awaited_ca }),
            (None, _) => None,
        };
        self.provisional.store(provisional.map(Arc::new));
    }

    /// Reads the provisional state, or else the replicated state.
    pub(super) fn read<T>(&self, query: impl FnOnce(&State) -> T) -> T {
        match self.provisional_state() {
            Some(provisional) => query(&provisional.state),
            None => self.store.read(query),
        }
    }

    /// Whether the provisional state is in use.
    pub fn is_provisional(&self) -> bool {
        self.provisional_state().is_some()
    }

    /// Drops the provisional state, because a leader has confirmed that the replicated state is current.
    pub(super) fn use_replicated_state(&self) {
        self.provisional.store(None);
    }

    fn provisional_state(&self) -> Option<Arc<ProvisionalState>> {
        let provisional = self.provisional.load_full()?;
        if self.store.read(|state| state.is_current_or_past_ca(&provisional.awaited_ca)) {
            self.use_replicated_state();
            return None;
        }
        Some(provisional)
    }

    /// Returns the node that a certificate names in this datacenter, and whether it is a server.
    fn node_of(&self, chain: &[CertificateDer<'_>]) -> Option<(String, bool)> {
        let names = unverified_leaf_names(chain);
        let principal = Principal::of(names.iter().map(|name| Name::from(&**name)), &self.domain, &self.datacenter);
        let (datacenter, node, is_server) = match principal {
            Principal::Client { datacenter, node } => (datacenter, node?, false),
            Principal::Server { datacenter, node } => (datacenter, node?, true),
            Principal::Anonymous => return None,
        };
        datacenter.eq_ignore_ascii_case(&self.datacenter).then_some((node, is_server))
    }
}

impl PeerPolicy for CertificatePolicy {
    fn check(&self, chain: &[CertificateDer<'_>], has_other_cas: bool) -> Result<(), CertificateRejection> {
        let trusted = self.read(|state| state.trusted_cas(self.clock.wall_ms()));
        if trusted.is_empty() {
            return Ok(());
        }
        let issuer = match trusted.iter().any(|ca| verify_ignoring_dates(&ca.der().into(), chain).is_ok()) {
            true => IssuerTrust::Trusted,
            // Accept the certificate, because its issuer must be a CA other than the built-in CA. TLS has accepted the
            // certificate, and a server with certificate files does not add withdrawn CAs to its TLS trust store.
            false if has_other_cas => return Ok(()),
            false => IssuerTrust::Withdrawn,
        };
        match (self.node_of(chain), chain.first().and_then(|leaf| public_key_digest(leaf))) {
            (Some((node, is_server)), Some(key)) => {
                self.read(|state| state.check_node_key(NodeKey { node: &node, is_server, key }, issuer))
            }
            _ if issuer == IssuerTrust::Trusted => Ok(()),
            _ => Err(CertificateRejection::WithdrawnCa),
        }
    }

    fn changed(&self, chain: &[CertificateDer<'_>]) -> BoxFuture<'static, ()> {
        let of_node = self.node_of(chain).into_iter().flat_map(|(node, _)| node_topics(&node));
        Box::pin(self.store.watch(&of_node.chain([current_ca_topic()]).collect::<Vec<_>>()))
    }
}

async fn read_raft_log(disk: Arc<dyn Disk>, node_id: &str) -> Option<State> {
    let examined = SurvivingServer::examine(disk, node_id).await;
    Some(examined.inspect_err(|error| tracing::debug!(%error, "found no built-in CA in the Raft log")).ok()?.state)
}
