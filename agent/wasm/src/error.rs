//! Errors from creating a host or loading a plugin.

use std::io;

use agent_runtime::crash_guard::Quarantine;
use rustix::io::Errno;
use tokio::time::Instant;

/// Why there is no host.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("could not start the plugin host: {0}")]
pub struct HostError(pub(crate) String);

/// Why a component is not loaded. Nothing is left behind.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    /// Not a component: a plain module, a text, a truncated file. Says what it is.
    #[error("not a WebAssembly component: {0}")]
    NotAComponent(String),
    /// Larger than this many bytes.
    #[error("the file exceeds the plugin size limit of {}", crate::failure::bytes(*.0))]
    TooLarge(u64),
    /// Its exports, which match none of our worlds.
    #[error(
        "a plugin must export lictor:plugin/about and a check, notifier, discoverer or renderer. A renderer cannot \
         be combined with the other kinds. This plugin exports {}",
        if .0.is_empty() { "nothing".to_owned() } else { .0.join(", ") }
    )]
    WrongWorld(Vec<String>),
    /// It needs an interface newer than this agent's.
    #[error(
        "the plugin requires {asked}, but this agent provides {ours}: upgrade the agent, or build the plugin against {ours}"
    )]
    NewerInterface {
        /// The interface and version it names.
        asked: String,
        /// The version here.
        ours: String,
    },
    /// It imports what neither WASI 0.2 nor our interfaces have, by this name.
    #[error("the plugin imports {0}, but this agent provides only WASI 0.2 and lictor:plugin")]
    MissingImport(String),
    /// It imports or exports something of the right name and the wrong type.
    #[error("the plugin's interface is incompatible with this agent: {0}")]
    WrongType(String),
    /// This build has no compiler.
    #[error(
        "this build of lictor cannot compile plugins: run `lictor plugin compile --target portable FILE` with \
         the full binary and use the resulting .cwasm file"
    )]
    NeedsCompiler,
    /// It was compiled ahead, which only [`crate::Host::load_trusted`] takes.
    #[error(
        "the precompiled plugin is native code and has no trusted signature: sign it with a key listed \
         in plugin_trust"
    )]
    Precompiled,
    /// The file has native code, but its name does not say so.
    #[error(
        "the file contains native code, which runs outside the sandbox, but its name does not end in .cwasm: use the \
         WebAssembly file, or rename this one if you trust its author"
    )]
    Misnamed,
    /// It was compiled ahead for another processor, another version of the agent, or is damaged. Says which.
    #[error(
        "the precompiled plugin is incompatible with this agent ({0}): recompile it for this CPU with this version of `lictor plugin compile`"
    )]
    IncompatiblePrecompiled(String),
    /// It was compiled ahead, and has changed since.
    #[error("the precompiled plugin is damaged (checksum mismatch): install it again")]
    DamagedPrecompiled,
    /// Its own description breaks a rule.
    #[error("the plugin's description is invalid: {field} {why}")]
    BadDescription {
        /// The field of `description`.
        field: &'static str,
        /// What is wrong with it.
        why: String,
    },
    /// It failed when it was asked to describe itself, which it does without any grant.
    #[error("the plugin's describe function failed: {0}")]
    Describe(crate::Failure),
    /// The system denied the memory for its code. The host waits and tries again, so callers never see this.
    #[error("the system has no memory for the plugin's code")]
    NoSystemMemory,
    /// It has crashed the agent repeatedly.
    #[error("the plugin is {0}")]
    Quarantined(#[from] Quarantine),
    /// The compiler refused it.
    #[error("the plugin file is damaged, truncated or not valid WebAssembly: {0}")]
    DoesNotCompile(String),
}

impl LoadError {
    /// When to load the same file again, if that may succeed.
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

    /// What a build without the feature `compiler` says to every `.wasm`.
    #[test]
    fn who_has_no_compiler_is_told_how_to_compile() {
        let text = LoadError::NeedsCompiler.to_string();
        assert!(text.contains("`lictor plugin compile --target portable FILE`") && text.contains(".cwasm"), "{text}");
    }
}
