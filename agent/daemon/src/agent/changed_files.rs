//! Detects changes to the agent's configuration files, for `auto_reload_config`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_compat::goflag::ParsedFlags;
use agent_runtime::file_watch::FileWatch;
use agent_runtime::task::SpawnBoxed;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::config::Config;

/// The debounce delay. It is needed because a certificate and its key are written as two separate files.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(500);

/// A watch on the configuration files and on the certificate and secret files that the configuration names.
pub struct ConfigFileWatcher {
    changed: mpsc::Receiver<()>,
    /// Whether a change is waiting to be reported.
    is_due: bool,
    /// One task per file, aborted on drop.
    _watches: JoinSet<()>,
}

impl ConfigFileWatcher {
    /// Watches the files of an agent started with the flags `given`. Watches nothing unless `auto_reload_config` is
    /// set.
    pub fn start(given: &ParsedFlags, config: &Config) -> ConfigFileWatcher {
        let (sender, changed) = mpsc::channel(1);
        let mut watches = JoinSet::new();
        for path in if config.auto_reload { watched_paths(given, config) } else { Vec::new() } {
            watches.spawn_boxed(forward_changes(path, sender.clone()));
        }
        ConfigFileWatcher { changed, is_due: false, _watches: watches }
    }

    /// Resolves after a change, once the debounce delay has passed. Cancel safe.
    pub async fn wait_for_change(&mut self) {
        if !self.is_due && self.changed.recv().await.is_none() {
            std::future::pending::<()>().await;
        }
        self.is_due = true;
        while tokio::time::timeout(DEBOUNCE_DELAY, self.changed.recv()).await.is_ok_and(|more| more.is_some()) {}
        self.is_due = false;
    }
}

async fn forward_changes(path: PathBuf, changed: mpsc::Sender<()>) {
    let mut started = FileWatch::of_file(&path).await;
    while let Ok(watch) = &started {
        watch.changed().await;
        started = FileWatch::of_file(&path).await;
        // If the channel is full, a notification is already pending.
        let _ = changed.try_send(());
    }
    if let Err(error) = started {
        tracing::warn!(path = %path.display(), %error, "cannot watch this file for automatic reloads: \
            run `lictor reload` after changing the file");
    }
}

fn watched_paths(given: &ParsedFlags, config: &Config) -> Vec<PathBuf> {
    let agents = &config.agent_tls;
    let https = &config.https_tls;
    let certificates = [&agents.cert_file, &agents.key_file, &agents.ca_file, &agents.ca_path].into_iter().chain([
        &https.cert_file,
        &https.key_file,
        &https.ca_file,
        &https.ca_path,
    ]);
    let written = given.all("config-file").iter().chain(given.all("config-dir")).chain(certificates);
    let mut paths: Vec<PathBuf> = written.filter(|path| !path.is_empty()).map(|path| Path::new(path).into()).collect();
    paths.extend(config.shared.secrets.values().map(|secret| secret.path.clone()));
    paths.sort();
    paths.dedup();
    paths
}
