//! The state that all listeners and upstreams of one service share: its identity and its config entries.

use std::sync::Arc;

use agent_api::{BlockingQuery, Rejection};
use agent_mesh_rules::Kind;
use agent_mesh_rules::proxy_policy::ProxySettings;
use agent_mesh_rules::routing::{ExposedPath, InboundSettings, UpstreamSettings};
use agent_runtime::env::Env;
use agent_runtime::task::SpawnBoxed;
use hyper::http::request::Parts;
use hyper::{Method, StatusCode, Uri};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::identity::ProxyIdentity;
use crate::listener::Caller;
use crate::source::{ProxySource, RemoteDialer, latest_value, log_failure, next_value};
use crate::{ProxyMetrics, Upstream};

/// The dependencies that a process provides to its proxies and gateways. Cheap to clone.
#[derive(Clone)]
pub struct ProxyDependencies {
    /// The clock, network and source of randomness.
    pub env: Env,
    /// The source of certificates, config entries and the catalog.
    pub source: Arc<dyn ProxySource>,
    /// The dialer for tunnels to remote instances. Without a dialer, proxies connect to those instances directly.
    pub dialer: Option<Arc<dyn RemoteDialer>>,
    /// Receives the metrics of upstreams.
    pub metrics: Arc<ProxyMetrics>,
}

/// The state of one service's proxy. Dropping it stops its queries.
pub(crate) struct Context {
    pub host: ProxyDependencies,
    pub service: String,
    pub identity: ProxyIdentity,
    pub settings: watch::Receiver<Option<Arc<Settings>>>,
    /// Whether the servers have rejected the proxy's ACL token. Keeps its last value while the servers are unreachable.
    pub revoked: watch::Receiver<bool>,
    _tasks: JoinSet<()>,
}

/// The config entries that apply to a service. `service-defaults` wins over `proxy-defaults`.
#[derive(Clone)]
pub(crate) struct Settings {
    service: ProxySettings,
    proxy: ProxySettings,
    pub mesh: ProxySettings,
}

impl Context {
    pub fn start(host: &ProxyDependencies, service: &str) -> Arc<Context> {
        let mut tasks = JoinSet::new();
        let identity = ProxyIdentity::watch(&mut tasks, Arc::clone(&host.source), Arc::clone(&host.env.clock), service);
        let (tx, settings) = watch::channel(None);
        let (revoked_tx, revoked) = watch::channel(false);
        tasks.spawn_boxed(publish_settings(Arc::clone(&host.source), service.to_owned(), tx, revoked_tx));
        Arc::new(Context {
            host: host.clone(),
            service: service.to_owned(),
            identity,
            settings,
            revoked,
            _tasks: tasks,
        })
    }

    /// Whether the proxy's ACL token no longer exists. The cached certificate must then not be used to call other
    /// services.
    pub fn is_token_revoked(&self) -> bool {
        *self.revoked.borrow()
    }

    /// Resolves once the proxy's ACL token no longer exists, or this context is dropped.
    pub(crate) fn until_token_revoked(&self) -> impl Future<Output = ()> + use<> {
        let mut revoked = self.revoked.clone();
        async move { drop(revoked.wait_for(|is_revoked| *is_revoked).await) }
    }

    /// Returns the current settings. No traffic is forwarded before they are loaded, because they contain restrictions.
    pub async fn settings(&self) -> Result<Arc<Settings>, &'static str> {
        latest_value(&self.settings).await.ok_or("timed out waiting for the config entries of the proxy")
    }
}

impl Settings {
    /// Returns the settings for inbound traffic. The registration's settings override those of the config entries.
    pub fn effective_inbound_settings(&self, registered: InboundSettings) -> InboundSettings {
        registered.or_defaults(self.service.inbound).or_defaults(self.proxy.inbound)
    }

    /// Returns the settings for an upstream. The registration's settings override those of the config entries.
    pub fn effective_upstream_settings(&self, upstream: &Upstream) -> UpstreamSettings {
        upstream.config.or_defaults(self.service.upstream(&upstream.service, &upstream.peer))
    }

    /// Returns the exposed paths from the config entries, which apply if the registration has none.
    pub(crate) fn exposed_paths(&self) -> &[ExposedPath] {
        if self.service.exposed.is_empty() { &self.proxy.exposed } else { &self.service.exposed }
    }

    /// Starts the access log entry of a request, if the log is enabled.
    pub(crate) fn start_access_log_entry(&self, head: &Parts) -> Option<AccessLogEntry> {
        let entry = || AccessLogEntry { method: head.method.clone(), uri: head.uri.clone(), started: Instant::now() };
        self.proxy.access_logs.then(entry)
    }
}

/// A request that is logged once its response starts.
pub(crate) struct AccessLogEntry {
    method: Method,
    uri: Uri,
    started: Instant,
}

impl AccessLogEntry {
    /// Writes the entry to the access log. The query string is omitted because it may contain secrets.
    pub fn write(&self, from: &str, to: &str, caller: &Caller, status: StatusCode) {
        let client = caller.address.map(|address| address.to_string()).unwrap_or_default();
        let method = self.method.as_str();
        let path = self.uri.path();
        let status = status.as_u16();
        let duration_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        tracing::info!(from, to, client, method, path, status, duration_ms, "Proxy request");
    }
}

/// Returns the settings from the next version of the `mesh` config entry. Sets `revoked` if the query is denied, and
/// clears it on success.
///
/// Every existing token may read this entry, even under `down_policy = "deny"`. A denial therefore means that the
/// proxy's token does not exist.
async fn next_mesh_settings(query: &mut BlockingQuery<ProxySettings>, revoked: &watch::Sender<bool>) -> ProxySettings {
    loop {
        match query.next().await {
            Ok(response) => {
                revoked.send_if_modified(std::mem::take);
                return response.value;
            }
            Err(error) if error.rejection().is_some_and(Rejection::is_denial) => {
                tracing::warn!(%error, "the proxy is not forwarding traffic: its ACL token was deleted or has expired");
                revoked.send_replace(true);
            }
            Err(error) => log_failure("mesh config entry", &error),
        }
    }
}

async fn publish_settings(
    source: Arc<dyn ProxySource>,
    name: String,
    tx: watch::Sender<Option<Arc<Settings>>>,
    revoked: watch::Sender<bool>,
) {
    let mut service_query = source.settings(Kind::ServiceDefaults, &name);
    let mut proxy_query = source.settings(Kind::ProxyDefaults, "global");
    let mut mesh_query = source.settings(Kind::Mesh, "global");
    let name = format!("service-defaults of {name}");
    let (service, proxy, mesh) = tokio::join!(
        next_value(&mut service_query, &name),
        next_value(&mut proxy_query, "proxy-defaults"),
        next_mesh_settings(&mut mesh_query, &revoked),
    );
    let mut settings = Settings { service, proxy, mesh };
    loop {
        tx.send_replace(Some(Arc::new(settings.clone())));
        tokio::select! {
            biased;
            next = next_value(&mut service_query, &name) => settings.service = next,
            next = next_value(&mut proxy_query, "proxy-defaults") => settings.proxy = next,
            next = next_mesh_settings(&mut mesh_query, &revoked) => settings.mesh = next,
        }
    }
}
