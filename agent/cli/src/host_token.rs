//! Finds the token file of `lictor init` for a command that root runs without a token.
//!
//! Only a command that administers the cluster gets one. A command that stores its token, or passes it to a program,
//! would spread the management token. The token goes only to the agent of this host.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_api::{Address, Config};
use agent_compat::goflag::ParsedFlags;
use agent_runtime::credential_file;
use agent_runtime::tcp_peers::read_listening_users;

use super::client::{Call, Client, Observations};
use super::command::Command;
use super::options::{RequestScope, client_config_from_flags};

/// The configuration directory of the system service that lictor's packages install.
pub const SERVICE_CONFIG_DIR: &str = "/etc/lictor.d";

/// The file with the operator's token for the whole datacenter. Only its first server has one.
pub const MANAGEMENT_TOKEN_FILE: &str = "management.token";

/// The file with the `agent_recovery` token, which manages one agent, also without servers.
pub const AGENT_TOKEN_FILE: &str = "agent.token";

/// The file with the agent's own secrets. It belongs to the agent's user.
pub const SECRETS_FILE: &str = "init-secrets.hcl";

/// The commands for which the agent recovery token suffices.
const AGENT_COMMANDS: &[&str] = &["doctor", "info", "join", "leave", "members", "monitor", "reload", "top"];

/// The commands and groups of commands that get the management token.
const CLUSTER_COMMANDS: &[&str] = &[
    "acl",
    "catalog",
    "config",
    "connect ca",
    "debug",
    "event",
    "fleet",
    "force-leave",
    "import-consul",
    "intention",
    "invite",
    "keyring",
    "kv",
    "notify",
    "operator",
    "peering",
    "plugin",
    "release",
    "revoke",
    "rollout",
    "rtt",
    "site",
    "snapshot",
];

/// The members of those groups that let a plugin read with their token.
const EXCEPTIONS: &[&str] = &["plugin run", "plugin test"];

/// The address of an agent that `init` has set up, and the default of every command.
const LOCAL_API: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 8500);

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the token file that `command` uses, if the caller has named neither a token nor another agent.
pub fn find(command: &Command, flags: &ParsedFlags, variable: &dyn Fn(&str) -> Option<String>) -> Option<PathBuf> {
    let names = candidates(command, flags, variable);
    let directory = Path::new(SERVICE_CONFIG_DIR);
    let read = |name: &str| credential_file::read(&directory.join(name)).ok();
    let readable = Vec::from_iter(names.iter().filter_map(|name| Some((*name, read(name)?))));
    if readable.is_empty() || !is_default_address(flags, variable) || !is_listener_trusted(directory) {
        return None;
    }
    // An agent that rejects this host's recovery token is another one, such as the end of an SSH tunnel.
    if read(AGENT_TOKEN_FILE).is_some_and(|token| is_rejected(&token.0)) {
        return None;
    }
    // After a restore, the management token may be that of a cluster which no longer exists.
    let usable = readable.into_iter().find(|(name, token)| *name == AGENT_TOKEN_FILE || !is_rejected(&token.0));
    usable.map(|(name, _)| directory.join(name))
}

/// Whether the command's requests go to the address at which this host's service listens.
pub(crate) fn is_default_address(flags: &ParsedFlags, variable: &dyn Fn(&str) -> Option<String>) -> bool {
    client_config_from_flags(flags, variable).is_ok_and(|config| config.address == Address::default())
}

fn candidates(
    command: &Command,
    flags: &ParsedFlags,
    variable: &dyn Fn(&str) -> Option<String>,
) -> &'static [&'static str] {
    let is_in = |names: &[&str]| {
        names
            .iter()
            .any(|name| command.name.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with(' ')))
    };
    // An empty token counts too, so that a script's unset variable cannot give it all permissions.
    let has_token = ["token", "token-file"].iter().any(|flag| flags.last(flag).is_some())
        || ["CONSUL_HTTP_TOKEN", "CONSUL_HTTP_TOKEN_FILE"].iter().any(|name| variable(name).is_some());
    match () {
        () if command.http == RequestScope::NoRequests || is_in(EXCEPTIONS) || flags.bool("self") => &[],
        // `doctor` has always tried the file if the token is empty.
        () if command.name == "doctor"
            && client_config_from_flags(flags, variable).is_ok_and(|it| it.token.is_empty()) =>
        {
            &[AGENT_TOKEN_FILE, MANAGEMENT_TOKEN_FILE]
        }
        () if has_token => &[],
        () if is_in(AGENT_COMMANDS) => &[AGENT_TOKEN_FILE, MANAGEMENT_TOKEN_FILE],
        () if is_in(CLUSTER_COMMANDS) => &[MANAGEMENT_TOKEN_FILE],
        () => &[],
    }
}

/// While the agent is down, any user can listen on its port.
fn is_listener_trusted(directory: &Path) -> bool {
    let agent_user = directory.join(SECRETS_FILE).metadata().map(|file| file.uid()).ok();
    let service_user = agent_runtime::accounts::look_up_user_id("lictor").ok().flatten();
    let users = read_listening_users(LOCAL_API);
    !users.is_empty() && users.into_iter().all(|user| [Some(0), agent_user, service_user].contains(&Some(user)))
}

fn is_rejected(token: &str) -> bool {
    let config = Config { token: token.trim().to_owned(), ..Config::default() };
    let Ok(client) = Client::new(config, &Observations::default()) else { return true };
    let probe = async { tokio::time::timeout(PROBE_TIMEOUT, client.api().send(Call::get("/v1/agent/self"))).await };
    matches!(client.block_on(probe), Ok(Ok(response)) if response.status == 403)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files_for(name: &str, arguments: &[&str], variable: Option<&str>) -> &'static [&'static str] {
        let command = crate::commands().find(|command| command.name == name).unwrap();
        let arguments = Vec::from_iter(arguments.iter().map(|argument| (*argument).to_owned()));
        let flags = agent_compat::goflag::parse(&[&command.http.flags(), command.flags].concat(), &arguments).unwrap();
        candidates(command, &flags, &|name| (Some(name) == variable).then(String::new))
    }

    #[test]
    fn a_command_that_stores_or_passes_on_its_token_gets_none() {
        for name in ["template", "confd", "watch", "lock", "maint", "connect proxy", "login", "logout"] {
            assert_eq!(files_for(name, &[], None), [""; 0], "{name}");
        }
        assert_eq!(files_for("acl token read", &["-self"], None), [""; 0]);
    }

    #[test]
    fn an_administrative_command_gets_the_weakest_token_unless_the_caller_names_one() {
        assert_eq!(files_for("members", &[], None)[0], AGENT_TOKEN_FILE);
        assert_eq!(files_for("snapshot save", &[], None), [MANAGEMENT_TOKEN_FILE]);
        assert_eq!(files_for("kv delete", &["-token="], None), [""; 0]);
        assert_eq!(files_for("kv delete", &[], Some("CONSUL_HTTP_TOKEN")), [""; 0]);
    }
}
