//! Starts the agent with the host's service manager, and waits until it is ready.

use std::fs;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use agent_api::{Address, Target};
use agent_cli::client::{Call, Client, Observations};
use agent_cli::host_token::{AGENT_TOKEN_FILE, MANAGEMENT_TOKEN_FILE, SERVICE_CONFIG_DIR};
use agent_core::ca::invitation::looks_like_invitation;
use agent_monitor_rules::doctor;
use agent_runtime::env::ListenAddress;
use rustix::fs::{Mode, OFlags};
use serde_json::Value;

use super::account::{change_owner_of_tree, service_account};
use super::directories::InitializedHost;
use super::error::InitError;

/// How long a started agent may take to reach a leader.
const AGENT_READY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a site's agent may take to connect to its hub. The timeout is short because `init` has just reached that
/// hub.
const HUB_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

const NODE_TOKENS_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The init script of OpenRC and procd.
const INIT_SCRIPT: &str = "/etc/init.d/lictor";

/// The service manager that starts the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServiceManagerKind {
    Systemd,
    OpenRc,
    Procd,
    /// No supported service is installed, or the service uses another configuration directory.
    None,
}

impl ServiceManagerKind {
    pub(super) fn detect(host: &InitializedHost) -> ServiceManagerKind {
        let exists = |path: &str| Path::new(path).exists();
        match () {
            () if host.config_dir != Path::new(SERVICE_CONFIG_DIR) => ServiceManagerKind::None,
            () if is_systemd_running() && has_systemd_unit() => ServiceManagerKind::Systemd,
            () if exists("/run/openrc") && exists(INIT_SCRIPT) => ServiceManagerKind::OpenRc,
            () if exists("/sbin/procd") && exists(INIT_SCRIPT) => ServiceManagerKind::Procd,
            () => ServiceManagerKind::None,
        }
    }

    /// The commands that enable and start the service.
    pub(super) fn commands(self) -> &'static [&'static [&'static str]] {
        match self {
            ServiceManagerKind::Systemd => &[&["systemctl", "enable", "--now", "lictor"]],
            ServiceManagerKind::OpenRc => {
                &[&["rc-update", "add", "lictor", "default"], &["rc-service", "lictor", "start"]]
            }
            ServiceManagerKind::Procd => &[&[INIT_SCRIPT, "enable"], &[INIT_SCRIPT, "start"]],
            ServiceManagerKind::None => &[],
        }
    }

    /// The command that shows the agent's log.
    fn log_viewer_command(self, host: &InitializedHost) -> String {
        match self {
            ServiceManagerKind::Systemd => "journalctl -u lictor".to_owned(),
            ServiceManagerKind::OpenRc => "grep lictor /var/log/messages".to_owned(),
            ServiceManagerKind::Procd => "logread -e lictor".to_owned(),
            ServiceManagerKind::None => format!("tail {}", log_file(host).display()),
        }
    }
}

pub(in crate::cli) fn has_systemd_unit() -> bool {
    ["/etc", "/usr/lib", "/lib"].iter().any(|top| Path::new(top).join("systemd/system/lictor.service").exists())
}

pub(in crate::cli) fn is_systemd_running() -> bool {
    Path::new("/run/systemd/system").exists()
}

fn log_file(host: &InitializedHost) -> PathBuf {
    host.data_dir.join("agent.log")
}

fn pid_file(host: &InitializedHost) -> PathBuf {
    host.data_dir.join("agent.pid")
}

/// Starts the agent unless it is already running. Returns a message that tells the operator how the agent is being run.
pub(super) fn start(host: &InitializedHost) -> Result<String, InitError> {
    let manager = ServiceManagerKind::detect(host);
    if manager == ServiceManagerKind::None {
        let started = running_pid(host).map_or_else(|| start_in_background(host), Ok);
        let id = started.map_err(|error| InitError::Start(format!("the agent could not be started: {error}")))?;
        return Ok(format!(
            "No service is installed for this configuration, so the agent runs as process {id} until the host restarts.\n\
             Its log is {}.",
            log_file(host).display()
        ));
    }
    for words in manager.commands() {
        let cause = match Command::new(words[0]).args(&words[1..]).stdin(Stdio::null()).output() {
            Ok(output) if output.status.success() => continue,
            Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Err(error) => error.to_string(),
        };
        let command = words.join(" ");
        let log = manager.log_viewer_command(host);
        return Err(InitError::Start(format!("`{command}` failed: {cause}\nFor the agent's log, run: {log}")));
    }
    // Flush to disk, so that the service is still enabled after a power cut. Service managers do not flush after they
    // enable a service.
    rustix::fs::sync();
    Ok("The service lictor is enabled and running.".to_owned())
}

fn config_dir_flag(host: &InitializedHost) -> String {
    format!("-config-dir={}", host.config_dir.display())
}

fn recorded_pid(host: &InitializedHost) -> Option<u32> {
    fs::read_to_string(pid_file(host)).ok()?.trim().parse().ok()
}

/// Whether a process exists and is not a zombie. This function does not check the process's command line, because the
/// command line is empty during an `exec`.
fn is_alive(id: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
    status.rsplit_once(") ").is_some_and(|(_, state)| !state.starts_with('Z'))
}

/// The ID of the process that an earlier `init` started, if it still runs.
fn running_pid(host: &InitializedHost) -> Option<u32> {
    let id = recorded_pid(host)?;
    let arguments = fs::read(format!("/proc/{id}/cmdline")).ok()?;
    arguments.split(|byte| *byte == 0).any(|argument| argument == config_dir_flag(host).as_bytes()).then_some(id)
}

fn start_in_background(host: &InitializedHost) -> io::Result<u32> {
    // Do not follow symbolic links in the data directory, because the agent's user account can write to that directory.
    let open = |path: PathBuf, mode: OFlags| {
        let flags = mode | OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW;
        rustix::fs::open(path, flags | OFlags::CLOEXEC, Mode::from_raw_mode(0o600)).map(fs::File::from)
    };
    let log = open(log_file(host), OFlags::APPEND)?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["agent", &config_dir_flag(host)]).current_dir("/").process_group(0).env_remove("NOTIFY_SOCKET");
    // The agent's scripts must not inherit the operator's token.
    command.env_remove("CONSUL_HTTP_TOKEN").env_remove("CONSUL_HTTP_TOKEN_FILE");
    if let Some((user, group)) = service_account(&host.config_dir) {
        // Files belong to root if root has run the agent, or has repaired its data.
        change_owner_of_tree(&host.data_dir.canonicalize()?, user, group)?;
        command.uid(user).gid(group);
    }
    let id = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?.id();
    open(pid_file(host), OFlags::TRUNC)?.write_all(id.to_string().as_bytes())?;
    Ok(id)
}

/// Waits until the agent answers HTTP requests, knows a leader and accepts the generated tokens. Returns at once if the
/// agent has no HTTP port.
pub(super) fn wait_until_ready(host: &InitializedHost) -> Result<(), InitError> {
    let Some(address) = host.config.network.http.first() else { return Ok(()) };
    let api = LocalApi { host, address };
    let manager = ServiceManagerKind::detect(host);
    let has_exited = || manager == ServiceManagerKind::None && !recorded_pid(host).is_some_and(is_alive);
    let is_ready = poll_until(AGENT_READY_TIMEOUT, || has_exited() || api.is_ready());
    if !is_ready || has_exited() {
        let state = match () {
            () if is_ready => "has exited",
            () if host.config.access.primary.is_empty() => "has not reached a leader yet",
            () => "has not reached a leader or replicated the primary's tokens yet",
        };
        return Err(InitError::Start(format!(
            "the agent {state}. For its log, run: {}",
            manager.log_viewer_command(host)
        )));
    }
    Ok(())
}

/// Waits until a site or secondary is connected. `is_new` says that `init` has just reached the other side itself.
pub(super) fn wait_for_wan(host: &InitializedHost, is_new: bool) -> Result<(), InitError> {
    let Some(address) = host.config.network.http.first() else { return Ok(()) };
    let api = LocalApi { host, address };
    let has_invitation = host.config.wan.join.iter().any(|entry| looks_like_invitation(entry));
    if !has_invitation
        || poll_until(if is_new { AGENT_READY_TIMEOUT } else { HUB_CONNECT_TIMEOUT }, || api.is_connected_to_hub())
    {
        return Ok(());
    }
    let log = ServiceManagerKind::detect(host).log_viewer_command(host);
    Err(InitError::Start(format!("this agent is not connected to its hub or primary. For its log, run: {log}")))
}

/// Returns a warning for each missing certificate and each thing that depends on one server, as `doctor` finds them.
pub(super) fn doctor_warnings(host: &InitializedHost) -> Vec<String> {
    let Some(address) = host.config.network.http.first().filter(|_| host.config.server.enabled) else {
        return Vec::new();
    };
    let report = LocalApi { host, address }.get(AGENT_TOKEN_FILE, "/v1/agent/doctor");
    let report: doctor::Report = report.and_then(|json| serde_json::from_value(json).ok()).unwrap_or_default();
    let relevant = report.problems.iter().filter(|problem| ["server-loss", "certificates"].contains(&&*problem.check));
    relevant.map(|problem| format!("Warning: {} {}", problem.message, problem.remedy)).collect()
}

/// Whether `doctor` finds that DNS has no token. A new agent gets its tokens a moment after it has reached a leader.
pub(super) fn has_dns_note(host: &InitializedHost) -> bool {
    let Some(address) = host.config.network.http.first() else { return true };
    poll_until(NODE_TOKENS_TIMEOUT, || host.data_dir.join("node-tokens.json").exists());
    LocalApi { host, address }.get(AGENT_TOKEN_FILE, "/v1/agent/doctor").is_none_or(|report| !report["Notes"].is_null())
}

#[expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "a synchronous command waits for another process"
)]
pub(in crate::cli) fn poll_until(timeout: Duration, condition: impl Fn() -> bool) -> bool {
    let deadline = std::time::Instant::now() + timeout;
    while !condition() {
        if std::time::Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}

struct LocalApi<'a> {
    host: &'a InitializedHost,
    address: &'a ListenAddress,
}

impl LocalApi<'_> {
    fn is_ready(&self) -> bool {
        // Another agent may be using the port, so compare the node ID.
        let own_id = fs::read_to_string(self.host.data_dir.join("node-id")).unwrap_or_default();
        let has_token = self.host.has_own_management_token();
        self.get(AGENT_TOKEN_FILE, "/v1/agent/self").is_some_and(|agent| agent["Config"]["NodeID"] == own_id.trim())
            && self.get("", "/v1/status/leader").is_some_and(|leader| leader != "")
            && (!has_token || self.get(MANAGEMENT_TOKEN_FILE, "/v1/acl/token/self").is_some())
    }

    fn is_connected_to_hub(&self) -> bool {
        let members = self.get(AGENT_TOKEN_FILE, "/v1/agent/members?wan=1").unwrap_or_default();
        let is_hub =
            |member: &Value| member["Status"] == 1 && member["Tags"]["dc"] != *self.host.config.identity.datacenter;
        members.as_array().is_some_and(|members| members.iter().any(is_hub))
    }

    /// Sends a GET request with the token from `token_file` in the configuration directory. Sends no token if that file
    /// cannot be read.
    fn get(&self, token_file: &str, path: &str) -> Option<Value> {
        let target = match self.address {
            ListenAddress::Tcp(address) => Target::Tcp(address.to_string()),
            ListenAddress::Unix(path) => Target::Unix(path.to_string_lossy().into_owned()),
        };
        let token = fs::read_to_string(self.host.config_dir.join(token_file)).unwrap_or_default().trim().to_owned();
        let config = agent_api::Config { address: Address { https: false, target }, token, ..Default::default() };
        let client = Client::new(config, &Observations::default()).ok()?;
        let request = client.api().json::<Value>(Call::get(path));
        client.block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, request).await }).ok()?.ok()
    }
}
