//! A terminating gateway accepts mesh connections on behalf of each linked service, checks that service's intentions,
//! and forwards the traffic to the service's instances outside the mesh.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use agent_mesh_rules::gateway::GatewayLink;
use agent_mesh_rules::routing::{InboundSettings, Protocol};
use agent_node_rules::health::spec::TlsOptions;
use agent_runtime::dial::connect_unless_forbidden;
use agent_runtime::env::{BoxFuture, Listener, Stream};
use agent_runtime::task::SpawnBoxed;
use agent_tls::gateway::{client_config, parse_certificate_and_key};
use agent_tls::handshake;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::server::Acceptor;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;

use super::certificates::{ReloadingTlsConfig, read_certificates, read_key};
use super::{Gateway, Snapshots};
use crate::http::Connect;
use crate::inbound::{InboundProxy, enable_keepalive_probes};
use crate::listener::{self, Caller, DRAIN_TIMEOUT, Shutdown, ShutdownGuard};
use crate::node_failure::NodeFailureSignal;
use crate::source::{latest_value, next_value};
use crate::{Context, Endpoint, HANDSHAKE_TIMEOUT, INBOUND_HANDSHAKE_TIMEOUT};

/// How many instances are tried for one connection.
const INSTANCE_ATTEMPTS_MAX: usize = 3;

/// Runs the gateway, and applies each configuration from `snapshots`. Drains the listener when `snapshots` closes.
pub(super) async fn run(gateway: &Arc<Gateway>, mut snapshots: Snapshots) {
    let services = Arc::new(LinkedServices { gateway: Arc::clone(gateway), linked: Mutex::default() });
    let address = gateway.spec.listen_address(gateway.spec.port);
    let (guard, shutdown) = Shutdown::channel();
    let (loaded, is_loaded) = watch::channel(());
    let configured = async {
        while snapshots.changed().await.is_ok() {
            let links = snapshots.borrow_and_update().links.clone();
            services.replace_links(links);
            loaded.send_replace(());
        }
        services.linked.lock().clear();
        drop((guard, loaded));
    };
    let served = async {
        // Listen only once the gateway knows its services, so that a TCP health check does not pass too early.
        if is_loaded.clone().changed().await.is_ok() {
            let opened = |address: &str, listener: &dyn Listener| {
                enable_keepalive_probes(listener);
                tracing::info!(gateway = gateway.spec.name, address, "Gateway is listening");
            };
            let connection = |stream, caller, _| Arc::clone(&services).serve(stream, caller);
            listener::bind_and_serve(&gateway.host.env, &gateway.spec.name, &address, opened, shutdown, connection)
                .await;
        }
    };
    tokio::join!(configured, served);
}

struct LinkedServices {
    gateway: Arc<Gateway>,
    /// The linked services, by lowercase service name.
    linked: Mutex<BTreeMap<String, LinkedService>>,
}

/// A service that the gateway's config entry covers, by name or by wildcard. Dropping this value drains the service's
/// connections.
struct LinkedService {
    link: GatewayLink,
    /// The service's proxy. For a service that a wildcard covers, the proxy starts with the first connection.
    running: OnceLock<RunningProxy>,
    unlinked: Shutdown,
    _guard: ShutdownGuard,
}

/// The running proxy of a linked service.
///
/// When the link's settings change, this proxy is updated instead of replaced. Existing connections from callers keep
/// using the proxy while they drain, so the new TLS settings apply to them too.
struct RunningProxy {
    target: Arc<ForwardingTarget>,
    instances: watch::Receiver<Option<Instances>>,
    _task: JoinSet<()>,
}

/// An instance of a linked service: its endpoint, and a signal for the failure of its node. The value is reused across
/// updates of the instance list, for as long as `endpoint` is unchanged.
struct ExternalInstance {
    endpoint: Endpoint,
    node_failure: NodeFailureSignal,
}

type Instances = Arc<[Arc<ExternalInstance>]>;

/// Where a proxy forwards its traffic.
struct ForwardingTarget {
    proxy: Arc<InboundProxy>,
    settings: InboundSettings,
    service: Mutex<Arc<dyn Connect>>,
}

impl ForwardingTarget {
    /// Gives `self.proxy` a new connection pool. If `replacement` is set, it becomes the connector that opens new
    /// connections.
    fn reset_connection_pool(&self, replacement: Option<Arc<dyn Connect>>) {
        let mut service = self.service.lock();
        if let Some(replacement) = replacement {
            *service = replacement;
        }
        self.proxy.reconfigure(Arc::clone(&service), self.settings);
    }
}

impl LinkedServices {
    fn replace_links(&self, links: Vec<GatewayLink>) {
        let mut linked = self.linked.lock();
        let mut before = std::mem::take(&mut *linked);
        for link in links {
            let name = link.service.to_ascii_lowercase();
            let service = match before.remove(&name) {
                Some(known) if known.link == link => known,
                known => LinkedService::new(&self.gateway, link, known.and_then(|known| known.running.into_inner())),
            };
            if !service.link.from_wildcard {
                service.get_or_start_proxy(&self.gateway);
            }
            linked.insert(name, service);
        }
        for running in before.values().filter_map(|removed| removed.running.get()) {
            running.target.reset_connection_pool(Some(Arc::new(AlwaysFailingConnector)));
        }
    }

    /// Returns the proxy for a TLS server name. A proxy sends none if the service's name is not valid in DNS, so a
    /// connection without one is accepted if exactly one service is linked.
    fn find(&self, server_name: Option<&str>) -> Option<(Arc<InboundProxy>, Shutdown)> {
        let linked = self.linked.lock();
        let service = match server_name {
            Some(name) => linked.get(service_of(name)?)?,
            None => linked.values().next().filter(|_| linked.len() == 1)?,
        };
        let running = service.get_or_start_proxy(&self.gateway);
        Some((Arc::clone(&running.target.proxy), service.unlinked.clone()))
    }

    async fn serve(self: Arc<Self>, stream: Box<dyn Stream>, caller: Caller) {
        // Do not log a failure to read the `ClientHello`, because health checks connect without sending anything.
        let hello = timeout(INBOUND_HANDSHAKE_TIMEOUT, LazyConfigAcceptor::new(Acceptor::default(), stream));
        let Ok(Ok(start)) = Box::pin(hello).await else { return };
        let server_name = start.client_hello().server_name().map(str::to_ascii_lowercase);
        let Some((proxy, unlinked)) = self.find(server_name.as_deref()) else {
            let gateway = &self.gateway.spec.name;
            return tracing::debug!(gateway, server_name, "connection rejected: the service is not linked");
        };
        let drained = async {
            unlinked.until_requested().await;
            sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            () = proxy.serve_after_client_hello(Box::new(start), caller, unlinked.clone()) => {}
            () = drained => {}
        }
    }
}

/// Returns `SERVICE` from the server name `SERVICE.default.LOCATION.internal.consul`.
fn service_of(server_name: &str) -> Option<&str> {
    server_name.strip_suffix(".internal.consul")?.rsplit_once('.')?.0.strip_suffix(".default")
}

impl LinkedService {
    fn new(gateway: &Arc<Gateway>, link: GatewayLink, running: Option<RunningProxy>) -> LinkedService {
        running.iter().for_each(|running| running.apply_link_settings(gateway, &link));
        let (guard, unlinked) = Shutdown::channel();
        LinkedService { link, running: running.map_or_else(OnceLock::new, OnceLock::from), unlinked, _guard: guard }
    }

    fn get_or_start_proxy(&self, gateway: &Arc<Gateway>) -> &RunningProxy {
        self.running.get_or_init(|| {
            let (name, service): (_, Arc<dyn Connect>) = (&self.link.service, Arc::new(AlwaysFailingConnector));
            let proxy = InboundProxy::start(&Context::start(&gateway.host, name), Arc::clone(&service));
            let target = Arc::new(ForwardingTarget {
                proxy,
                settings: gateway.spec.inbound_settings(),
                service: Mutex::new(service),
            });
            let (tx, instances) = watch::channel(None);
            let mut task = JoinSet::new();
            task.spawn_boxed(publish_instances(Arc::clone(gateway), name.clone(), Arc::clone(&target), tx));
            let running = RunningProxy { target, instances, _task: task };
            running.apply_link_settings(gateway, &self.link);
            running
        })
    }
}

impl RunningProxy {
    fn apply_link_settings(&self, gateway: &Arc<Gateway>, link: &GatewayLink) {
        let gateway = Arc::clone(gateway);
        let instances = self.instances.clone();
        self.target.reset_connection_pool(Some(Arc::new(ExternalService {
            gateway,
            link: link.clone(),
            instances,
            tls: ReloadingTlsConfig::new(),
        })));
    }
}

async fn publish_instances(
    gateway: Arc<Gateway>,
    service: String,
    target: Arc<ForwardingTarget>,
    tx: watch::Sender<Option<Instances>>,
) {
    let mut query = gateway.source.external_instances(&service);
    let name = format!("instances of {service}");
    loop {
        let endpoints = next_value(&mut query, &name).await;
        let before = tx.borrow().clone();
        if before.as_ref().is_some_and(|before| before.iter().map(|known| &known.endpoint).eq(&endpoints)) {
            continue;
        }
        let instance = |endpoint: &Endpoint| {
            let known = before.as_ref().and_then(|before| before.iter().find(|known| known.endpoint == *endpoint));
            let new = || {
                Arc::new(ExternalInstance { endpoint: endpoint.clone(), node_failure: NodeFailureSignal::default() })
            };
            known.map_or_else(new, Arc::clone)
        };
        tx.send_replace(Some(endpoints.iter().map(instance).collect()));
        let Some(before) = before else { continue };
        // Reset the pool, because pooled connections may lead to an instance that is gone.
        target.reset_connection_pool(None);
        for unlisted in before.iter().filter(|known| !endpoints.contains(&known.endpoint)) {
            unlisted
                .node_failure
                .watch_for_failure(gateway.source.failed_external_instances(&service), &unlisted.endpoint);
        }
    }
}

/// A connector that always fails. It rejects requests that arrive after their service was removed from the gateway.
struct AlwaysFailingConnector;

impl Connect for AlwaysFailingConnector {
    fn connect(&self, _timeout: Duration) -> BoxFuture<'_, Result<Box<dyn Stream>, String>> {
        Box::pin(async { Err("the service is no longer linked to the gateway".to_owned()) })
    }
}

/// Connects to the instances of a linked service, which run outside the mesh.
struct ExternalService {
    gateway: Arc<Gateway>,
    link: GatewayLink,
    instances: watch::Receiver<Option<Instances>>,
    tls: ReloadingTlsConfig<Arc<ClientConfig>>,
}

impl Connect for ExternalService {
    fn connect(&self, timeout: Duration) -> BoxFuture<'_, Result<Box<dyn Stream>, String>> {
        Box::pin(async move {
            let instances =
                latest_value(&self.instances).await.ok_or("timed out waiting for the service's instances")?;
            let first = self.gateway.host.env.random.u64() as usize % instances.len().max(1);
            let (earlier, later) = instances.split_at(first);
            let mut failure = "the service has no healthy instance".to_owned();
            for instance in later.iter().chain(earlier).take(INSTANCE_ATTEMPTS_MAX) {
                match instance
                    .node_failure
                    .run_unless_node_fails(self.connect_to_instance(&instance.endpoint, timeout))
                    .await
                {
                    Ok(stream) => return Ok(instance.node_failure.wrap_stream(stream)),
                    Err(error) => failure = error,
                }
            }
            tracing::warn!(service = self.link.service, error = failure, "could not connect to a linked service");
            Err(failure)
        })
    }
}

impl ExternalService {
    async fn connect_to_instance(&self, instance: &Endpoint, limit: Duration) -> Result<Box<dyn Stream>, String> {
        let tls = if self.link.ca_file.is_empty() { None } else { Some(self.tls_config().await?) };
        let is_closed = self.gateway.source.is_local_port_forbidden(&self.link.service, instance.port);
        let stream =
            connect_unless_forbidden(&self.gateway.host.env, (&instance.host, instance.port), is_closed, limit).await?;
        let Some(config) = tls else { return Ok(stream) };
        let options = TlsOptions { server_name: self.link.sni.clone(), skip_verify: false };
        let secured = timeout(HANDSHAKE_TIMEOUT, handshake(config, stream, &instance.host, &options)).await;
        Ok(Box::new(secured.map_err(|_| "the TLS handshake timed out")?.map_err(|error| error.to_string())?))
    }

    async fn tls_config(&self) -> Result<Arc<ClientConfig>, String> {
        let is_http2 = Protocol::parse(&self.link.protocol) == Some(Protocol::Http2);
        let build = |pems: &[String]| {
            let own = if let [_, chain, key] = pems { Some(parse_certificate_and_key(chain, key)?) } else { None };
            client_config(&pems[0], own.as_ref(), is_http2.then_some("h2"))
        };
        self.tls.get(self.read_pem_files(), |pems| build(pems).map_err(|error| error.to_string())).await
    }

    /// Reads the CA certificates and then, if configured, the client certificate and its key, as PEM.
    async fn read_pem_files(&self) -> Result<Vec<String>, String> {
        let GatewayLink { ca_file, cert_file, key_file, .. } = &self.link;
        let mut pems = vec![read_certificates(ca_file).await?];
        if !cert_file.is_empty() {
            pems.push(read_certificates(cert_file).await?);
            pems.push(read_key(key_file, self.gateway.key_directory.as_deref()).await?);
        }
        Ok(pems)
    }
}
