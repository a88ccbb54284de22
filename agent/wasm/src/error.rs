//! Errors from creating a host or loading a plugin.

use std::io;

use agent_runtime::crash_guard::Quarantine;
use rustix::io::Errno;
use tokio::time::Instant;

/// An error from creating the plugin host.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("could not start the plugin host: {0}")]
pub struct HostError(pub(crate) String);

/// An error from loading a component. A failed load leaves no state behind.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    /// The file is not a component. It may be a text file or a truncated file. Holds a description.
    #[error("not a WebAssembly component: {0}")]
    NotAComponent(String),
    /// The file exceeds this size limit, in bytes.
    #[error("the file exceeds the plugin size limit of {}", crate::failure::format_size(*.0))]
    TooLarge(u64),
    /// The component's exports match no supported world. Holds the list of exports.
    #[error(
        "a plugin must export lictor:plugin/about and a check, notifier, discoverer or renderer. A renderer cannot \
         be combined with the other kinds. A check can instead export only wasi:cli/run. This plugin exports {}",
        if .0.is_empty() { "nothing".to_owned() } else { .0.join(", ") }
    )]
    WrongWorld(Vec<String>),
    /// The plugin requires a newer interface than this agent provides.
    #[error(
        "the plugin requires {asked}, but this agent provides {ours}: upgrade the agent, or build the plugin against {ours}"
    )]
    NewerInterface {
        /// The interface and version that the plugin requires.
        asked: String,
        /// The version that this agent provides.
        ours: String,
    },
    /// The plugin has an import that neither WASI 0.2 nor lictor's interfaces provide. Holds the import's name.
    #[error("the plugin imports {0}, but this agent provides only WASI 0.2 and lictor:plugin")]
    MissingImport(String),
    /// A module has an import that WASI 0.1 does not define. Holds the import's name.
    #[error(
        "the module imports {0}, but a module gets only WASI 0.1, which has no sockets and no threads: build it for \
         wasip1, wasm32-wasi or wasm32-wasip2"
    )]
    MissingModuleImport(String),
    /// A module is a library.
    #[error("the module is not a program, because it exports no function _start: build it with a main function")]
    NotAProgram,
    /// The plugin is valid WebAssembly that the engine cannot run. Holds the compiler's error.
    #[error(
        "the plugin uses an unsupported feature of WebAssembly ({0}): build it without exceptions, garbage collection \
         and threads"
    )]
    UnsupportedFeature(String),
    /// The plugin is built for WASI 0.3.
    #[error("the plugin uses WASI 0.3, which is unsupported: build it for WASI 0.2 (wasm32-wasip2)")]
    UnsupportedWasi,
    /// An import or export has a known name but the wrong type.
    #[error("the plugin's interface is incompatible with this agent: {0}")]
    WrongType(String),
    /// This build has no compiler.
    #[error(
        "this build of lictor cannot compile plugins: run `lictor plugin compile --target portable FILE` with \
         the full binary and use the resulting .cwasm file"
    )]
    NeedsCompiler,
    /// The file is precompiled, which only [`crate::Host::load_trusted_file`] accepts.
    #[error(
        "the precompiled plugin is native code and has no trusted signature: sign it with a key listed \
         in plugin_trust"
    )]
    Precompiled,
    /// The file contains native code, but its name does not end in `.cwasm`.
    #[error(
        "the file contains native code, which runs outside the sandbox, but its name does not end in .cwasm: use the \
         WebAssembly file, or rename this one if you trust its author"
    )]
    Misnamed,
    /// The precompiled file targets another CPU or agent version, or is damaged. Holds the cause.
    #[error(
        "the precompiled plugin is incompatible with this agent ({0}): recompile it for this CPU with this version of `lictor plugin compile`"
    )]
    IncompatiblePrecompiled(String),
    /// The precompiled file does not match its checksum.
    #[error("the precompiled plugin is damaged (checksum mismatch): install it again")]
    DamagedPrecompiled,
    /// The plugin's self-description is invalid.
    #[error("the plugin's description is invalid: {field} {why}")]
    BadDescription {
        /// The name of the invalid field in the plugin's self-description.
        field: &'static str,
        /// The reason that the field is invalid.
        why: String,
    },
    /// The plugin's `describe` function failed. It runs without any grants.
    #[error("the plugin's describe function failed: {0}")]
    Describe(crate::Failure),
    /// The system had no memory for the plugin's code. The host waits and retries, so callers never see this error.
    #[error("the system has no memory for the plugin's code")]
    NoSystemMemory,
    /// The plugin has crashed the agent repeatedly.
    #[error("the plugin is {0}")]
    Quarantined(#[from] Quarantine),
    /// The compiler rejected the component.
    #[error("the plugin file is damaged, truncated or not valid WebAssembly: {0}")]
    DoesNotCompile(String),
}

impl LoadError {
    /// Returns when to retry loading the same file, if a retry may succeed.
    pub fn retry_at(&self) -> Option<Instant> {
        if let LoadError::Quarantined(quarantine) = self { Some(quarantine.until) } else { None }
    }
}

/// Whether the system denied memory to the engine, as it does under `ulimit -v` or without overcommit.
pub(crate) fn is_out_of_memory(error: &wasmtime::Error) -> bool {
    let errno = |cause: &(dyn std::error::Error + 'static)| {
        cause.downcast_ref::<Errno>().copied().or_else(|| Errno::from_io_error(cause.downcast_ref::<io::Error>()?))
    };
    error.is::<wasmtime::OutOfMemory>() || error.chain().any(|cause| errno(cause) == Some(Errno::NOMEM))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A build without the `compiler` feature returns this error for every `.wasm` file.
    #[test]
    fn the_error_for_a_missing_compiler_explains_how_to_precompile() {
        let text = LoadError::NeedsCompiler.to_string();
        assert!(text.contains("`lictor plugin compile --target portable FILE`") && text.contains(".cwasm"), "{text}");
    }
}
