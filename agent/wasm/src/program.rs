//! Starts a plain program: a `wasi:cli` command of WASI 0.2, or a module of WASI 0.1.

use wasmtime::component::InstancePre;
use wasmtime::{ExternType, Linker, Module, Store, UnknownImportError};
use wasmtime_wasi::I32Exit;
use wasmtime_wasi::p2::bindings::CommandIndices;

use crate::error::LoadError;
use crate::preview1::NO_SOCKETS_CLAUSE;
use crate::run_log::sanitize_line;
use crate::state::RunState;

/// The function at which a module starts.
const ENTRY_POINT: &str = "_start";

const PAGE_BYTES: u64 = 64 << 10;

/// How the libraries of Go and Rust report that there are no sockets. They never ask the host for one.
const NETWORK_ERRORS: [&str; 3] = ["dial tcp", "dial udp", "operation not supported on this platform"];

/// A linked program.
pub(crate) enum Program {
    Component(InstancePre<RunState>, CommandIndices),
    Module(wasmtime::InstancePre<RunState>),
}

impl Program {
    pub(crate) fn link_module(linker: &Linker<RunState>, module: &Module) -> Result<Program, LoadError> {
        let Some(ExternType::Func(_)) = module.get_export(ENTRY_POINT) else { return Err(LoadError::NotAProgram) };
        linker.instantiate_pre(module).map(Program::Module).map_err(|error| {
            match error.downcast_ref::<UnknownImportError>() {
                Some(import) => {
                    LoadError::MissingModuleImport(sanitize_line(&format!("{}.{}", import.module(), import.name())))
                }
                None => LoadError::WrongType(sanitize_line(&format!("{error:#}"))),
            }
        })
    }

    /// The memory with which a run starts, as far as the code declares it.
    pub(crate) fn initial_bytes(&self) -> u64 {
        let resources = match self {
            Program::Component(pre, _) => pre.component().resources_required(),
            Program::Module(pre) => Some(pre.module().resources_required()),
        };
        resources.and_then(|resources| resources.max_initial_memory_size).unwrap_or(0).saturating_mul(PAGE_BYTES)
    }

    /// Runs the program to its end, and returns whether it has succeeded. A trap is an error, and so is a failure after
    /// a denied allocation.
    pub(crate) async fn run(&self, store: &mut Store<RunState>) -> wasmtime::Result<bool> {
        let is_success = match self.call_main(store).await {
            Ok(is_success) => is_success,
            Err(error) => error.downcast_ref().map(|I32Exit(code)| *code == 0).ok_or(error)?,
        };
        let RunState { denials, grants, command, .. } = store.data();
        if !is_success && denials.exceeded_memory().is_some() {
            wasmtime::bail!("the program ran out of memory");
        }
        if let (Program::Module(_), Some(command)) = (self, command) {
            let expects_network = !grants.network.is_empty() || !grants.urls.is_empty();
            if !is_success && expects_network || command.has_reported_any(&NETWORK_ERRORS) {
                denials.add(|| NO_SOCKETS_CLAUSE.to_owned());
            }
        }
        Ok(is_success)
    }

    async fn call_main(&self, store: &mut Store<RunState>) -> wasmtime::Result<bool> {
        match self {
            Program::Component(pre, export) => {
                let instance = pre.instantiate_async(&mut *store).await?;
                Ok(export.load(&mut *store, &instance)?.wasi_cli_run().call_run(store).await?.is_ok())
            }
            Program::Module(pre) => {
                store.data_mut().open_initial_descriptors()?;
                let instance = pre.instantiate_async(&mut *store).await?;
                instance.get_typed_func::<(), ()>(&mut *store, ENTRY_POINT)?.call_async(store, ()).await.map(|()| true)
            }
        }
    }
}
