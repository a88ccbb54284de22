//! Runs the listeners of one proxy. A change to the registration touches only the listeners that it affects.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_compat::host_port::{join_host_port, split_host_port};
use agent_mesh_rules::routing::{ExposedPath, Protocol};
use agent_runtime::env::{BoxFuture, Listener, Stream};
use agent_runtime::task::SpawnBoxed;
use hyper::{Request, Response, StatusCode};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::expose::ExposedPathsHandler;
use crate::http::{self, Body, Handler, text_response, with_connection_close};
use crate::inbound::{InboundProxy, PlaintextConnector, enable_keepalive_probes};
use crate::listener::{self, Caller, ListenError, Shutdown, ShutdownGuard};
use crate::upstream::UpstreamClient;
use crate::{Context, InboundListener, ProxyDependencies, ProxySpec, Upstream};

/// Runs a proxy with a fixed configuration until `stop` resolves.
///
/// # Errors
/// A listener could not be opened.
pub async fn run(
    host: &ProxyDependencies,
    spec: &ProxySpec,
    stop: impl Future<Output = ()>,
) -> Result<(), ListenError> {
    let mut sidecar = Sidecar::new(host, &spec.service);
    let inbound = spec.inbound.iter().map(|inbound| &inbound.listen);
    for address in inbound.chain(spec.upstreams.iter().map(|upstream| &upstream.listen)) {
        sidecar.bound.insert(address.clone(), listener::bind(&host.env, address).await?);
    }
    let (_tx, spec) = watch::channel(spec.clone());
    tokio::select! {
        biased;
        () = stop => {}
        () = sidecar.apply_spec_changes(spec) => {}
    }
    Ok(())
}

/// Runs a proxy and applies each new configuration, which must be for the same service. If a listener's port is in use,
/// the proxy retries that port while the other listeners keep running. When the sender of `spec` is dropped, the proxy
/// closes its listeners and drains its connections. Until then, `is_denied` says whether the proxy serves no traffic
/// because its token no longer exists.
pub async fn run_sidecar(host: ProxyDependencies, spec: watch::Receiver<ProxySpec>, is_denied: watch::Sender<bool>) {
    let service = spec.borrow().service.clone();
    let sidecar = Sidecar::new(&host, &service);
    let report = report_denials(sidecar.context.revoked.clone(), spec.clone(), is_denied);
    tokio::join!(sidecar.apply_spec_changes(spec), report);
}

/// Copies `revoked` to `is_denied`, until the sender of `spec` is dropped.
async fn report_denials(
    mut revoked: watch::Receiver<bool>,
    mut spec: watch::Receiver<ProxySpec>,
    is_denied: watch::Sender<bool>,
) {
    loop {
        tokio::select! {
            biased;
            changed = spec.changed() => if changed.is_err() { return },
            Ok(()) = revoked.changed() => {
                is_denied.send_replace(*revoked.borrow_and_update());
            }
        }
    }
}

/// How a listener handles its connections.
#[derive(Clone)]
enum ListenerRole {
    Inbound(Arc<InboundProxy>),
    Upstream(Arc<UpstreamClient>),
    Exposed(Arc<ExposedPathsHandler>),
}

/// Handles a listener's connections according to its current `ListenerRole`: inbound, upstream or exposed paths. A new
/// role also applies to open HTTP connections.
struct ListenerHandler(watch::Receiver<ListenerRole>);

struct Sidecar {
    context: Arc<Context>,
    inbound: Option<(InboundListener, Arc<InboundProxy>)>,
    /// The running listeners, by address.
    listeners: BTreeMap<String, (watch::Sender<ListenerRole>, ShutdownGuard)>,
    /// Listeners that were opened in advance.
    bound: BTreeMap<String, Box<dyn Listener>>,
    tasks: JoinSet<()>,
}

impl Sidecar {
    fn new(host: &ProxyDependencies, service: &str) -> Sidecar {
        let context = Context::start(host, service);
        Sidecar { context, inbound: None, listeners: BTreeMap::new(), bound: BTreeMap::new(), tasks: JoinSet::new() }
    }

    async fn apply_spec_changes(mut self, mut spec: watch::Receiver<ProxySpec>) {
        let mut settings = self.context.settings.clone();
        loop {
            let current = spec.borrow_and_update().clone();
            let central = settings.borrow_and_update().as_ref().map(|settings| settings.exposed_paths().to_vec());
            self.apply(&current, &central.unwrap_or_default());
            tokio::select! {
                biased;
                changed = spec.changed() => if changed.is_err() { break },
                Ok(()) = settings.changed() => {}
                Some(_) = self.tasks.join_next() => {}
            }
        }
        self.listeners.clear();
        while self.tasks.join_next().await.is_some() {}
    }

    fn apply(&mut self, spec: &ProxySpec, central_paths: &[ExposedPath]) {
        let mut wanted = Vec::new();
        let inbound = spec.inbound.as_ref().filter(|inbound| {
            let Some(denial) = &inbound.denial else { return true };
            tracing::error!(service = spec.service, error = %denial, "the proxy is not accepting inbound connections");
            false
        });
        match inbound {
            Some(inbound) => wanted.push((inbound.listen.clone(), ListenerRole::Inbound(self.inbound_proxy(inbound)))),
            None => self.inbound = None,
        }
        wanted.extend(
            spec.upstreams.iter().map(|upstream| (upstream.listen.clone(), self.upstream_listener_role(upstream))),
        );
        wanted.extend(inbound.into_iter().flat_map(|inbound| self.exposed_path_listeners(inbound, central_paths)));
        let mut before = std::mem::take(&mut self.listeners);
        for (address, role) in wanted {
            if self.listeners.contains_key(&address) {
                tracing::warn!(
                    service = spec.service,
                    address,
                    "the proxy has two listeners on one address: the second is ignored"
                );
                continue;
            }
            let listener = match before.remove(&address) {
                Some((tx, guard)) => {
                    tx.send_replace(role);
                    (tx, guard)
                }
                None => self.listen(&address, role),
            };
            self.listeners.insert(address, listener);
        }
    }

    fn role_at(&self, address: &str) -> Option<ListenerRole> {
        self.listeners.get(address).map(|(tx, _)| tx.borrow().clone())
    }

    fn inbound_proxy(&mut self, inbound: &InboundListener) -> Arc<InboundProxy> {
        let address = || Arc::new(PlaintextConnector(self.context.host.env.clone(), inbound.local.clone()));
        let proxy = match &self.inbound {
            Some((known, proxy)) if (&known.local, known.config) == (&inbound.local, inbound.config) => {
                return Arc::clone(proxy);
            }
            Some((_, proxy)) => Arc::clone(proxy),
            None => InboundProxy::start(&self.context, address()),
        };
        proxy.reconfigure(address(), inbound.config);
        self.inbound = Some((inbound.clone(), Arc::clone(&proxy)));
        proxy
    }

    fn upstream_listener_role(&self, upstream: &Upstream) -> ListenerRole {
        match self.role_at(&upstream.listen) {
            Some(ListenerRole::Upstream(client)) if client.upstream == *upstream => ListenerRole::Upstream(client),
            _ => ListenerRole::Upstream(UpstreamClient::start(&self.context, upstream.clone())),
        }
    }

    /// Returns the address and role of each listener for exposed paths. These listeners bind to the same host as the
    /// inbound listener.
    fn exposed_path_listeners(
        &self,
        inbound: &InboundListener,
        central_paths: &[ExposedPath],
    ) -> Vec<(String, ListenerRole)> {
        let [bind, local] =
            [&inbound.listen, &inbound.local].map(|address| split_host_port(address).unwrap_or_default().0);
        let mut by_address: BTreeMap<String, Vec<ExposedPath>> = BTreeMap::new();
        let service = &self.context.service;
        for (path, decision) in inbound.effective_exposed_paths(service, central_paths) {
            match decision {
                Ok(()) => by_address.entry(join_host_port(bind, path.listener_port)).or_default().push(path.clone()),
                Err(error) => tracing::warn!(service, path = path.path, %error, "the proxy does not expose a path"),
            }
        }
        let role = |(address, paths): (String, Vec<ExposedPath>)| match self.role_at(&address) {
            Some(ListenerRole::Exposed(known)) if known.paths == paths && known.host == local => {
                (address, ListenerRole::Exposed(known))
            }
            _ => (address, ListenerRole::Exposed(Arc::new(ExposedPathsHandler::new(&self.context, local, paths)))),
        };
        by_address.into_iter().map(role).collect()
    }

    fn listen(&mut self, address: &str, role: ListenerRole) -> (watch::Sender<ListenerRole>, ShutdownGuard) {
        let service = self.context.service.clone();
        let (purpose, to) = match &role {
            ListenerRole::Inbound(_) => ("inbound connections", None),
            ListenerRole::Upstream(client) => ("upstream connections", Some(client.upstream.service.clone())),
            ListenerRole::Exposed(_) => ("exposed paths, without TLS", None),
        };
        let is_inbound = matches!(role, ListenerRole::Inbound(_));
        let opened = move |address: &str, listener: &dyn Listener| {
            if is_inbound {
                enable_keepalive_probes(listener);
            }
            tracing::info!(service, address, to, "Proxy is listening for {purpose}");
        };
        let (tx, role) = watch::channel(role);
        let (guard, shutdown) = Shutdown::channel();
        let role = Arc::new(ListenerHandler(role));
        let connection = move |stream, caller, shutdown| Arc::clone(&role).serve_connection(stream, caller, shutdown);
        let env = self.context.host.env.clone();
        let service = self.context.service.clone();
        let address = address.to_owned();
        match self.bound.remove(&address) {
            Some(bound) => {
                opened(&address, &*bound);
                self.tasks.spawn_boxed(listener::serve(bound, shutdown, connection))
            }
            None => self.tasks.spawn_boxed(async move {
                listener::bind_and_serve(&env, &service, &address, opened, shutdown, connection).await
            }),
        };
        (tx, guard)
    }
}

impl ListenerHandler {
    fn current_role(&self) -> ListenerRole {
        self.0.borrow().clone()
    }

    async fn serve_connection(self: Arc<Self>, stream: Box<dyn Stream>, caller: Caller, shutdown: Shutdown) {
        match self.current_role() {
            ListenerRole::Inbound(proxy) => Box::pin(proxy.serve(stream, caller, shutdown)).await,
            ListenerRole::Upstream(client) => {
                let revoked = client.context.until_token_revoked();
                tokio::select! {
                    biased;
                    () = self.serve_upstream(client, stream, caller, shutdown) => {}
                    () = revoked => {}
                }
            }
            ListenerRole::Exposed(_) => http::serve(stream, caller, self, shutdown).await,
        }
    }

    async fn serve_upstream(
        self: Arc<Self>,
        client: Arc<UpstreamClient>,
        stream: Box<dyn Stream>,
        caller: Caller,
        shutdown: Shutdown,
    ) {
        match client.protocol().await {
            Ok(Protocol::Tcp) => client.forward(stream, &caller).await,
            Ok(Protocol::Http | Protocol::Http2) => {
                // Release the upstream client, so that this connection does not keep the client running after a new
                // client replaces it. Each request looks up the current client.
                drop(client);
                http::serve(stream, caller, self, shutdown).await;
            }
            Err(error) => {
                tracing::warn!(upstream = client.upstream.service, error, "could not connect to the upstream service");
            }
        }
    }
}

impl Handler for ListenerHandler {
    fn service(&self) -> Option<String> {
        match self.current_role() {
            ListenerRole::Upstream(client) => Some(client.upstream.service.clone()),
            ListenerRole::Exposed(_) | ListenerRole::Inbound(_) => None,
        }
    }

    fn handle(self: Arc<Self>, request: Request<Body>, caller: Caller) -> BoxFuture<'static, Response<Body>> {
        match self.current_role() {
            ListenerRole::Upstream(client) => Box::pin(async move { client.send(request, &caller).await }),
            ListenerRole::Exposed(exposed) => Box::pin(async move { exposed.send(request).await }),
            ListenerRole::Inbound(_) => Box::pin(async {
                with_connection_close(text_response(StatusCode::SERVICE_UNAVAILABLE, "this port now requires mTLS"))
            }),
        }
    }
}
