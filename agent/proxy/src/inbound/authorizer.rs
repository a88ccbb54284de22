//! Watches the inbound policy of a service and evaluates it locally, so that decisions need no server.

use std::sync::Arc;
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::mesh::access::Access;
use agent_core::mesh::authority::SpiffeId;
use agent_core::mesh::inbound::{InboundPolicy, InboundRules};
use agent_core::mesh::jwt_provider::RemoteJwks;
use agent_runtime::task::SpawnBoxed;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::remote::{RemoteAuthorizer, is_denial};
use crate::source::{ProxySource, latest_value, log_failure};

/// The interval between queries to a server that provides no inbound policy.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The maximum backoff. It also bounds how long a policy change is delayed after an outage.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// On a hub, the delay between two policy queries is this time multiplied by the number of sites. The delay is needed
/// because each query reads all site records to build the policy, and those records change constantly while sites
/// enroll.
const POLICY_QUERY_DELAY_PER_SITE: Duration = Duration::from_micros(200);

/// A caller whose certificate has been verified.
pub(crate) struct MeshClient {
    pub id: SpiffeId,
    /// The peer whose CA roots verified the certificate; empty for this cluster.
    pub peer: String,
}

#[derive(Clone)]
enum AuthorizationMode {
    /// The rules to evaluate locally, and a revision number that changes when the config entries behind the rules
    /// change.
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
        let ((tx, mode), mut task) = (watch::channel(None), JoinSet::new());
        task.spawn_boxed(publish_authorization_mode(source, service.to_owned(), tx));
        Authorizer { mode, _task: task }
    }

    /// Returns a caller's current authorization, and the revision of the intentions.
    pub async fn access_for_client(&self, client: &MeshClient) -> Result<(Access, u64), String> {
        match latest_value(&self.mode).await.ok_or("timed out waiting for the intentions")? {
            AuthorizationMode::Local(rules, revision) => {
                Ok((rules.authorize_connection(&client.id, &client.peer), revision))
            }
            AuthorizationMode::Remote(remote) => match Box::pin(remote.allows(&client.id, &client.peer)).await? {
                true => Ok((Access::Allow, 0)),
                false => Ok((Access::Deny("the servers denied the connection".to_owned()), 0)),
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

    /// Resolves once the result of [`Authorizer::access_for_client`] satisfies `condition`. A server outage does not
    /// change that result.
    pub(crate) async fn wait_for_access(&self, client: &MeshClient, mut condition: impl FnMut(&Access, u64) -> bool) {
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
            // Fall back to asking the servers about each caller, since the token may just lack `intentions:read`. If
            // the token was deleted, the servers deny every caller.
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
            sleep(POLICY_QUERY_DELAY_PER_SITE * policy.site_count).await;
        }
    }
}
