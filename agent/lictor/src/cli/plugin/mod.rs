//! `plugin`: commands for local plugin files and for the plugins stored on the servers.
//!
//! This module has the shared helpers. [`push`] uploads, [`sign`] handles keys and signatures, [`show`] lists, and
//! `oci` talks to registries.

mod activation;
mod code_cache;
mod command_table;
pub mod compile;
pub mod config_validation;
mod files;
pub mod new;
mod oci;
mod package;
pub mod push;
mod retry;
mod rollback;
pub mod run;
mod run_secrets;
mod run_state;
pub mod script_file;
pub mod show;
pub mod sign;
mod testing;
#[cfg(test)]
mod tests;
mod upload;
pub mod validation;
mod watch;

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use agent_cli::command::{Failure, Invocation};
use agent_compat::go;
use agent_core::signature::Signature;
use agent_core::state::plugin::{FILE_BYTES_MAX, RELEASE_FILE_BYTES_MAX, check_name};
use agent_local::plugin::trust::{SIG_FILE_BYTES_MAX, parse_sig_file};
use agent_node_rules::plugin::release::OUTDATED_CODE;
use agent_wasm::{
    COMPILED_BYTES_MAX, Host, HostSettings, LogLine, NameResolver, PLATFORM, Plugin, PluginLog, SystemResolver,
};
pub use command_table::COMMANDS;

use agent_daemon::plugin_updates::bundled::{self, INSTALL_ADVICE};

/// Returns the command's only positional argument. `what` names the argument in errors.
pub(super) fn single_argument(run: &Invocation, what: &str) -> Result<String, Failure> {
    match run.args() {
        [] => Err(Failure::new(format!("Missing {what} argument"))),
        [word] => Ok(word.clone()),
        words => Err(agent_cli::command::too_many_arguments_error(1, words.len())),
    }
}

/// Reads a plugin file.
fn read_plugin(path: &str) -> Result<Vec<u8>, Failure> {
    let bytes_max = if path.ends_with(".release") { RELEASE_FILE_BYTES_MAX } else { FILE_BYTES_MAX };
    let is_too_large = Path::new(path).metadata().is_ok_and(|file| file.len() > bytes_max);
    let bytes =
        read_bounded_file(path, bytes_max).map_err(|failure| match is_too_large && path.ends_with(".wasm") {
            true => Failure::new(format!("{}: compress it with gzip, and use the .wasm.gz file", failure.message)),
            false => failure,
        })?;
    if bytes.is_empty() {
        return Err(Failure::new(format!("{path} is empty")));
    }
    reject_misnamed_file(path, bytes)
}

fn reject_misnamed_file(path: &str, bytes: Vec<u8>) -> Result<Vec<u8>, Failure> {
    Host::check_native_code_extension(Path::new(path), &bytes)
        .map_err(|error| Failure::new(format!("{path}: {error}")))?;
    Ok(bytes)
}

/// Reads the file at the path `word`. If there is no such file and `word` is a valid plugin name, reads the bundled
/// plugin of that name. For a script file, reads the plugin that runs scripts.
fn read_file_or_bundled_plugin(run: &Invocation, word: &str) -> Result<Vec<u8>, Failure> {
    let is_script = script_file::is_script(word);
    if !is_script && (Path::new(word).is_file() || check_name(word).is_err()) {
        return reject_misnamed_file(word, read_bounded_file(word, COMPILED_BYTES_MAX)?);
    }
    let directory = &plugin_directory(run);
    let name = if is_script { script_file::PLUGIN_NAME } else { word };
    match bundled::find(directory, name, &PLATFORM).map_err(Failure::new)? {
        Some(mut offer) => Ok(offer.files.swap_remove(0).into()),
        None if is_script => Err(Failure::new(missing_bundled_plugin_message(directory, name))),
        None => Err(Failure::new(format!(
            "{word} is neither a file nor a bundled plugin in {}: {INSTALL_ADVICE}, or pass -plugin-dir",
            directory.display()
        ))),
    }
}

/// Returns the directory of the bundled plugins.
pub(super) fn plugin_directory(run: &Invocation) -> PathBuf {
    run.flags.last("plugin-dir").map_or_else(bundled::default_directory, Into::into)
}

pub(super) fn missing_bundled_plugin_message(directory: &Path, name: &str) -> String {
    format!("there is no bundled plugin {name:?} in {}: {INSTALL_ADVICE}, or pass -plugin-dir", directory.display())
}

/// Reads a config, script or template in UTF-8 or UTF-16.
fn read_text_file(path: &str) -> Result<String, Failure> {
    let bytes = read_bounded_file(path, run::INPUT_FILE_BYTES_MAX)?;
    Ok(agent_compat::text::decode(&bytes).map_err(|error| Failure::new(format!("{path}: {error}")))?.into_owned())
}

/// Runs a future in a command that has no API client.
fn block_on<T>(future: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| format!("could not start the async runtime: {error}"))?.block_on(future)
}

/// Reads a `.sig` file.
fn read_signature(path: &str) -> Result<Signature, Failure> {
    let bytes = read_bounded_file(path, SIG_FILE_BYTES_MAX)?;
    parse_sig_file(&String::from_utf8_lossy(&bytes)).map_err(|reason| Failure::new(format!("{path}: {reason}")))
}

/// Reads a file of at most `bytes_max` bytes.
pub(super) fn read_bounded_file(path: &str, bytes_max: u64) -> Result<Vec<u8>, Failure> {
    let failed = |error: std::io::Error| Failure::new(format!("open {path}: {}", go::format_io_error(&error)));
    let mut bytes = Vec::new();
    File::open(path).map_err(failed)?.take(bytes_max + 1).read_to_end(&mut bytes).map_err(failed)?;
    if bytes.len() as u64 > bytes_max {
        return Err(Failure::new(format!("{path} is larger than the limit of {bytes_max} bytes")));
    }
    Ok(bytes)
}

/// The memory limit for one plugin run, in bytes.
const MEMORY_BYTES_MAX: u64 = 2 << 30;

/// Loads a plugin in this process.
///
/// A precompiled plugin is native code, which the sandbox cannot confine. It must not be able to pass as an ordinary
/// `.wasm` file, so the caller must first reject a precompiled file that lacks the `.cwasm` extension.
async fn load_trusted_plugin(component: Vec<u8>) -> Result<Plugin, String> {
    load_trusted_plugin_into(&start_host(Arc::new(SystemResolver), &component).await?, component).await
}

async fn load_trusted_plugin_into(host: &Host, component: Vec<u8>) -> Result<Plugin, String> {
    let plugin = host.load_trusted_file(component).await.map_err(|error| error.to_string())?;
    if plugin.is_outdated() {
        eprintln!("Warning: {OUTDATED_CODE}: precompile it again with this version");
    }
    Ok(plugin)
}

/// Starts the host for one plugin file. All commands of a user share the compiled code.
async fn start_host(lookup: Arc<dyn NameResolver>, file: &[u8]) -> Result<Host, String> {
    let is_compiled_here = PLATFORM.compiles && !Host::is_compiled(file);
    let cache = if is_compiled_here { code_cache::prepare_directory(&|name| std::env::var(name).ok()) } else { None };
    let settings = HostSettings {
        cache,
        memory_bytes_max: MEMORY_BYTES_MAX,
        http_tls: agent_tls::plugin::default_config().await.map_err(|error| error.to_string())?,
        log: Arc::new(StderrPluginLog),
        lookup,
        lasting_states: Arc::default(),
    };
    Host::new(settings).map_err(|error| error.to_string())
}

/// Prints a plugin's log lines to stderr.
struct StderrPluginLog;

impl PluginLog for StderrPluginLog {
    fn line(&self, line: &LogLine<'_>) {
        eprintln!(
            "{:?}: {}",
            line.level,
            agent_cli::terminal::escape_text(&run_secrets::hide(line.message.to_owned()))
        );
    }
}
