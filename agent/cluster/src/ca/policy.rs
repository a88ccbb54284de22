//! Applies the revocations and the withdrawn CAs of the replicated state to a server's connections. The rules are in
//! [`agent_core::ca::node_keys`].
//!
//! A server's replicated state can be older than its certificate: after a power cut, or while a new server replays the
//! log. An old state may predate the withdrawal of a stolen CA, and would still trust that CA. The server therefore
//! checks certificates against a `ProvisionalCaState` until the replicated state has caught up.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use agent_core::ca::identity::{Principal, SubjectAltName};
use agent_core::ca::node_keys::{CaTrustStatus, CertificateRejection, NodeKey, node_topics};
use agent_core::ca::rotation::current_ca_topic;
use agent_core::state::State;
use agent_core::store::Store;
use agent_raft::disk::Disk;
use agent_raft::recover::SurvivingServer;
use agent_runtime::env::{BoxFuture, Clock};
use agent_tls::mesh::unverified_leaf_names;
use agent_tls::sites::verify_ignoring_dates;
use agent_tls::{AgentTls, CaRolloutStatus, IssuedCertificate, PeerPolicy, public_key_digest};
use arc_swap::ArcSwapOption;
use rustls::pki_types::CertificateDer;

use super::certificate_file::CertificateFile;

/// A server's view of the CAs and revocations.
pub struct CertificatePolicy {
    store: Arc<Store>,
    clock: Arc<dyn Clock>,
    datacenter: String,
    domain: String,
    provisional: ArcSwapOption<ProvisionalCaState>,
}

/// A temporary source of CAs and revocations for certificate checks. A server uses it after startup, while its
/// replicated state may be outdated. The server discards it once the replicated state contains the CA in the
/// `awaited_ca` field.
struct ProvisionalCaState {
    /// The state that results from replaying the whole Raft log, including entries that may be uncommitted. If the log
    /// cannot be used, this is an empty state.
    state: State,
    /// The certificate of the CA that this server waits for. The replicated state has caught up once it contains this
    /// CA.
    awaited_ca: String,
}

impl fmt::Debug for CertificatePolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CertificatePolicy")
    }
}

impl CertificatePolicy {
    /// Creates the policy, and applies it to all connections of `tls`.
    pub fn install_on(tls: &AgentTls, store: Arc<Store>, clock: Arc<dyn Clock>) -> Arc<CertificatePolicy> {
        let settings = tls.settings();
        let provisional = ArcSwapOption::empty();
        let datacenter = settings.datacenter;
        let domain = settings.domain;
        let policy = Arc::new(CertificatePolicy { store, clock, datacenter, domain, provisional });
        tls.set_peer_policy(policy.clone());
        policy
    }

    /// Decides which state to check certificates against after startup. Call once Raft has loaded the stored state.
    ///
    /// The replicated state may be so old that it does not contain this server's CA yet. In that case, this method sets
    /// up a `ProvisionalCaState`. Certificate checks use it until the replicated state has caught up.
    pub async fn init_provisional_ca_state(
        &self,
        tls: &AgentTls,
        data_dir: Option<&Path>,
        disk: Arc<dyn Disk>,
        node_id: &str,
    ) {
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
        let logged = match tls.settings().has_verify_setting_without_files() {
            true => state_from_raft_log(disk, node_id).await,
            false => None,
        };
        // A server that was invited knows the cluster's CA from its invitation. Its Raft log may be older than the
        // invitation, and contain a different CA that was never committed. So use the log only if it contains the
        // invitation's CA.
        let logged =
            logged.filter(|state| tls.built_in_ca().is_none_or(|invited_by| state.is_current_or_past_ca(&invited_by)));
        // A server whose log was damaged has no CA in its state, so the server uses its stored certificate until it has
        // caught up.
        if let Some(stored) = stored.filter(|_| !has_ca && self.store.is_behind_leader())
            && let Err(error) = tls
                .install_issued_certificate(IssuedCertificate { holders: CaRolloutStatus::InitialServers, ..stored })
                .await
        {
            tracing::error!(%error, "could not use this server's stored certificate");
        }
        let provisional = match (logged.as_ref().and_then(State::agent_ca), tls.built_in_ca()) {
            (Some(ca), _) => logged.map(|state| ProvisionalCaState { state, awaited_ca: ca.certificate }),
            (None, Some(awaited_ca)) if !has_ca => Some(ProvisionalCaState { state: State::default(), awaited_ca }),
            (None, _) => None,
        };
        self.provisional.store(provisional.map(Arc::new));
    }

    /// Runs `query` on the state that certificate checks use: the `ProvisionalCaState` until the replicated state has
    /// caught up, and then the replicated state.
    pub(super) fn read_state<T>(&self, query: impl FnOnce(&State) -> T) -> T {
        match self.provisional_ca_state() {
            Some(provisional) => query(&provisional.state),
            None => self.store.read(query),
        }
    }

    /// Whether certificate checks still use the `ProvisionalCaState`, because the replicated state has not caught up.
    pub fn uses_provisional_ca_state(&self) -> bool {
        self.provisional_ca_state().is_some()
    }

    /// Switches certificate checks to the replicated state, and discards the `ProvisionalCaState`. Call this method
    /// after a leader has confirmed that the replicated state is current.
    pub(super) fn switch_to_replicated_state(&self) {
        self.provisional.store(None);
    }

    fn provisional_ca_state(&self) -> Option<Arc<ProvisionalCaState>> {
        let provisional = self.provisional.load_full()?;
        if self.store.read(|state| state.is_current_or_past_ca(&provisional.awaited_ca)) {
            self.switch_to_replicated_state();
            return None;
        }
        Some(provisional)
    }

    /// Returns the node that a certificate names in this datacenter, and whether it is a server.
    fn identify_node(&self, chain: &[CertificateDer<'_>]) -> Option<(String, bool)> {
        let names = unverified_leaf_names(chain);
        let principal =
            Principal::of(names.iter().map(|name| SubjectAltName::from(&**name)), &self.domain, &self.datacenter);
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
        let trusted = self.read_state(|state| state.trusted_cas(self.clock.wall_ms()));
        if trusted.is_empty() {
            return Ok(());
        }
        let issuer = match trusted.iter().any(|ca| verify_ignoring_dates(&ca.der().into(), chain).is_ok()) {
            true => CaTrustStatus::Trusted,
            // The certificate passed the TLS handshake, so its CA is in the TLS trust store. But that CA is not a
            // trusted built-in CA. It could be a withdrawn CA, or a CA from a file.
            //
            // An agent that uses CA files keeps withdrawn CAs out of its trust store. So here the CA must come from a
            // file, and the certificate is accepted.
            false if has_other_cas => return Ok(()),
            false => CaTrustStatus::Withdrawn,
        };
        match (self.identify_node(chain), chain.first().and_then(|leaf| public_key_digest(leaf))) {
            (Some((node, is_server)), Some(key)) => {
                self.read_state(|state| state.check_node_key(NodeKey { node: &node, is_server, key }, issuer))
            }
            _ if issuer == CaTrustStatus::Trusted => Ok(()),
            _ => Err(CertificateRejection::WithdrawnCa),
        }
    }

    fn changed(&self, chain: &[CertificateDer<'_>]) -> BoxFuture<'static, ()> {
        let of_node = self.identify_node(chain).into_iter().flat_map(|(node, _)| node_topics(&node));
        Box::pin(self.store.watch(&of_node.chain([current_ca_topic()]).collect::<Vec<_>>()))
    }
}

async fn state_from_raft_log(disk: Arc<dyn Disk>, node_id: &str) -> Option<State> {
    let examined = SurvivingServer::examine(disk, node_id).await;
    Some(examined.inspect_err(|error| tracing::debug!(%error, "found no built-in CA in the Raft log")).ok()?.state)
}
