//! What the packaged services need beyond `sd_notify`: the result of a reload, whether a reload is enough, the moment
//! from which DNS has answers, and an exit code for a configuration that no restart can repair.
//!
//! All of it is off unless the unit sets [`SOCKET_VARIABLE`]. A request on that socket is one line. The response is
//! [`SUCCESS`] or an error, and ends with the connection. Only root and the agent's user can connect.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_api::health::CheckStatus;
use agent_compat::goflag::ParsedFlags;
use agent_endpoints::Api;
use agent_endpoints::in_process_api::InProcessApi;
use agent_runtime::notify::ServiceManager;
use agent_runtime::task::SpawnBoxed;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::config_source::ConfigSource;
use super::validate::{ValidationError, validate_startup};
use crate::config::last_valid;
use crate::release::handover::Handover;

/// The variable with the path of the socket.
pub const SOCKET_VARIABLE: &str = "LICTOR_UNIT_SOCKET";

/// The request that reloads the configuration.
pub const RELOAD: &str = "reload";

/// The request that changes nothing. It fails with [`RESTART_REQUIRED`] if a reload cannot apply a restriction.
pub const CHECK_RELOAD: &str = "check-reload";

/// The start of a response to [`CHECK_RELOAD`]. The names of the settings follow.
pub const RESTART_REQUIRED: &str = "restart required: ";

/// The request that waits until DNS has current answers, for at most [`DNS_WAIT_MAX`].
pub const WAIT_FOR_DNS: &str = "wait-for-dns";

/// The response to a request that has succeeded.
pub const SUCCESS: &str = "ok";

/// How long a boot waits for DNS. A host without servers must start its other services too.
pub const DNS_WAIT_MAX: Duration = Duration::from_secs(30);

/// `EX_CONFIG` of `sysexits.h`. The unit lists it in `RestartPreventExitStatus`.
const INVALID_CONFIG_EXIT_CODE: u8 = 78;

const REQUEST_BYTES_MAX: u64 = 64;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECTIONS_MAX: usize = 8;
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

fn socket_path() -> Option<PathBuf> {
    std::env::var_os(SOCKET_VARIABLE).map(PathBuf::from)
}

/// Shows why the agent has not started in `systemctl status`, and returns the exit code. Blocks.
pub(super) fn report_failed_start(given: &ParsedFlags, error: &str) -> u8 {
    // The supervisor of a release has its own rules for failures.
    if socket_path().is_none() || Handover::current().is_some() {
        return 1;
    }
    if let Ok(manager) = ServiceManager::from_environment() {
        manager.notify_status(&format!("The agent cannot start: {}", last_valid::redact(given, error)));
    }
    match validate_startup(given) {
        Err(ValidationError::Config(_)) => INVALID_CONFIG_EXIT_CODE,
        Ok(()) | Err(ValidationError::Unreadable(_) | ValidationError::Plugins(_)) => 1,
    }
}

/// Opens the socket, if the unit asks for one. The returned future serves it until it is dropped.
pub(super) async fn listen(api: Arc<Api>, source: Arc<ConfigSource>) -> impl Future<Output = ()> + Send + 'static {
    let listener = match socket_path() {
        Some(path) => {
            bind(&path).await.inspect_err(|error| tracing::warn!(%error, "could not open {SOCKET_VARIABLE}")).ok()
        }
        None => None,
    };
    async move {
        let Some(listener) = listener else { return };
        let mut connections = JoinSet::new();
        loop {
            while connections.try_join_next().is_some() {}
            match listener.accept().await {
                Ok((stream, _)) if connections.len() < CONNECTIONS_MAX => {
                    connections.spawn_boxed(respond(Arc::clone(&api), Arc::clone(&source), stream));
                }
                Ok(_) => {}
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }
}

async fn bind(path: &Path) -> io::Result<UnixListener> {
    // If an earlier process's socket cannot be removed, binding reports that.
    let _ = tokio::fs::remove_file(path).await;
    let listener = UnixListener::bind(path)?;
    tokio::fs::set_permissions(path, Permissions::from_mode(0o600)).await?;
    Ok(listener)
}

async fn respond(api: Arc<Api>, source: Arc<ConfigSource>, mut stream: UnixStream) -> io::Result<()> {
    let mut request = String::new();
    timeout(REQUEST_TIMEOUT, BufReader::new((&mut stream).take(REQUEST_BYTES_MAX)).read_line(&mut request)).await??;
    let result = match request.trim_end() {
        RELOAD => api.control.reload().await.map_err(|error| error.to_string()),
        CHECK_RELOAD => check_reload(&api, &source).await,
        WAIT_FOR_DNS => timeout(DNS_WAIT_MAX, wait_for_dns(api)).await.map_err(|_| "no leader is known".to_owned()),
        _ => Err("the request is unknown".to_owned()),
    };
    stream.write_all(result.as_ref().map_or_else(String::as_str, |()| SUCCESS).as_bytes()).await
}

async fn check_reload(api: &Api, source: &Arc<ConfigSource>) -> Result<(), String> {
    let restrictions = source.read(&api.gossip).await?.pending.restrictions;
    if restrictions.is_empty() { Ok(()) } else { Err(format!("{RESTART_REQUIRED}{}", restrictions.join(", "))) }
}

/// Waits until the catalog has this node's first check results, and lists the node as alive.
async fn wait_for_dns(api: Arc<Api>) {
    let own = InProcessApi::new(api);
    own.wait_for_first_check_results().await;
    let client = own.agent_client();
    let (_, node) = own.datacenter_and_node_name();
    loop {
        if let Ok(checks) = client.health().node_checks(node).await
            && !checks.iter().any(|check| check.id == "serfHealth" && check.status == CheckStatus::Critical)
        {
            return;
        }
        sleep(RETRY_INTERVAL).await;
    }
}
