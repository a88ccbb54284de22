//! Loads the certificates of a gateway, and notices when they are replaced.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_runtime::task::spawn_blocking;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// How long loaded certificates are used before a new connection triggers a reload. An idle gateway never reloads them.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

const FILE_BYTES_MAX: u64 = 1 << 20;

/// A TLS configuration that is built from PEM strings, and rebuilt when they change.
pub(super) struct ReloadingTlsConfig<T>(Mutex<Option<LoadedTlsConfig<T>>>);

struct LoadedTlsConfig<T> {
    at: Instant,
    pems: Vec<String>,
    config: Result<T, String>,
}

impl<T: Clone> ReloadingTlsConfig<T> {
    pub fn new() -> ReloadingTlsConfig<T> {
        ReloadingTlsConfig(Mutex::new(None))
    }

    /// Returns the current configuration. If new files are unusable, for example while they are being replaced, the
    /// previous configuration stays in use.
    pub async fn get(
        &self,
        read: impl Future<Output = Result<Vec<String>, String>>,
        build: impl FnOnce(&[String]) -> Result<T, String>,
    ) -> Result<T, String> {
        let mut slot = self.0.lock().await;
        if let Some(loaded) = slot.as_ref().filter(|loaded| loaded.at.elapsed() < RELOAD_INTERVAL) {
            return loaded.config.clone();
        }
        let read = Box::pin(read).await;
        let previous = slot.take().and_then(|loaded| Some((loaded.pems, loaded.config.ok()?)));
        let current = read.and_then(|pems| match &previous {
            Some((known, config)) if *known == pems => Ok((pems, config.clone())),
            _ => build(&pems).map(|config| (pems, config)),
        });
        if let Err(error) = &current {
            tracing::warn!(error, uses_previous = previous.is_some(), "could not load the certificates of a gateway");
        }
        let (pems, config) = match current.or_else(|error| previous.ok_or(error)) {
            Ok((pems, config)) => (pems, Ok(config)),
            Err(error) => (Vec::new(), Err(error)),
        };
        *slot = Some(LoadedTlsConfig { at: Instant::now(), pems, config: config.clone() });
        config
    }
}

/// Reads a file of certificates.
pub(super) async fn read_certificates(path: &str) -> Result<String, String> {
    let path = PathBuf::from(path);
    run_blocking_read(move || read(&path)).await
}

/// Reads a private key, which must be inside `directory`. The path comes from a config entry, so this restriction keeps
/// a config entry from selecting the agent's own keys.
pub(super) async fn read_key(path: &str, directory: Option<&Path>) -> Result<String, String> {
    let path = PathBuf::from(path);
    let directory = directory.map(Path::to_owned);
    run_blocking_read(move || {
        let resolved = fs::canonicalize(&path).map_err(|error| format_read_error(&path, &error))?;
        let directory = directory.and_then(|directory| fs::canonicalize(directory).ok());
        match directory.is_some_and(|directory| resolved.starts_with(directory)) {
            true => read(&resolved),
            false => Err(format!("the key file {} is not inside connect.gateway_key_dir", path.display())),
        }
    })
    .await
}

async fn run_blocking_read(read: impl FnOnce() -> Result<String, String> + Send + 'static) -> Result<String, String> {
    spawn_blocking(read).await.map_err(|error| error.to_string())?
}

fn read(path: &Path) -> Result<String, String> {
    let metadata = fs::metadata(path).map_err(|error| format_read_error(path, &error))?;
    // Reject empty files too: files in /proc report a length of 0, and reading some of them blocks.
    if !metadata.is_file() || !(1..=FILE_BYTES_MAX).contains(&metadata.len()) {
        return Err(format!("{} must be a regular file of 1 to {FILE_BYTES_MAX} bytes", path.display()));
    }
    let bytes = fs::read(path).map_err(|error| format_read_error(path, &error))?;
    // The text between PEM blocks may contain names in other encodings.
    Ok(agent_compat::text::decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes)).into_owned())
}

fn format_read_error(path: &Path, error: &std::io::Error) -> String {
    format!("could not read {}: {error}", path.display())
}
