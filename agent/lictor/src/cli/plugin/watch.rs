//! The flag `-watch` of `plugin run` and `plugin test`, which repeats the command whenever one of its files changes.
//!
//! Files are polled by path. That also works when an editor replaces a file, and on network and container mounts.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_cli::command::{Failure, Invocation};
use agent_compat::goflag::FlagSpec;
use agent_core::digest::Digest;
use agent_wasm::{DirectoryGrant, Plugin};
use serde_json::Value;

pub(super) const FLAG: FlagSpec =
    FlagSpec::bool("watch", "Run again whenever the plugin, its script or a file that the command reads changes.");

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The inode, size and change time of a file; `None` if the file is missing.
type FileFingerprint = Option<(u64, u64, i64, i64)>;

/// The files and the plugin that `plugin run` or `plugin test` read during its latest run.
#[derive(Default)]
pub(super) struct WatchedInputs {
    files: Vec<(PathBuf, FileFingerprint)>,
    plugin: Option<Plugin>,
}

impl WatchedInputs {
    /// Watches a file. Call this before reading the file, so that no change is missed.
    pub(super) fn watch(&mut self, path: impl AsRef<Path>) {
        self.files.push((path.as_ref().to_owned(), file_fingerprint(path.as_ref())));
    }

    /// Watches the script that `config` names in its `file` field. The `script` plugin's config has such a field.
    pub(super) fn watch_script(&mut self, config: &Value, directories: &[DirectoryGrant]) {
        let Some(script) = config["file"].as_str().map(Path::new) else { return };
        for directory in directories {
            if let Ok(relative) = script.strip_prefix(&directory.guest) {
                self.watch(directory.host.join(relative));
            }
        }
    }

    /// Returns the plugin from the previous run if `component` is unchanged. Otherwise calls `load`.
    pub(super) fn load_plugin(
        &mut self,
        component: Vec<u8>,
        load: impl FnOnce(Vec<u8>) -> Result<Plugin, String>,
    ) -> Result<Plugin, String> {
        let unchanged = self.plugin.take().filter(|plugin| plugin.digest() == Digest::of(&component));
        let plugin = unchanged.map_or_else(|| load(component), Ok)?;
        Ok(self.plugin.insert(plugin).clone())
    }

    /// Waits until a file has changed, and then until the files stop changing, because a build takes time to write
    /// them.
    async fn wait_for_change(&mut self) {
        let mut has_changed = false;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let mut is_changing = false;
            for (path, known) in &mut self.files {
                let current = file_fingerprint(path);
                is_changing |= std::mem::replace(known, current) != current;
            }
            if has_changed && !is_changing {
                return;
            }
            has_changed |= is_changing;
        }
    }
}

fn file_fingerprint(path: &Path) -> FileFingerprint {
    path.metadata().ok().map(|file| (file.ino(), file.size(), file.ctime(), file.ctime_nsec()))
}

/// Runs a command once or, with `-watch`, until the process is interrupted.
pub(super) fn run_or_watch(
    call: &mut Invocation,
    mut command: impl FnMut(&mut Invocation, &mut WatchedInputs) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut inputs = WatchedInputs::default();
    loop {
        let result = command(call, &mut inputs);
        // Do not watch if the command failed before it read any file. Its arguments are then wrong, and editing a file
        // cannot fix that.
        if !call.flags.bool("watch") || inputs.files.is_empty() {
            return result;
        }
        if let Some(failure) = result.err().filter(|failure| !failure.message.is_empty()) {
            call.eprint_line(&failure.message);
        }
        let _ = call.out.flush();
        call.eprint_line("Waiting for a change. Press Ctrl-C to stop.");
        let changed = async {
            inputs.wait_for_change().await;
            Ok(())
        };
        super::block_on(changed).map_err(Failure::new)?;
        inputs.files.clear();
    }
}
