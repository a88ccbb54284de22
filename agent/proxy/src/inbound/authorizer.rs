//! Watches the inbound policy of a service and evaluates it locally, so that decisions need no server.

use std::sync::Arc;
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_mesh_rules::access::ConnectionAccess;
use agent_mesh_rules::authority::SpiffeId;
use agent_mesh_rules::inbound::{InboundPolicy, InboundRules};
use agent_mesh_rules::jwt_provider::RemoteJwks;
use agent_runtime::task::SpawnBoxed;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::remote::{RemoteAuthorizer, is_denial};
use crate::source::{ProxySource, latest_value, log_failure};

/// The polling interval if the server provides no inbound policy, for example because it runs Consul.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The maximum backoff after a failed policy query. After an outage, a policy change is delayed by at most this time.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The pause between two inbound policy queries on a hub is this value times the number of sites. For example, a hub
/// with 5,000 sites pauses for 1 second.
///
/// The pause is needed because each query reads all site records. Those records change constantly while sites enroll.
const POLICY_QUERY_PAUSE_PER_SITE: Duration = Duration::from_micros(200);

/// A caller whose certificate has been verified.
pub(crate) struct VerifiedMeshClient {
    pub id: SpiffeId,
    /// The peer whose CA roots verified the certificate; empty for this cluster.
    pub peer: String,
}

#[derive(Clone)]
enum AuthorizationMode {
    /// The rules to evaluate locally, and their revision. The revision increases when the config entries that define
    /// the rules change.
    Local(Arc<InboundRules>, u64),
    Remote(Arc<RemoteAuthorizer>),
}

/// Decides which callers a service accepts.
pub(crate) struct Authorizer {
    mode: watch::Receiver<Option<AuthorizationMode>>,
    _task: JoinSet<()>,
}

impl Authorizer {
    pub fn start(source: Arc<dyn ProxySource>, service: &str) -> Authorizer {
        let (tx, mode) = watch::channel(None);
        let mut task = JoinSet::new();
        task.spawn_boxed(publish_authorization_mode(source, service.to_owned(), tx));
        Authorizer { mode, _task: task }
    }

    /// Returns what a caller may currently do, and a revision number.
    ///
    /// The number increases each time the proxy receives changed intentions. It is 0 if the proxy has no local copy of
    /// the intentions and asked the servers instead.
    pub async fn access_for_client(&self, client: &VerifiedMeshClient) -> Result<(ConnectionAccess, u64), String> {
        match latest_value(&self.mode).await.ok_or("timed out waiting for the intentions")? {
            AuthorizationMode::Local(rules, revision) => {
                Ok((rules.authorize_connection(&client.id, &client.peer), revision))
            }
            AuthorizationMode::Remote(remote) => match Box::pin(remote.allows(&client.id, &client.peer)).await? {
                true => Ok((ConnectionAccess::Allow, 0)),
                false => Ok((ConnectionAccess::Deny("the servers denied the connection".to_owned()), 0)),
            },
        }
    }

    /// The key sets that the intentions need.
    pub fn remote_jwks(&self) -> Arc<[RemoteJwks]> {
        match &*self.mode.borrow() {
            Some(AuthorizationMode::Local(rules, _)) => Arc::clone(&rules.remote_jwks),
            _ => Arc::default(),
        }
    }

    /// Resolves once the result of [`Authorizer::access_for_client`] satisfies `condition`. During a server outage, the
    /// last result remains in effect.
    pub(crate) async fn wait_for_access_condition(
        &self,
        client: &VerifiedMeshClient,
        mut condition: impl FnMut(&ConnectionAccess, u64) -> bool,
    ) {
        let mut mode = self.mode.clone();
        loop {
            // Subscribe first, so that a change during the check is not missed.
            let mut generation = match &*mode.borrow_and_update() {
                Some(AuthorizationMode::Remote(remote)) => Some(remote.generation.clone()),
                _ => None,
            };
            generation.iter_mut().for_each(watch::Receiver::mark_unchanged);
            if self.access_for_client(client).await.is_ok_and(|(access, revision)| condition(&access, revision)) {
                return;
            }
            tokio::select! {
                biased;
                changed = mode.changed() => if changed.is_err() { return },
                Some(()) = async { generation.as_mut()?.changed().await.ok() } => {}
            }
        }
    }
}

async fn publish_authorization_mode(
    source: Arc<dyn ProxySource>,
    service: String,
    tx: watch::Sender<Option<AuthorizationMode>>,
) {
    let backoff = |failures: u32| Backoff::new(Duration::from_millis(125), BACKOFF_MAX).delay_after_doublings(failures);
    let mut query = source.inbound_policy(&service).poll_interval(POLL_INTERVAL).backoff(backoff);
    let (mut current, mut revision): (Option<InboundPolicy>, u64) = (None, 0);
    loop {
        let policy = match query.next().await {
            Ok(response) => response.value,
            // The token was denied, perhaps just because it has no `intentions:read` permission. Fall back to asking
            // the servers about each caller. If the token was deleted, the servers deny every caller.
            Err(error) if is_denial(&error) => None,
            Err(error) => {
                log_failure("intentions", &error);
                continue;
            }
        };
        if policy != current || tx.borrow().is_none() {
            let entries = [&policy, &current].map(|policy| policy.as_ref().map(|policy| &policy.entries));
            revision += u64::from(entries[0] != entries[1]);
            tx.send_replace(Some(match &policy {
                Some(policy) => AuthorizationMode::Local(Arc::new(InboundRules::new(policy, &service)), revision),
                None => AuthorizationMode::Remote(Arc::new(RemoteAuthorizer::start(Arc::clone(&source), &service))),
            }));
            current = policy;
        }
        if let Some(policy) = current.as_ref().filter(|policy| policy.site_count > 0) {
            sleep(POLICY_QUERY_PAUSE_PER_SITE * policy.site_count).await;
        }
    }
}
