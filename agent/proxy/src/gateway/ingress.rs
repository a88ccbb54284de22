//! Ingress and API gateways: accepts clients from outside the mesh, terminates TLS, and routes to upstreams.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_mesh_rules::gateway::{Backend, Certificate, Listener, ListenerError, ListenerTls, Routes, Snapshot};
use agent_mesh_rules::normalization::{RequestNormalizer, has_dot_segment};
use agent_mesh_rules::routing::{InboundSettings, RequestHead};
use agent_runtime::env::{self, BoxFuture, Stream};
use agent_runtime::task::SpawnBoxed;
use agent_tls::gateway::{parse_certificate_and_key, server_config};
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode};
use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::certificates::{ReloadingTlsConfig, read_certificates, read_key};
use super::dead_visitors::DeadVisitorDetector;
use super::overload::OverloadGuard;
use super::{Gateway, Snapshots};
use crate::counter::ConcurrencyCounter;
use crate::http::{
    self, Body, FORWARDING_HEADERS, Handler, Head, apply_header_changes, apply_request_header_changes, apply_rewrite,
    normalize_or_reject, remove_header, remove_identity_headers, text_response, with_connection_close,
};
use crate::inbound::enable_keepalive_probes;
use crate::listener::{self, Caller, Shutdown, ShutdownGuard};
use crate::source::latest_value;
use crate::upstream::UpstreamClient;
use crate::{Context, HANDSHAKE_TIMEOUT, LeafCertificate, Upstream};

/// Applies each configuration until the channel closes, and then drains the listeners.
pub(super) async fn run(gateway: &Arc<Gateway>, mut snapshots: Snapshots) {
    let context = Context::start(&gateway.host, &gateway.spec.name);
    let mut ingress = Ingress {
        gateway: Arc::clone(gateway),
        upstreams: Arc::new(Upstreams { context, clients: Mutex::default() }),
        leaf: None,
        listeners: BTreeMap::new(),
        tasks: JoinSet::new(),
    };
    while snapshots.changed().await.is_ok() {
        let snapshot = snapshots.borrow_and_update().clone();
        ingress.apply(&snapshot);
        while ingress.tasks.try_join_next().is_some() {}
    }
    ingress.listeners.clear();
    while ingress.tasks.join_next().await.is_some() {}
}

/// A listener's port, whether it uses TLS, and whether it parses HTTP. A change to any of these drains the listener's
/// open connections.
type ListenerKey = (u16, bool, bool);

struct Ingress {
    gateway: Arc<Gateway>,
    upstreams: Arc<Upstreams>,
    leaf: Option<Arc<MeshCertificate>>,
    listeners: BTreeMap<ListenerKey, (watch::Sender<Arc<ListenerState>>, ShutdownGuard)>,
    tasks: JoinSet<()>,
}

/// The certificate from the mesh CA for one list of DNS names.
struct MeshCertificate {
    names: Vec<String>,
    current: watch::Receiver<Option<LeafCertificate>>,
    _task: JoinSet<()>,
}

/// One version of a listener's configuration.
struct ListenerState {
    tls: Option<TlsTermination>,
    routes: Routes,
    normalization: RequestNormalizer,
    upstreams: Arc<Upstreams>,
}

/// The current configuration of a listener. Each request on an open connection uses the latest configuration.
struct CurrentListenerState {
    port: watch::Receiver<Arc<ListenerState>>,
    registered: InboundSettings,
    connections: Arc<ConcurrencyCounter>,
    overload: OverloadGuard,
}

struct TlsTermination {
    gateway: Arc<Gateway>,
    settings: ListenerTls,
    leaf: Option<Arc<MeshCertificate>>,
    alpn: &'static [&'static str],
    config: ReloadingTlsConfig<Arc<ServerConfig>>,
}

/// The upstream clients of all listeners. A client whose backend is unchanged keeps its connections across
/// configuration changes.
struct Upstreams {
    context: Arc<Context>,
    /// The clients by service name. A service has one client for each set of limits.
    clients: Mutex<BTreeMap<String, Vec<Arc<UpstreamClient>>>>,
}

impl Ingress {
    fn apply(&mut self, snapshot: &Snapshot) {
        self.request_certificate(snapshot.certificate_names());
        let name = &self.gateway.spec.name;
        let report = |error: &ListenerError| tracing::warn!(gateway = name, "gateway configuration: {error}");
        let listeners: Vec<Listener> =
            snapshot.listeners().into_iter().filter_map(|listener| listener.inspect_err(report).ok()).collect();
        self.upstreams.update(listeners.iter().flat_map(|listener| listener.routes.backends()));
        let mut before = std::mem::take(&mut self.listeners);
        for Listener { port: number, tls, routes } in listeners {
            let is_http = matches!(routes, Routes::Http(_));
            let key = (number, tls.is_some(), is_http);
            let port = Arc::new(ListenerState {
                tls: tls.map(|settings| self.build_tls_termination(settings, is_http)),
                routes,
                normalization: snapshot.request_normalizer(),
                upstreams: Arc::clone(&self.upstreams),
            });
            let listener = match before.remove(&key) {
                Some((tx, guard)) => {
                    tx.send_replace(port);
                    (tx, guard)
                }
                None => self.listen(number, port),
            };
            self.listeners.insert(key, listener);
        }
    }

    fn request_certificate(&mut self, names: Vec<String>) {
        self.leaf.take_if(|leaf| leaf.names != names);
        if self.leaf.is_none() && !names.is_empty() {
            let mut task = JoinSet::new();
            let current = self.gateway.watch_certificate(&mut task);
            self.leaf = Some(Arc::new(MeshCertificate { names, current, _task: task }));
        }
    }

    fn build_tls_termination(&self, settings: ListenerTls, is_http: bool) -> TlsTermination {
        let alpn: &'static [&'static str] = if is_http { &["h2", "http/1.1"] } else { &[] };
        let gateway = Arc::clone(&self.gateway);
        let leaf = self.leaf.clone();
        TlsTermination { gateway, settings, leaf, alpn, config: ReloadingTlsConfig::new() }
    }

    fn listen(&mut self, number: u16, port: Arc<ListenerState>) -> (watch::Sender<Arc<ListenerState>>, ShutdownGuard) {
        let env = self.gateway.host.env.clone();
        let address = self.gateway.spec.listen_address(number);
        let gateway = self.gateway.spec.name.clone();
        let tls = port.tls.is_some();
        let opened = move |address: &str, listener: &dyn env::Listener| {
            enable_keepalive_probes(listener);
            tracing::info!(gateway, address, tls, "Gateway is listening");
        };
        let (tx, current) = watch::channel(port);
        let (guard, shutdown) = Shutdown::channel();
        let current = Arc::new(CurrentListenerState {
            port: current,
            registered: self.gateway.spec.inbound_settings(),
            connections: Arc::default(),
            overload: OverloadGuard::new(&self.gateway.capacity, &self.gateway.source),
        });
        let detector = Arc::<DeadVisitorDetector>::default();
        let shared_env = env.clone();
        let connection = move |stream, caller, shutdown| {
            let served = Box::pin(Arc::clone(&current).serve(stream, caller, shutdown));
            Arc::clone(&detector).run_while_alive(shared_env.clone(), caller, served)
        };
        let name = self.gateway.spec.name.clone();
        self.tasks.spawn_boxed(async move {
            listener::bind_and_serve(&env, &name, &address, opened, shutdown, connection).await
        });
        (tx, guard)
    }
}

impl Upstreams {
    /// Keeps or starts an upstream client for each of `backends`, and drops all other clients. The client for a
    /// wildcard backend is not started until the first request for that backend arrives.
    fn update<'a>(&self, backends: impl Iterator<Item = &'a Backend>) {
        let mut clients = self.clients.lock();
        let before = std::mem::take(&mut *clients);
        for backend in backends {
            let kept = clients.entry(backend.service.clone()).or_default();
            if Upstreams::find_client_for_backend(kept, backend).is_none() {
                let known =
                    before.get(&backend.service).and_then(|known| Upstreams::find_client_for_backend(known, backend));
                kept.extend(known.or_else(|| (!backend.from_wildcard).then(|| self.start_client(backend))));
            }
        }
    }

    fn get_or_start_client(&self, backend: &Backend) -> Arc<UpstreamClient> {
        let mut clients = self.clients.lock();
        let known = clients.get(&backend.service).and_then(|known| Upstreams::find_client_for_backend(known, backend));
        known.unwrap_or_else(|| {
            let client = self.start_client(backend);
            clients.entry(backend.service.clone()).or_default().push(Arc::clone(&client));
            client
        })
    }

    fn find_client_for_backend(clients: &[Arc<UpstreamClient>], backend: &Backend) -> Option<Arc<UpstreamClient>> {
        clients.iter().find(|client| client.upstream.config == backend.settings).cloned()
    }

    fn start_client(&self, backend: &Backend) -> Arc<UpstreamClient> {
        let upstream = Upstream { service: backend.service.clone(), config: backend.settings, ..Upstream::default() };
        UpstreamClient::start(&self.context, upstream)
    }
}

impl CurrentListenerState {
    fn get(&self) -> Arc<ListenerState> {
        Arc::clone(&self.port.borrow())
    }

    async fn serve(self: Arc<Self>, stream: Box<dyn Stream>, caller: Caller, shutdown: Shutdown) {
        let Some(_slot) = self.overload.admit_connection() else { return };
        let stream = self.overload.with_read_reporting(stream);
        tokio::select! {
            biased;
            () = Arc::clone(&self).serve_admitted_connection(stream, caller, shutdown) => {}
            () = self.overload.until_out_of_memory() => {}
        }
    }

    async fn serve_admitted_connection(
        self: Arc<Self>,
        mut stream: Box<dyn Stream>,
        caller: Caller,
        shutdown: Shutdown,
    ) {
        let port = self.get();
        let context = &port.upstreams.context;
        let Ok(settings) = context.settings().await else { return };
        let limit = settings.effective_inbound_settings(self.registered).max_connections;
        let Some(_slot) = self.connections.try_acquire_slot(limit) else {
            // Log at debug level, because clients outside the mesh must not be able to fill the log.
            return tracing::debug!(
                gateway = context.service,
                limit,
                "connection rejected: the listener is at its limit"
            );
        };
        drop(settings);
        if let Some(tls) = &port.tls {
            stream = match Box::pin(tls.accept(stream)).await {
                Ok(secured) => secured,
                Err(error) => return tracing::debug!(error, "TLS handshake with a gateway's client failed"),
            };
        }
        let tcp = if let Routes::Tcp(backend) = &port.routes {
            Some(port.upstreams.get_or_start_client(backend))
        } else {
            None
        };
        drop(port);
        match tcp {
            Some(client) => client.forward(stream, &caller).await,
            None => http::serve(stream, caller, self, shutdown).await,
        }
    }
}

impl Handler for CurrentListenerState {
    fn handle(self: Arc<Self>, request: Request<Body>, caller: Caller) -> BoxFuture<'static, Response<Body>> {
        Box::pin(async move {
            let Some(slot) = self.overload.admit_request() else {
                return with_connection_close(text_response(
                    StatusCode::SERVICE_UNAVAILABLE,
                    "the gateway is overloaded",
                ));
            };
            let mut response = self.get().forward(request, caller).await;
            response.body_mut().retain_until_end(slot);
            response
        })
    }
}

impl ListenerState {
    async fn forward(&self, request: Request<Body>, caller: Caller) -> Response<Body> {
        let (mut head, mut body) = request.into_parts();
        if let Some(rejection) = normalize_or_reject(&mut head, self.normalization) {
            return rejection;
        }
        if has_dot_segment(head.uri.path()) {
            return text_response(StatusCode::BAD_REQUEST, "the request path contains a dot segment");
        }
        remove_identity_headers(&mut head.headers);
        add_forwarding_headers(&mut head, caller, self.tls.is_some());
        let routed = match &self.routes {
            Routes::Http(hosts) => hosts.route(&Head(&head), self.upstreams.context.host.env.random.u64()),
            Routes::Tcp(_) => None,
        };
        let Some((backend, rewrite)) = routed else {
            return self.not_found(&head, &caller).await;
        };
        let Some(redirects) = apply_rewrite(&mut head, rewrite) else {
            return text_response(StatusCode::BAD_REQUEST, "the rewritten path is invalid");
        };
        apply_request_header_changes(&backend.policy.request_headers, &mut head, &mut body);
        let client = self.upstreams.get_or_start_client(backend);
        let mut response =
            client.send_with_policy_overrides(Request::from_parts(head, body), &caller, &backend.policy).await;
        redirects.apply(response.headers_mut());
        apply_header_changes(&backend.policy.response_headers, response.headers_mut());
        response
    }

    async fn not_found(&self, head: &Parts, caller: &Caller) -> Response<Body> {
        let context = &self.upstreams.context;
        if let Some(entry) = context.settings().await.ok().and_then(|settings| settings.start_access_log_entry(head)) {
            entry.write(&context.service, "", caller, StatusCode::NOT_FOUND);
        }
        text_response(StatusCode::NOT_FOUND, "the gateway has no route for this host and path")
    }
}

/// Adds the `X-Forwarded-*` headers. Only the last address in `X-Forwarded-For` comes from the gateway; the client
/// chooses any earlier addresses.
fn add_forwarding_headers(head: &mut Parts, caller: Caller, is_tls: bool) {
    let sent = Head(head).header("x-forwarded-for").map(|sent| format!("{sent}, ")).unwrap_or_default();
    let addresses = caller.address.map(|address| format!("{sent}{}", address.ip().to_canonical()));
    for name in FORWARDING_HEADERS {
        remove_header(&mut head.headers, name);
    }
    if let Some(value) = addresses.and_then(|addresses| HeaderValue::try_from(addresses).ok()) {
        head.headers.insert("x-forwarded-for", value);
    }
    head.headers.insert("x-forwarded-proto", HeaderValue::from_static(if is_tls { "https" } else { "http" }));
}

impl TlsTermination {
    async fn accept(&self, stream: Box<dyn Stream>) -> Result<Box<dyn Stream>, String> {
        let build = |pems: &[String]| {
            let pairs = pems.chunks(2).map(|pair| parse_certificate_and_key(&pair[0], &pair[1]));
            server_config(&pairs.collect::<Result<Vec<_>, _>>()?, &self.settings.parameters, self.alpn)
        };
        let config =
            self.config.get(self.read_pem_files(), |pems| build(pems).map_err(|error| error.to_string())).await?;
        let handshake = timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(config).accept(stream)).await;
        let secured = handshake.map_err(|_| "the TLS handshake timed out")?.map_err(|error| error.to_string())?;
        Ok(Box::new(secured))
    }

    /// Reads the chain and then the key of each certificate, as PEM.
    async fn read_pem_files(&self) -> Result<Vec<String>, String> {
        let mut pems = Vec::new();
        for source in &self.settings.certificates {
            pems.extend(match source {
                Certificate::Inline { chain, key } => [chain.clone(), key.clone()],
                Certificate::Files { chain, key } => {
                    [read_certificates(chain).await?, read_key(key, self.gateway.key_directory.as_deref()).await?]
                }
                Certificate::Mesh => {
                    let watched = self.leaf.as_ref().ok_or("the gateway has no DNS name for its certificate")?;
                    let leaf = latest_value(&watched.current).await.ok_or("timed out waiting for the mesh CA")?;
                    [leaf.chain, leaf.key]
                }
            });
        }
        Ok(pems)
    }
}
