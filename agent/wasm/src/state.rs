//! The per-run store data, and the linker that provides a component's imports. All runs on an engine share one linker.

use crate::bindings::{catalog, logging};
use crate::capability::{self, Capabilities};
use crate::catalog::{Catalog, DataDependency};
use crate::command::Invocation;
use crate::failure::Denials;
use crate::filesystem::streams::{self, FileStreams};
use crate::http::HttpClient;
use crate::limits::MemoryMeter;
use crate::log::LogLevel;
use crate::lookup::NameResolver;
use crate::preview1::DescriptorTable;
use crate::quotas::SocketQuotas;
use crate::responder::ResponderHooks;
use crate::run_log::RunLog;
use crate::sockets::{HasSockets, ResolvedNames, Sockets};
use crate::{CATALOG_READS_MAX, Grants};
use std::collections::BTreeSet;
use std::sync::Arc;
use wasmtime::Engine;
use wasmtime::component::{HasSelf, Linker, ResourceTable};
use wasmtime_wasi::cli::{WasiCli, WasiCliView};
use wasmtime_wasi::p2::bindings::sockets::{
    instance_network, ip_name_lookup, network, tcp, tcp_create_socket, udp, udp_create_socket,
};
use wasmtime_wasi::p2::bindings::{cli, filesystem, random};
use wasmtime_wasi::random::{WasiRandom, WasiRandomCtx};
use wasmtime_wasi::sockets::{WasiSockets, WasiSocketsCtxView, WasiSocketsView};
use wasmtime_wasi::{WasiCtx, WasiCtxView, WasiView};
use wasmtime_wasi_http::p2::bindings::http;
use wasmtime_wasi_http::{WasiHttp, WasiHttpCtx, WasiHttpCtxView, WasiHttpHooks, WasiHttpView};

/// The host's data for one plugin run, held in the run's wasmtime `Store`.
pub(crate) struct RunState {
    pub(crate) wasi: WasiCtx,
    pub(crate) table: ResourceTable,
    pub(crate) http: WasiHttpCtx,
    pub(crate) requests: HttpClient,
    /// If set, the plugin's HTTP requests go to this responder, and the real client in `requests` is not used.
    pub(crate) responder: Option<ResponderHooks>,
    pub(crate) meter: MemoryMeter,
    pub(crate) denials: Arc<Denials>,
    pub(crate) opened: Arc<SocketQuotas>,
    pub(crate) grants: Arc<Grants>,
    pub(crate) lookup: Arc<dyn NameResolver>,
    pub(crate) names: Arc<ResolvedNames>,
    pub(crate) capabilities: Capabilities,
    pub(crate) lines: Arc<RunLog>,
    pub(crate) catalog: Option<Arc<dyn Catalog>>,
    /// Set if the plugin is a plain program.
    pub(crate) command: Option<Arc<Invocation>>,
    pub(crate) reads: BTreeSet<DataDependency>,
    pub(crate) file_streams: FileStreams,
    /// Empty unless the plugin is a module.
    pub(crate) descriptors: DescriptorTable,
}

/// Links the WASI 0.2 command interfaces, outgoing HTTP and lictor's interfaces. The linker holds no permissions: they
/// are in each run's store.
pub(crate) fn build_linker(engine: &Engine) -> wasmtime::Result<Linker<RunState>> {
    let mut linker = Linker::new(engine);
    wasmtime_wasi::p2::add_to_linker_proxy_interfaces_async(&mut linker)?;
    let all = &mut linker;
    http::types::add_to_linker::<RunState, WasiHttp>(all, &http::types::LinkOptions::default(), RunState::http)?;
    crate::http::handler::add_to_linker(all)?;
    random::insecure::add_to_linker::<RunState, WasiRandom>(all, RunState::random)?;
    random::insecure_seed::add_to_linker::<RunState, WasiRandom>(all, RunState::random)?;
    cli::exit::add_to_linker::<RunState, HasSelf<RunState>>(all, |state| state)?;
    cli::environment::add_to_linker::<RunState, WasiCli>(all, RunState::cli)?;
    cli::terminal_input::add_to_linker::<RunState, WasiCli>(all, RunState::cli)?;
    cli::terminal_output::add_to_linker::<RunState, WasiCli>(all, RunState::cli)?;
    cli::terminal_stdin::add_to_linker::<RunState, WasiCli>(all, RunState::cli)?;
    cli::terminal_stdout::add_to_linker::<RunState, WasiCli>(all, RunState::cli)?;
    cli::terminal_stderr::add_to_linker::<RunState, WasiCli>(all, RunState::cli)?;
    let options = network::LinkOptions::default();
    network::add_to_linker::<RunState, WasiSockets>(all, &options, WasiSocketsView::sockets)?;
    instance_network::add_to_linker::<RunState, WasiSockets>(all, WasiSocketsView::sockets)?;
    tcp::add_to_linker::<RunState, WasiSockets>(all, WasiSocketsView::sockets)?;
    udp::add_to_linker::<RunState, WasiSockets>(all, WasiSocketsView::sockets)?;
    tcp_create_socket::add_to_linker::<RunState, HasSockets>(all, RunState::restricted_sockets)?;
    udp_create_socket::add_to_linker::<RunState, HasSockets>(all, RunState::restricted_sockets)?;
    ip_name_lookup::add_to_linker::<RunState, HasSockets>(all, RunState::restricted_sockets)?;
    filesystem::preopens::add_to_linker::<RunState, HasSelf<RunState>>(all, |state| state)?;
    filesystem::types::add_to_linker::<RunState, HasSelf<RunState>>(all, |state| state)?;
    streams::add_to_linker(all)?;
    logging::add_to_linker::<RunState, HasSelf<RunState>>(&mut linker, |state| state)?;
    catalog::add_to_linker::<RunState, HasSelf<RunState>>(&mut linker, |state| state)?;
    capability::add_to_linker(&mut linker)?;
    Ok(linker)
}

impl RunState {
    fn random(&mut self) -> &mut WasiRandomCtx {
        self.wasi.random()
    }

    fn restricted_sockets(&mut self) -> Sockets<'_> {
        let RunState { wasi, table, denials, opened, grants, lookup, names, .. } = self;
        let wasi = WasiSocketsCtxView { ctx: wasi.sockets(), table };
        Sockets { wasi, opened, denials, grants, lookup, names }
    }

    /// Records `read` as a dependency, and returns the catalog from which the caller then reads the data. Fails if the
    /// run has reached its read limit.
    fn record_catalog_read(&mut self, read: DataDependency) -> Result<Arc<dyn Catalog>, catalog::Failure> {
        if self.reads.len() >= CATALOG_READS_MAX && !self.reads.contains(&read) {
            return Err(catalog::Failure::Invalid(format!(
                "a renderer can make at most {CATALOG_READS_MAX} distinct catalog reads per run"
            )));
        }
        self.reads.insert(read);
        let none = || catalog::Failure::Denied("a health check plugin cannot read the catalog".to_owned());
        self.catalog.clone().ok_or_else(none)
    }
}

impl WasiView for RunState {
    fn ctx(&mut self) -> WasiCtxView<'_> {
        WasiCtxView { ctx: &mut self.wasi, table: &mut self.table }
    }
}

impl WasiHttpView for RunState {
    fn http(&mut self) -> WasiHttpCtxView<'_> {
        self.opened.recount(&mut self.table);
        let hooks: &mut dyn WasiHttpHooks = match &mut self.responder {
            Some(responder) => responder,
            None => &mut self.requests,
        };
        WasiHttpCtxView { hooks, table: &mut self.table, ctx: &mut self.http }
    }
}

impl logging::Host for RunState {
    fn log(&mut self, level: logging::Level, message: String) -> wasmtime::Result<()> {
        let level = match level {
            logging::Level::Trace => LogLevel::Trace,
            logging::Level::Debug => LogLevel::Debug,
            logging::Level::Info => LogLevel::Info,
            logging::Level::Warn => LogLevel::Warn,
            logging::Level::Error => LogLevel::Error,
        };
        self.lines.write(level, &message);
        Ok(())
    }
}

type CatalogResult<T> = wasmtime::Result<Result<T, catalog::Failure>>;

impl catalog::Host for RunState {
    async fn instances(
        &mut self,
        service: String,
        tag: String,
        passing: bool,
        datacenter: String,
    ) -> CatalogResult<Vec<catalog::Instance>> {
        let read = DataDependency::Instances {
            service: service.clone(),
            tag: tag.clone(),
            passing,
            datacenter: datacenter.clone(),
        };
        match self.record_catalog_read(read) {
            Ok(from) => Ok(from.instances(&service, &tag, passing, &datacenter).await),
            Err(failure) => Ok(Err(failure)),
        }
    }

    async fn services(&mut self, datacenter: String) -> CatalogResult<Vec<(String, Vec<String>)>> {
        match self.record_catalog_read(DataDependency::Services { datacenter: datacenter.clone() }) {
            Ok(from) => Ok(from.services(&datacenter).await),
            Err(failure) => Ok(Err(failure)),
        }
    }

    async fn nodes(&mut self, datacenter: String) -> CatalogResult<Vec<catalog::Node>> {
        match self.record_catalog_read(DataDependency::Nodes { datacenter: datacenter.clone() }) {
            Ok(from) => Ok(from.nodes(&datacenter).await),
            Err(failure) => Ok(Err(failure)),
        }
    }

    async fn key(&mut self, path: String, datacenter: String) -> CatalogResult<Option<catalog::Entry>> {
        match self.record_catalog_read(DataDependency::Key { path: path.clone(), datacenter: datacenter.clone() }) {
            Ok(from) => Ok(from.key(&path, &datacenter).await),
            Err(failure) => Ok(Err(failure)),
        }
    }

    async fn tree(&mut self, prefix: String, datacenter: String) -> CatalogResult<Vec<catalog::Entry>> {
        match self.record_catalog_read(DataDependency::Tree { prefix: prefix.clone(), datacenter: datacenter.clone() })
        {
            Ok(from) => Ok(from.tree(&prefix, &datacenter).await),
            Err(failure) => Ok(Err(failure)),
        }
    }
}
