//! This agent's node tokens. One task requests them from the servers. Other tasks use the channels in this module to
//! ask that task for a refresh, and to wait for the result. The rules for node tokens are in
//! [`agent_core::acl::node_token`].

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_core::acl::node_token::{NodeTokenRequest, NodeTokens};
use agent_core::labels::Labels;
use agent_runtime::durable_file;
use agent_runtime::task::spawn_blocking;
use arc_swap::ArcSwap;
use tokio::sync::watch;

use super::{AccessControl, TokenPurpose};

/// How long a caller waits for the node tokens to be refreshed. The caller then continues with the tokens that the
/// agent already has.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(10);

/// The inputs of the task that requests node tokens. They come from the agent's configuration and from other tasks.
#[derive(Clone, Debug, Default)]
pub struct NodeTokenRequestParams {
    labels: Labels,
    dns_policy: String,
    /// Counts the calls to `AccessControl::refresh_node_tokens`. Each caller uses the count to recognize when its own
    /// refresh has finished.
    refresh: u64,
}

#[derive(Default)]
pub(super) struct NodeTokenState {
    pub tokens: ArcSwap<NodeTokens>,
    pub demand: watch::Sender<NodeTokenRequestParams>,
    /// The sequence number of the last finished refresh.
    refreshed: watch::Sender<u64>,
}

impl AccessControl {
    /// The tokens that the servers have issued to this node.
    pub fn node_tokens(&self) -> Arc<NodeTokens> {
        self.issued.tokens.load_full()
    }

    /// Loads the tokens from the data directory, so that they are available without a server.
    pub async fn load_node_tokens(&self) {
        let Some(path) = self.node_token_file().filter(|_| self.settings.enabled) else { return };
        match spawn_blocking(move || read_file(&path)).await.map_err(io::Error::other).flatten() {
            Ok(tokens) => self.issued.tokens.store(Arc::new(tokens)),
            Err(error) => {
                tracing::warn!(%error, "could not read the stored node tokens: requesting them from a server")
            }
        }
    }

    /// Stores the tokens that a server has sent, and starts to use them. Returns whether they have changed.
    pub async fn set_node_tokens(&self, tokens: NodeTokens) -> bool {
        if *self.node_tokens() == tokens {
            return false;
        }
        let tokens = Arc::new(tokens);
        if let Some(path) = self.node_token_file() {
            let tokens = Arc::clone(&tokens);
            let written = spawn_blocking(move || write_file(&path, &tokens)).await;
            if let Err(error) = written.map_err(io::Error::other).flatten() {
                tracing::warn!(%error, "could not store the node tokens: a restart will need a server to get them");
            }
        }
        // Evict the cached permissions, because they could lack a service that the hub has just assigned.
        tokens.secrets().for_each(|secret| self.remote.lock().evict(secret));
        self.issued.tokens.store(tokens);
        self.tokens_changed.send_replace(());
        true
    }

    fn node_token_file(&self) -> Option<PathBuf> {
        Some(self.settings.data_dir.as_ref()?.join("node-tokens.json"))
    }

    /// Sets the node's metadata and `fleet.dns_policy`. Returns whether they have changed.
    pub fn configure_node_tokens(&self, labels: &Labels, dns_policy: &str) -> bool {
        self.issued.demand.send_if_modified(|demand| {
            let is_changed = demand.labels != *labels || demand.dns_policy != dns_policy;
            (demand.labels, demand.dns_policy) = (labels.clone(), dns_policy.to_owned());
            is_changed
        })
    }

    /// Subscribes to the parameters of the request for node tokens, such as the node's labels. After each notification,
    /// the node tokens must be requested again.
    pub fn watch_node_token_params(&self) -> watch::Receiver<NodeTokenRequestParams> {
        self.issued.demand.subscribe()
    }

    /// Returns the node tokens that this agent must request. No node token is needed for a purpose that already has a
    /// configured token.
    pub fn build_node_token_request(&self, demand: &NodeTokenRequestParams) -> NodeTokenRequest {
        let lacks = |wanted| self.token_without_default_fallback(wanted).is_none();
        let lacks_dns_token = lacks(TokenPurpose::Dns) && lacks(TokenPurpose::Default);
        NodeTokenRequest {
            node: self.node.clone(),
            labels: demand.labels.clone(),
            dns_policy: if lacks_dns_token { demand.dns_policy.clone() } else { String::new() },
            agent_token: lacks(TokenPurpose::Agent),
            hub_token: lacks(TokenPurpose::Default),
        }
    }

    /// Requests the node tokens again, and waits until that request succeeds or fails. A request that was already in
    /// flight does not end the wait.
    pub async fn refresh_node_tokens(&self) {
        if self.issued.demand.is_closed() {
            return;
        }
        let mut refreshed = self.issued.refreshed.subscribe();
        let mut number = 0;
        self.issued.demand.send_modify(|demand| {
            demand.refresh += 1;
            number = demand.refresh;
        });
        let _ = tokio::time::timeout(REFRESH_TIMEOUT, refreshed.wait_for(|ended| *ended >= number)).await;
    }

    /// Reports that a request for node tokens has finished. `demand` holds the parameters with which that request was
    /// sent.
    ///
    /// This wakes the tasks that called [`AccessControl::refresh_node_tokens`] before the request was sent. Tasks that
    /// called it later keep waiting for the next request.
    pub fn finish_node_token_refresh(&self, demand: &NodeTokenRequestParams) {
        self.issued.refreshed.send_replace(demand.refresh);
    }

    /// Whether the current agent token differs from `rejected`, the token that a server has rejected. Refreshes the
    /// node tokens first if needed.
    pub async fn has_newer_agent_token(&self, rejected: &str) -> bool {
        if self.token(TokenPurpose::Agent) == rejected
            && self.token_without_default_fallback(TokenPurpose::Agent).is_none()
        {
            self.refresh_node_tokens().await;
        }
        self.token(TokenPurpose::Agent) != rejected
    }
}

fn read_file(path: &Path) -> io::Result<NodeTokens> {
    match durable_file::read_bounded(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(NodeTokens::default()),
        // Discard the decoder's error, because its message could quote a secret.
        bytes => serde_json::from_slice(&bytes?).map_err(|_| io::Error::other("the file is damaged")),
    }
}

fn write_file(path: &Path, tokens: &NodeTokens) -> io::Result<()> {
    match *tokens == NodeTokens::default() {
        true => durable_file::remove(path),
        false => durable_file::replace_secret(path, &serde_json::to_vec(tokens)?),
    }
}
