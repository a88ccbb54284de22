//! The plugin host: the engine, linker, memory budget and code cache that all plugins in a process share.

use crate::capability::lasting_state::LastingStates;
use crate::checksum;
use crate::compiled::{self, Code, CodeCache};
use crate::engine::{self, Ticker};
use crate::error::{HostError, LoadError, is_out_of_memory};
use crate::file_kind::FileKind;
use crate::gzip;
use crate::limits::MemoryBudget;
use crate::load::{self, LinkedCode};
use crate::log::{LogLevel, LogLine, PluginLog};
use crate::lookup::NameResolver;
use crate::plugin::Plugin;
use crate::precompiled::PrecompiledFile;
use crate::preview1;
use crate::program::Program;
use crate::responder::HttpResponder;
use crate::run::OUT_OF_MEMORY_BACKOFF;
use crate::state::{self, RunState};
use agent_core::digest::Digest;
use agent_runtime::crash_guard;
use agent_runtime::task::spawn_blocking;
use agent_tls::proxy::ProxySettings;
use bytes::Bytes;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;
use wasmtime::Engine;
use wasmtime::component::Linker;

/// The configuration of the plugin host.
#[derive(Clone)]
pub struct HostSettings {
    /// The cache directory for compiled code, created with mode 0700 on the first write. If `None`, compiled code is
    /// not cached, so each process has to compile its plugins itself.
    pub cache: Option<PathBuf>,
    /// The memory limit for all runs together, in bytes.
    pub memory_bytes_max: u64,
    /// The TLS configuration for runs without TLS settings of their own.
    pub http_tls: Arc<rustls::ClientConfig>,
    /// The destination of plugin log lines.
    pub log: Arc<dyn PluginLog>,
    /// The DNS resolver, which is [`crate::SystemResolver`] outside tests.
    pub lookup: Arc<dyn NameResolver>,
    /// The state that plugins keep across a restart. Saving it is up to the caller.
    pub lasting_states: Arc<LastingStates>,
}

/// Loads plugins and bounds their total resource usage. Clones share one host.
#[derive(Clone)]
pub struct Host {
    pub(crate) shared: Arc<HostState>,
}

pub(crate) struct HostState {
    pub(crate) settings: HostSettings,
    pub(crate) budget: Arc<MemoryBudget>,
    pub(crate) ticker: Ticker,
    /// The configured TLS settings, with ALPN removed because requests always use HTTP/1.1.
    pub(crate) tls: Arc<rustls::ClientConfig>,
    pub(crate) responder: OnceLock<Arc<dyn HttpResponder>>,
    /// The proxy from the environment, for plugins with `allow.proxy`.
    pub(crate) proxy: Arc<ProxySettings>,
    native: EngineWithLinker,
    portable: OnceLock<EngineWithLinker>,
    cache: Option<CodeCache>,
    /// A semaphore that allows one compilation at a time, because a compilation's memory use is proportional to the
    /// component's size.
    compiling: Arc<Semaphore>,
}

/// An engine with its linker.
struct EngineWithLinker {
    engine: Engine,
    linker: Linker<RunState>,
}

impl EngineWithLinker {
    fn new(engine: Engine) -> wasmtime::Result<EngineWithLinker> {
        let linker = state::build_linker(&engine)?;
        Ok(EngineWithLinker { engine, linker })
    }

    fn link(&self, code: &Code) -> Result<(Engine, LinkedCode), LoadError> {
        let linked = match code {
            Code::Component(component) => load::link_component(&self.engine, &self.linker, component)?,
            Code::Module(module) => {
                let linker = preview1::build_linker(&self.engine);
                let linker = linker.map_err(|error| LoadError::WrongType(format!("{error:#}")))?;
                LinkedCode::Program(Program::link_module(&linker, module)?)
            }
        };
        Ok((self.engine.clone(), linked))
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Encoding {
    WebAssembly,
    Precompiled { is_deflated: bool },
}

/// The target of ahead-of-time compilation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompileTarget {
    /// 64-bit ARM, Linux.
    Aarch64,
    /// 64-bit x86, Linux.
    X86_64,
    /// Interpreted bytecode that runs on any 64-bit CPU, 10 to 50 times slower than native code.
    Portable,
}

impl CompileTarget {
    /// Parses `aarch64`, `x86_64` or `portable`.
    pub fn parse(text: &str) -> Option<CompileTarget> {
        match text {
            "aarch64" => Some(CompileTarget::Aarch64),
            "x86_64" => Some(CompileTarget::X86_64),
            "portable" => Some(CompileTarget::Portable),
            _ => None,
        }
    }
}

impl Host {
    /// Creates a host. Starts one thread, which sleeps unless a plugin is executing for a long time.
    pub fn new(settings: HostSettings) -> Result<Host, HostError> {
        let failed = |error: wasmtime::Error| HostError(format!("{error:#}"));
        let native = engine::native_engine().and_then(EngineWithLinker::new).map_err(failed)?;
        let ticker =
            Ticker::start().map_err(|error| HostError(format!("could not start a thread to run plugins: {error}")))?;
        ticker.add_engine(&native.engine);
        let mut tls = (*settings.http_tls).clone();
        tls.alpn_protocols.clear();
        let shared = HostState {
            budget: MemoryBudget::new(settings.memory_bytes_max, agent_runtime::host_memory::read().commit_limit),
            ticker,
            tls: Arc::new(tls),
            proxy: Arc::new(ProxySettings::from_env()),
            cache: settings.cache.as_ref().map(|folder| CodeCache::new(folder.clone(), &native.engine)),
            responder: OnceLock::new(),
            native,
            portable: OnceLock::new(),
            compiling: Arc::new(Semaphore::new(1)),
            settings,
        };
        Ok(Host { shared: Arc::new(shared) })
    }

    /// Passes the HTTP requests of all later runs to `responder` instead of sending them. These requests need no grant.
    /// Only the first call of this function has an effect.
    pub fn set_http_responder(&self, responder: Arc<dyn HttpResponder>) {
        self.shared.responder.get_or_init(|| responder);
    }

    /// Loads a component or module (`.wasm` or `.wasm.gz`). Compiles it on a blocking thread or loads it from the cache,
    /// calls its `describe` function without grants, and validates the description. Rejects precompiled files, because
    /// their origin is unknown.
    pub async fn load(&self, file: impl Into<Bytes>) -> Result<Plugin, LoadError> {
        let file = file.into();
        load::check_component_header(&file)?;
        self.load_plugin(file, Encoding::WebAssembly).await
    }

    /// Loads a plugin like [`Host::load`], but also accepts the output of [`Host::compile`] (`.cwasm`). The caller
    /// guarantees the file's origin.
    ///
    /// A precompiled file is native code with all the privileges of this process, regardless of the sandbox. Call this
    /// only for a path from the operator's own configuration, or for a file whose signature was verified against a
    /// trusted key.
    pub async fn load_trusted_file(&self, file: impl Into<Bytes>) -> Result<Plugin, LoadError> {
        let file = file.into();
        match Self::is_compiled(&file) {
            true if file.len() as u64 > load::COMPILED_BYTES_MAX => Err(LoadError::TooLarge(load::COMPILED_BYTES_MAX)),
            true => self.load_plugin(file, Encoding::Precompiled { is_deflated: false }).await,
            false => self.load(file).await,
        }
    }

    /// Loads a variant from a release: the output of [`Host::compile`], compressed with DEFLATE. The caller guarantees
    /// its origin, as for [`Host::load_trusted_file`].
    pub async fn load_trusted_variant(&self, variant: Bytes) -> Result<Plugin, LoadError> {
        self.load_plugin(variant, Encoding::Precompiled { is_deflated: true }).await
    }

    /// Loads the code on a blocking thread, and retries while the system is out of memory.
    async fn load_plugin(&self, file: Bytes, encoding: Encoding) -> Result<Plugin, LoadError> {
        loop {
            let one = self.shared.acquire_compile_permit(encoding).await;
            let begun = Instant::now();
            let shared = self.shared.clone();
            let bytes = file.clone();
            let loaded = load_on_blocking_thread(move || {
                // Hold the compile permit until the code is loaded, even if the caller has been canceled.
                let _one = one;
                let digest = Digest::of(&bytes);
                crash_guard::check_not_quarantined(digest)?;
                let _running = crash_guard::attribute_crashes_to(digest);
                let linked = match encoding {
                    Encoding::WebAssembly => shared.native.link(&shared.load_from_cache_or_compile(digest, &bytes)?),
                    Encoding::Precompiled { is_deflated } => {
                        shared.load_precompiled(digest, &PrecompiledFile { bytes, is_deflated })
                    }
                };
                Ok((digest, linked?))
            });
            match loaded.await {
                Err(LoadError::NoSystemMemory) => {
                    self.shared.budget.queue.delay_job(OUT_OF_MEMORY_BACKOFF.maximum()).await
                }
                loaded => {
                    let (digest, (engine, code)) = loaded?;
                    let description = load::fetch_description(&self.shared, digest, &engine, &code).await?;
                    let is_outdated = matches!(encoding, Encoding::Precompiled { is_deflated }
                        if PrecompiledFile { bytes: file, is_deflated }.is_from_previous_engine());
                    let shared = self.shared.clone();
                    return Ok(Plugin::new(shared, digest, engine, code, description, begun.elapsed(), is_outdated));
                }
            }
        }
    }

    /// Returns whether a file's name ends in `.cwasm`. Only such a file may contain native code, because an operator
    /// expects every other plugin file to run in the sandbox.
    pub fn has_cwasm_extension(path: &std::path::Path) -> bool {
        path.extension().is_some_and(|extension| extension == "cwasm")
    }

    /// Rejects native code in a file whose name does not end in `.cwasm`.
    ///
    /// # Errors
    /// [`LoadError::Misnamed`].
    pub fn check_native_code_extension(path: &std::path::Path, file: &[u8]) -> Result<(), LoadError> {
        if Host::is_compiled(file) && !Host::has_cwasm_extension(path) { Err(LoadError::Misnamed) } else { Ok(()) }
    }

    /// Whether a file is precompiled (`.cwasm`), based on its first bytes.
    pub fn is_compiled(file: &[u8]) -> bool {
        FileKind::of(file) == FileKind::Precompiled
    }

    /// Whether a file was precompiled by the previous engine, based on its first bytes.
    pub fn is_outdated(mut file: &[u8]) -> bool {
        Host::is_compiled(file) && crate::previous_engine::has_compiled(&mut file)
    }

    /// Precompiles a component for a target. This takes seconds for large components, so call it on a blocking thread.
    /// Without the `compiler` feature, returns an error that explains how to compile.
    pub fn compile(component: &[u8], target: CompileTarget) -> Result<Vec<u8>, LoadError> {
        load::check_component_header(component)?;
        compile_ahead_of_time(&gzip::decompress(component)?, target).map(checksum::append_checksum)
    }

    /// Returns a watch channel with the number of runs that have waited for memory for more than a second.
    pub fn watch_memory_waiter_count(&self) -> watch::Receiver<usize> {
        self.shared.budget.queue.watch_delayed_job_count()
    }

    /// Returns the memory that running plugins currently hold, in bytes. This is 0 when none is running.
    pub fn memory_in_use(&self) -> u64 {
        self.shared.budget.used()
    }
}

impl HostState {
    /// Waits for the compilation permit. Precompiled files do not need it.
    async fn acquire_compile_permit(&self, encoding: Encoding) -> Option<OwnedSemaphorePermit> {
        if encoding == Encoding::WebAssembly { self.compiling.clone().acquire_owned().await.ok() } else { None }
    }

    fn load_precompiled(&self, digest: Digest, file: &PrecompiledFile) -> Result<(Engine, LinkedCode), LoadError> {
        let log = |level, message: &str| self.log(level, message);
        let cache = self.cache.as_ref().filter(|_| !file.is_from_previous_engine());
        let copy = cache.and_then(|cache| cache.keep_precompiled(digest, file, &log));
        let (code, machine) = match copy.map(|copy| self.load_on_matching_engine(&|engine| copy.map(engine))) {
            Some(Ok(mapped)) => mapped,
            _ => {
                let image = file.image()?;
                self.load_on_matching_engine(&|engine| compiled::load_trusted_code(engine, &image))?
            }
        };
        machine.link(&code)
    }

    fn load_on_matching_engine(
        &self,
        load: &dyn Fn(&Engine) -> wasmtime::Result<Code>,
    ) -> Result<(Code, &EngineWithLinker), LoadError> {
        let error = match load(&self.native.engine) {
            Ok(code) => return Ok((code, &self.native)),
            Err(error) => error,
        };
        let machine = self.get_or_init_portable_engine()?;
        let failed = |second: wasmtime::Error| match is_out_of_memory(&error) || is_out_of_memory(&second) {
            true => LoadError::NoSystemMemory,
            false => LoadError::IncompatiblePrecompiled(error.root_cause().to_string()),
        };
        Ok((load(&machine.engine).map_err(failed)?, machine))
    }

    fn log(&self, level: LogLevel, message: &str) {
        self.settings.log.line(&LogLine { plugin: "-", subject: "", level, message });
    }

    fn load_from_cache_or_compile(&self, digest: Digest, component: &[u8]) -> Result<Code, LoadError> {
        let log = |level, message: &str| self.log(level, message);
        let load = || self.cache.as_ref()?.load(digest, &self.native.engine, &log);
        if let Some(code) = load() {
            return Ok(code);
        }
        let _lock =
            self.cache.as_ref().filter(|_| cfg!(feature = "compiler")).and_then(|cache| cache.lock_entry(digest));
        // Another process may have compiled it meanwhile.
        if let Some(code) = load() {
            return Ok(code);
        }
        compile(&self.native.engine, &gzip::decompress(component)?, |code| match &self.cache {
            Some(cache) => cache.store_and_load(digest, &self.native.engine, code, &log),
            None => None,
        })
    }

    fn get_or_init_portable_engine(&self) -> Result<&EngineWithLinker, LoadError> {
        if let Some(machine) = self.portable.get() {
            return Ok(machine);
        }
        let made = engine::portable_engine().and_then(EngineWithLinker::new);
        let made = made.map_err(|error| LoadError::IncompatiblePrecompiled(format!("{error:#}")))?;
        let machine = self.portable.get_or_init(|| {
            self.ticker.add_engine(&made.engine);
            made
        });
        Ok(machine)
    }

    /// Marks a cache entry as used or unused. An entry is marked as used while its plugin is loaded, so that the entry
    /// is not evicted.
    pub(crate) fn set_cache_entry_in_use(&self, digest: Digest, used: bool) {
        if let Some(cache) = &self.cache {
            cache.set_in_use(digest, used);
        }
    }
}

/// Compiles a component and passes the code to `keep`, which caches it. Returns the file-backed code from `keep`, or
/// the in-memory code if caching failed.
#[cfg(feature = "compiler")]
fn compile(engine: &Engine, component: &[u8], keep: impl FnOnce(&[u8]) -> Option<Code>) -> Result<Code, LoadError> {
    let failed = |error: wasmtime::Error| match is_out_of_memory(&error) {
        true => LoadError::NoSystemMemory,
        false => compilation_error(component, &error),
    };
    let code = precompile(engine, component).map_err(failed)?;
    match keep(&code) {
        Some(kept) => Ok(kept),
        None => compiled::load_freshly_compiled_code(engine, &code).map_err(failed),
    }
}

#[cfg(not(feature = "compiler"))]
fn compile(_: &Engine, _: &[u8], _: impl FnOnce(&[u8]) -> Option<Code>) -> Result<Code, LoadError> {
    Err(LoadError::NeedsCompiler)
}

#[cfg(feature = "compiler")]
fn compile_ahead_of_time(component: &[u8], target: CompileTarget) -> Result<Vec<u8>, LoadError> {
    let failed = |error: wasmtime::Error| compilation_error(component, &error);
    let config = engine::config(Some(engine::target_triple(target))).map_err(failed)?;
    let engine = Engine::new(&config).map_err(failed)?;
    precompile(&engine, component).map_err(failed)
}

#[cfg(feature = "compiler")]
fn precompile(engine: &Engine, file: &[u8]) -> wasmtime::Result<Vec<u8>> {
    if FileKind::of(file) == FileKind::Module {
        engine.precompile_module(file)
    } else {
        engine.precompile_component(file)
    }
}

#[cfg(not(feature = "compiler"))]
fn compile_ahead_of_time(_: &[u8], _: CompileTarget) -> Result<Vec<u8>, LoadError> {
    Err(LoadError::NeedsCompiler)
}

#[cfg(feature = "compiler")]
fn compilation_error(component: &[u8], error: &wasmtime::Error) -> LoadError {
    let mut validator = wasmparser::Validator::new_with_features(wasmparser::WasmFeatures::all());
    match load::check_wasi_version(component) {
        Err(unsupported) => unsupported,
        Ok(()) if validator.validate_all(component).is_ok() => {
            LoadError::UnsupportedFeature(error.root_cause().to_string())
        }
        Ok(()) => LoadError::DoesNotCompile(format!("{error:#}")),
    }
}

async fn load_on_blocking_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, LoadError> + Send + 'static,
) -> Result<T, LoadError> {
    let done = spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(LoadError::DoesNotCompile(error.to_string())))
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host").field("memory_in_use", &self.memory_in_use()).finish_non_exhaustive()
    }
}
