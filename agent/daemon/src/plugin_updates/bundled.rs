//! Finds a bundled plugin by name in the plugin directory. lictor's packages and container images install that
//! directory.
//!
//! The directory is part of the agent's installation. The agent therefore trusts the precompiled files there, just as
//! it trusts the file named by a plugin block's `path`.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use agent_node_rules::plugin::release::{PORTABLE_TARGET, Platform};
use agent_node_rules::plugin::saved_state::FileProvenance;

use super::offered_version::{NO_COMPILER_MESSAGE, OfferedVersion};
use crate::release::handover::Handover;

/// The directory in which packages and images install the plugins.
const SYSTEM_DIRECTORY: &str = "/usr/lib/lictor/plugins";

/// How to get a bundled plugin that is missing.
pub const INSTALL_ADVICE: &str = "check the name, add it with `install.sh --plugins` or `lictor release create -plugins` \
    (for a source build, run cross/plugins)";

/// Returns the default of `plugin_dir`. On a host without the system's directory, that is the directory in which
/// `cross/plugins` has installed the user's own plugins.
///
/// The directory may hold native code. It must therefore belong to this user, which `HOME` alone does not guarantee
/// under `sudo`.
pub fn default_directory() -> PathBuf {
    let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let data = variable("XDG_DATA_HOME").or_else(|| Some(variable("HOME")?.join(".local/share")));
    let is_own = |path: &PathBuf| path.metadata().is_ok_and(|found| found.uid() == rustix::process::geteuid().as_raw());
    let own = data.map(|data| data.join("lictor/plugins")).filter(is_own);
    own.filter(|_| !Path::new(SYSTEM_DIRECTORY).exists()).unwrap_or_else(|| SYSTEM_DIRECTORY.into())
}

/// Reads the first of `NAME.ARCHITECTURE.cwasm`, `NAME.wasm` and `NAME.portable.cwasm` that runs on `platform`. Returns
/// `None` if none of these files exists. `name` must be a valid plugin name. Performs blocking I/O.
///
/// If the agent was installed by a self-update, the plugins of that release take precedence over those in `directory`.
///
/// # Errors
/// At least one of the files exists, but none of them is usable.
pub fn find(directory: &Path, name: &str, platform: &Platform) -> io::Result<Option<OfferedVersion>> {
    let released = Handover::current().and_then(Handover::plugins_path);
    match released.map(|released| find_in(&released, name, platform)).transpose()?.flatten() {
        Some(offer) => Ok(Some(offer)),
        None => find_in(directory, name, platform),
    }
}

fn find_in(directory: &Path, name: &str, platform: &Platform) -> io::Result<Option<OfferedVersion>> {
    let extensions =
        [format!("{}.cwasm", platform.architecture), "wasm".to_owned(), format!("{PORTABLE_TARGET}.cwasm")];
    // Also try the name with underscores, because Cargo builds the package `http-json` as `http_json.wasm`.
    let stems = [name.to_owned(), name.replace('-', "_")];
    let mut first_error = None;
    for (extension, stem) in extensions.iter().flat_map(|extension| stems.iter().map(move |stem| (extension, stem))) {
        let path = directory.join(format!("{stem}.{extension}"));
        match OfferedVersion::read(&path, FileProvenance::Bundled)
            .and_then(|offer| require_runnable_plugin(offer, platform))
        {
            Ok(offer) => return Ok(Some(offer)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                first_error.get_or_insert(format!("could not use the bundled plugin {}: {error}", path.display()));
            }
        }
    }
    first_error.map_or(Ok(None), |error| Err(io::Error::other(error)))
}

fn require_runnable_plugin(offer: OfferedVersion, platform: &Platform) -> io::Result<OfferedVersion> {
    if offer.version.artifacts[0].is_precompiled {
        agent_wasm::check_precompiled(&offer.files[0]).map_err(io::Error::other)?;
    } else if !platform.compiles || !agent_wasm::FileKind::of(&offer.files[0]).is_webassembly() {
        let cause = if platform.compiles { "the file is damaged" } else { NO_COMPILER_MESSAGE };
        return Err(io::Error::other(format!("{cause}: install the plugins that come with this lictor version")));
    }
    Ok(offer)
}

/// Returns the error message for a plugin that is not in the directory.
pub fn not_found_message(directory: &Path, name: &str) -> String {
    format!("there is no bundled plugin {name:?} in {}: {INSTALL_ADVICE}, or set plugin_dir", directory.display())
}
