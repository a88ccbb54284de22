//! Errors from creating a host or loading a plugin.

use std::fmt;

/// Why there is no host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostError(pub(crate) String);

impl fmt::Display for HostError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "could not start the plugin host: {}", self.0)
    }
}

impl std::error::Error for HostError {}

/// Why a component is not loaded. Nothing is left behind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoadError {
    /// Not a component: a plain module, a text, a truncated file. Says what it is.
    NotAComponent(String),
    /// Larger than this many bytes.
    TooLarge(u64),
    /// It exports neither world of ours, or both; these are its exports.
    WrongWorld(Vec<String>),
    /// It needs an interface newer than this agent's.
    NewerInterface {
        /// The interface and version it names.
        asked: String,
        /// The version here.
        ours: String,
    },
    /// It imports what neither WASI 0.2 nor our interfaces have, by this name.
    MissingImport(String),
    /// It imports or exports something of the right name and the wrong type.
    WrongType(String),
    /// This build has no compiler.
    NeedsCompiler,
    /// It was compiled ahead, which only [`crate::Host::load_trusted`] takes.
    CompiledAhead,
    /// It was compiled ahead for another processor, another version of the agent, or is damaged. Says which.
    IncompatiblePrecompiled(String),
    /// Its own description breaks a rule.
    BadDescription {
        /// The field of `description`.
        field: &'static str,
        /// What is wrong with it.
        why: String,
    },
    /// It failed when it was asked to describe itself, which it does without any grant.
    Describe(crate::Failure),
    /// The compiler refused it.
    DoesNotCompile(String),
}

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LoadError::NotAComponent(what) => write!(f, "not a WebAssembly component: {what}"),
            LoadError::TooLarge(max) => write!(f, "the file exceeds the plugin size limit of {}", crate::failure::bytes(*max)),
            LoadError::WrongWorld(exports) => {
                let exports = if exports.is_empty() { "nothing".to_owned() } else { exports.join(", ") };
                write!(f, "a plugin must export lictor:plugin/about and either lictor:plugin/check or lictor:plugin/renderer; this one exports {exports}")
            }
            LoadError::NewerInterface { asked, ours } => {
                write!(f, "the plugin requires {asked}, but this agent provides {ours}: upgrade the agent, or build the plugin against {ours}")
            }
            LoadError::MissingImport(name) => write!(f, "the plugin imports {name}, but this agent provides only WASI 0.2 and lictor:plugin"),
            LoadError::WrongType(why) => write!(f, "an interface has the wrong type: {why}"),
            LoadError::NeedsCompiler => f.write_str(
                "this build of lictor has no compiler: run `lictor plugin compile --target portable FILE` with the full build \
                 (or --target aarch64 or x86_64 for speed) and use the .cwasm it writes",
            ),
            LoadError::CompiledAhead => f.write_str(
                "a precompiled plugin is native code, so it must have a trusted signature or be loaded from a path in the agent's configuration",
            ),
            LoadError::IncompatiblePrecompiled(why) => {
                write!(f, "the precompiled plugin is incompatible with this agent ({why}): recompile it for this CPU with this version of `lictor plugin compile`")
            }
            LoadError::BadDescription { field, why } => write!(f, "the plugin's description is invalid: {field} {why}"),
            LoadError::Describe(failure) => write!(f, "the plugin's describe function failed: {failure}"),
            LoadError::DoesNotCompile(why) => write!(f, "damaged, truncated or not valid WebAssembly: {why}"),
        }
    }
}

impl std::error::Error for LoadError {}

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
