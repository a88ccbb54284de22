//! What `init` prints for the operator.

use agent_cli::host_token::{AGENT_TOKEN_FILE, MANAGEMENT_TOKEN_FILE};
use agent_core::ca::invitation::Invitation;
use agent_tls::HostPort;

use super::account::is_service_config_dir;
use super::directories::InitializedHost;
use super::render::MAIN_FILE;
use super::service::{ServiceManagerKind, has_dns_note};

fn hub_name(host: &InitializedHost) -> Option<String> {
    host.config.wan.join.iter().find_map(|entry| Some(Invitation::parse_site_invitation(entry)?.datacenter))
}

/// Returns a message that states this host's name, role and datacenter. `is_new` is false if an earlier `init` has
/// initialized the host.
pub(super) fn summary(host: &InitializedHost, is_new: bool) -> String {
    let node = &host.config.identity.node_name;
    let datacenter = &host.config.identity.datacenter;
    let role = if host.config.server.enabled { "a server" } else { "a client agent" };
    let place = match hub_name(host) {
        Some(hub) => format!("site {datacenter}, whose hub is {hub}"),
        None if host.config.access.primary.is_empty() => format!("datacenter {datacenter}"),
        None => format!("datacenter {datacenter}, whose primary is {}", host.config.access.primary),
    };
    let directory = host.config_dir.display();
    match is_new {
        true => format!("Initialized {node} as {role} of {place}. The configuration is in {directory}."),
        false => format!("{node} is already initialized as {role} of {place}. No file in {directory} was changed."),
    }
}

/// Lists the commands to run next. `awaited_fingerprint` is this device's fingerprint if the device needs approval at
/// the hub, and otherwise `None`.
pub(super) fn instructions(host: &InitializedHost, is_started: bool, awaited_fingerprint: Option<&str>) -> String {
    let node = &host.config.identity.node_name;
    let site = &host.config.identity.datacenter;
    let export = |file: &str| format!("export CONSUL_HTTP_TOKEN_FILE={}", shell_quote(&host.config_dir.join(file)));
    let mut steps: Vec<(String, Vec<String>)> = Vec::new();
    if !is_started {
        let mut commands: Vec<String> =
            ServiceManagerKind::detect(host).commands().iter().map(|words| words.join(" ")).collect();
        if commands.is_empty() {
            commands.push(format!("lictor agent -config-dir={}", shell_quote(&host.config_dir)));
        }
        steps.push(("Start the agent:".to_owned(), commands));
    }
    if let Some(fingerprint) = awaited_fingerprint {
        let mut commands = vec![format!("lictor site read {site}")];
        let device = format!("-fingerprint={fingerprint}");
        if host.config.server.enabled {
            commands.push(format!("lictor site approve {device} {site}    # if the site is new"));
            commands
                .push(format!("lictor site replace {device} {site}    # if this device replaces the site's server"));
        } else {
            commands.push(format!("lictor site approve -node={node} {device} {site}"));
        }
        steps.push((
            format!("This device needs approval. Its fingerprint is {fingerprint}. At the hub, run:"),
            commands,
        ));
        steps.push((
            "If it has the name of another device by mistake, start over with a name of its own:".to_owned(),
            vec![format!("pass {} to init", if host.config.server.enabled { "-datacenter" } else { "-node" })],
        ));
    }
    if host.has_own_management_token() && hub_name(host).is_none() {
        let invite = [
            "lictor invite -server    # another server",
            "lictor invite            # a client agent",
            "lictor invite -site      # a site",
        ];
        steps.push((
            match is_service_config_dir(&host.config_dir) {
                true => {
                    "Keep a copy of the management token in a safe place. Root's administrative commands find it.\n\
                         For others, such as `services register`:"
                }
                false => "Keep a copy of the management token in a safe place. To use it in this shell:",
            }
            .to_owned(),
            vec![export(MANAGEMENT_TOKEN_FILE)],
        ));
        steps.push(("To add a machine, create an invitation:".to_owned(), invite.map(str::to_owned).to_vec()));
        steps.push((
            "Then run this on that machine:".to_owned(),
            vec!["lictor init -start -join=INVITATION".to_owned()],
        ));
    } else {
        let is_site_server = host.has_own_management_token();
        let token = if is_site_server { MANAGEMENT_TOKEN_FILE } else { AGENT_TOKEN_FILE };
        steps.push(("To check this agent:".to_owned(), vec![export(token), "lictor doctor".to_owned()]));
    }
    // An agent that joins may get the token from its servers, so only its `doctor` can tell.
    let is_joining = !host.has_own_management_token() || !host.config.access.primary.is_empty();
    let lacks_dns_token =
        if is_joining && is_started { has_dns_note(host) } else { !host.config.access.creates_dns_token };
    if !host.config.network.dns.is_empty() && lacks_dns_token {
        steps.push(agent_monitor_rules::doctor::dns_token_commands(&host.config.fleet.dns_policy));
    }
    // A configured template directory shows that this node belongs to a site. `init` configures a template directory on
    // every node of a site, and on no other node.
    if !host.config.fleet.template_directories.is_empty() && host.config.release_keys.is_empty() {
        steps.push((
            "To permit signed updates from the hub, pin the public key from `lictor release keygen`:".to_owned(),
            vec![format!("set fleet.release_keys in {MAIN_FILE} here, and pass -release-key to init on new hosts")],
        ));
    }
    if !host.config.fleet.template_directories.is_empty()
        && host.config.server.enabled
        && !host.config.fleet.allow_repair
    {
        steps.push((
            "To let the hub repair this server's data without a visit:".to_owned(),
            vec![format!("set fleet.allow_repair in {MAIN_FILE} here, and pass -allow-repair to init on new hosts")],
        ));
    }
    let paragraphs = steps.iter().map(|(title, commands)| format!("\n{title}\n  {}", commands.join("\n  ")));
    paragraphs.collect::<Vec<_>>().join("\n")
}

fn shell_quote(path: &std::path::Path) -> String {
    let text = path.to_string_lossy();
    match text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte)) {
        true => text.into_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// Describes what the addresses of a hub still need, because `init` cannot test them from outside.
pub(super) fn address_warnings(host: &InitializedHost) -> Vec<String> {
    let fleet = &host.config.wan.fleet;
    let port = host.config.network.ports.serf_wan;
    let is_first_server = host.has_own_management_token();
    let warning = |address: &String| match HostPort::parse(address, agent_wan_rules::dialing::PORT)?.port {
        dialed if ![port, fleet.extra_tcp_port].contains(&Some(dialed)) => Some(format!(
            "Warning: sites dial {address}, but the agent does not listen on port {dialed}. Forward that port to the \
             WAN port, or set wan.extra_tcp_port = {dialed} in {MAIN_FILE}."
        )),
        _ if is_first_server => None,
        _ => Some(format!(
            "Warning: sites dial {address}. Unless wan.addresses leads to every server, the loss of one server can \
             take the sites offline."
        )),
    };
    fleet.addresses.iter().filter_map(warning).collect()
}
