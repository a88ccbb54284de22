//! What a configuration needs from its host, beyond what the packaged service may do anyway.
//!
//! `lictor grant` permits these needs, and `doctor` reports the paths that are not permitted. They come only from the
//! node's own files: a hub's definitions count only through the `fleet` block that limits them. Performs no I/O.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use agent_api::watch::Handler;
use agent_local::plugin::settings::{Grants, PluginOrigin};
use agent_monitor_rules::doctor::ConfiguredPath;
use agent_node_rules::health::spec::CheckKind;
use agent_runtime::env::ListenAddress;
use agent_runtime::telemetry::audit_sink::AuditOutput;
use agent_runtime::unit_sandbox::TEMPORARY_DIRECTORIES;
use agent_template::split_base_directory;

use super::{Config, LoadedConfig};

/// The socket of Docker checks, unless `containers.socket` names another.
const DOCKER_SOCKET: &str = "/run/docker.sock";

/// The verbs of `systemctl` with which a unit takes up a new configuration.
const RELOAD_VERBS: [&str; 6] =
    ["reload", "restart", "try-restart", "reload-or-restart", "try-reload-or-restart", "force-reload"];

/// The options of `systemctl` that change nothing about a reload or restart.
const HARMLESS_OPTIONS: [&str; 5] = ["-q", "--quiet", "--no-ask-password", "--system", "--"];

/// The options of `systemctl` that change what a reload or restart waits for. The grant of a call includes them.
pub const JOB_OPTIONS: [&str; 2] = ["--no-block", "--job-mode=ignore-dependencies"];

/// Something that the agent needs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// To own this directory.
    DataDirectory(PathBuf),
    /// To create files in this directory.
    WriteDirectory(PathBuf),
    /// To replace this file, or to create files in it if it is a directory.
    WriteFile(PathBuf),
    /// The same, for a file whose mode and owners are those of the file that it replaces, if the agent can set them.
    ReplaceFile(PathBuf),
    /// To read this file, without which the agent does not start.
    Load(PathBuf),
    /// To read this file or directory.
    Read(PathBuf),
    /// To see the host's file system at this path.
    See(PathBuf),
    /// To connect to this Unix socket.
    Socket(PathBuf),
    /// To open this serial port.
    SerialPort(PathBuf),
    /// To send ICMP echo requests.
    Ping,
    /// To list the processes of other users.
    Processes,
    /// To create directories that other users can enter.
    OpenDirectories,
    /// To give files this group.
    FileGroup(String),
    /// To give files this owner.
    FileOwner(String),
    /// To run programs, which expect a writable `/tmp`.
    Programs,
    /// To see all files and processes of the host, because a script check must not judge the sandbox's.
    WholeHost,
    /// To run this command, which works only for root.
    Root(String),
    /// To reload or restart units.
    Unit(UnitAction),
    /// The same, with a command that no grant can permit, because it bypasses `PATH` or uses `sudo`.
    UnitWithoutPath(UnitAction),
}

/// A call of `systemctl` that reloads or restarts units. Displays as its arguments, which need no quoting.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnitAction {
    verb: &'static str,
    units: Vec<String>,
}

impl UnitAction {
    /// Parses the arguments of `systemctl`, except its options. Returns `None` for any other use of that command.
    pub fn parse(arguments: &[&str]) -> Option<UnitAction> {
        let mut words = arguments.iter().filter(|word| !HARMLESS_OPTIONS.contains(word) && !JOB_OPTIONS.contains(word));
        let verb = words.next().and_then(|word| RELOAD_VERBS.into_iter().find(|verb| verb == word))?;
        let units: Vec<String> = words.map(|name| full_unit_name(name)).collect::<Option<_>>()?;
        (!units.is_empty()).then_some(UnitAction { verb, units })
    }
}

impl fmt::Display for UnitAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.verb, self.units.join(" "))
    }
}

fn full_unit_name(name: &str) -> Option<String> {
    let is_plain = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b":_.@-".contains(&byte));
    let has_type = [".service", ".socket", ".target", ".timer", ".path"].iter().any(|suffix| name.ends_with(suffix));
    is_plain.then(|| if has_type { name.to_owned() } else { format!("{name}.service") })
}

/// The needs of a configuration, each with a setting that has it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Needs(pub BTreeSet<(Need, String)>);

impl LoadedConfig {
    /// Lists what this configuration needs.
    pub fn needs(&self) -> Needs {
        let mut needs = Needs::default();
        let config = &self.config;
        needs.add_outputs(config);
        needs.add_inputs(config);
        self.vital_secrets.iter().for_each(|file| needs.add(Need::Load(file.clone()), "a secret"));
        self.templates.iter().for_each(|templates| needs.add_templates(templates));
        for (name, plugin) in &config.plugins.declared {
            let setting = format!("plugin {name:?}");
            needs.add_plugin_grants(&plugin.grants, &setting);
            if let PluginOrigin::File(file) = &plugin.origin {
                needs.add(Need::Read(file.clone()), &setting);
            }
        }
        needs.add_plugin_grants(&config.fleet.plugin_allow, "fleet.plugin_allow");
        config.fleet.commands.values().for_each(|command| needs.add_command(command, "fleet.commands"));
        for watch in &self.watches {
            if let Handler::Script(script) = &watch.handler {
                needs.add_command(&script.args, "a watch");
            }
        }
        let of_services = self.definitions.services.iter().flat_map(|service| &service.checks);
        for check in of_services.chain(&self.definitions.checks) {
            if let CheckKind::Script { args } = &check.kind {
                needs.add_command(args, "a script check");
            } else if matches!(check.kind, CheckKind::Docker { .. }) && config.containers.socket.is_none() {
                needs.add(Need::Socket(DOCKER_SOCKET.into()), "a Docker check");
            }
        }
        // A script check can also come from the API, from a hub, or with a later reload.
        if config.checks.scripts_from_files {
            let setting =
                if config.checks.scripts_from_http { "enable_script_checks" } else { "enable_local_script_checks" };
            needs.add(Need::Programs, setting);
            needs.add(Need::WholeHost, setting);
        }
        if !config.fleet.commands.is_empty() {
            needs.add(Need::WholeHost, "fleet.commands");
        }
        needs
    }
}

impl Needs {
    /// The paths at which the agent must see the host's files.
    pub(super) fn paths(&self) -> Vec<ConfiguredPath> {
        let path = |(need, setting): &(Need, String)| {
            let (path, is_written) = match need {
                Need::DataDirectory(path)
                | Need::WriteDirectory(path)
                | Need::WriteFile(path)
                | Need::ReplaceFile(path) => (path, true),
                Need::Load(path) | Need::Read(path) | Need::See(path) | Need::Socket(path) | Need::SerialPort(path) => {
                    (path, false)
                }
                _ => return None,
            };
            Some(ConfiguredPath { path: path.clone(), setting: setting.clone(), is_written })
        };
        self.0.iter().filter_map(path).collect()
    }

    fn add(&mut self, need: Need, setting: &str) {
        self.0.insert((need, setting.to_owned()));
    }

    fn add_file_or_directory(&mut self, path: &Path, setting: &str) {
        let is_directory = path.as_os_str().as_encoded_bytes().ends_with(b"/");
        self.add(if is_directory { Need::WriteDirectory } else { Need::WriteFile }(path.to_owned()), setting);
    }

    fn add_owner(&mut self, user: &str, group: &str, setting: &str) {
        if !user.is_empty() {
            self.add(Need::FileOwner(user.to_owned()), setting);
        }
        if !group.is_empty() {
            self.add(Need::FileGroup(group.to_owned()), setting);
        }
    }

    fn add_outputs(&mut self, config: &Config) {
        config.data_dir.iter().for_each(|path| self.add(Need::DataDirectory(path.clone()), "data_dir"));
        config.log.file.iter().for_each(|path| self.add_file_or_directory(path, "log_file"));
        config.pid_file.iter().for_each(|path| self.add_file_or_directory(path, "pid_file"));
        for output in &config.audit {
            if let AuditOutput::File(file) = output {
                self.add_file_or_directory(&file.path, "audit");
            }
        }
        if let Some(backup) = &config.backup {
            self.add(Need::WriteDirectory(backup.directory.clone()), "backup.directory");
            backup.command.iter().for_each(|line| self.add_command(std::slice::from_ref(line), "backup.command"));
        }
        for directory in &config.fleet.template_directories {
            self.add(Need::WriteDirectory(directory.clone()), "fleet.template_directories");
        }
        for address in config.network.http.iter().chain(&config.network.https) {
            if let ListenAddress::Unix(path) = address {
                self.add_file_or_directory(path, "the API's Unix socket");
                self.add_owner(&config.unix_sockets.user, &config.unix_sockets.group, "unix_sockets");
            }
        }
    }

    fn add_inputs(&mut self, config: &Config) {
        let rpc = &config.agent_tls;
        let https = &config.https_tls;
        for file in [&rpc.cert_file, &rpc.key_file, &rpc.ca_file, &rpc.ca_path].into_iter().filter(|it| !it.is_empty())
        {
            self.add(if rpc.has_any_verify_setting() { Need::Load } else { Need::Read }(file.into()), "tls");
        }
        let of_https = [&https.cert_file, &https.key_file, &https.ca_file, &https.ca_path];
        of_https.into_iter().filter(|it| !it.is_empty()).for_each(|file| self.add(Need::Read(file.into()), "tls"));
        config.shared.secrets.values().for_each(|secret| self.add(Need::Read(secret.path.clone()), "a secret"));
        config.web_ui.dir.iter().for_each(|path| self.add(Need::Read(path.clone()), "ui_config.dir"));
        config.containers.socket.iter().for_each(|path| self.add(Need::Socket(path.clone()), "containers.socket"));
    }

    fn add_templates(&mut self, settings: &agent_template::Settings) {
        const SETTING: &str = "a template";
        for template in &settings.templates {
            match split_base_directory(&template.destination).filter(|_| !template.for_each.is_empty()) {
                Some((directory, _)) => self.add(Need::WriteDirectory(directory.into()), SETTING),
                None if template.destination.is_empty() => {}
                None if template.perms.is_none()
                    && template.renderer.is_empty()
                    && template.user.is_empty()
                    && template.owning_group.is_empty() =>
                {
                    self.add(Need::ReplaceFile(template.destination.clone().into()), SETTING);
                }
                None => self.add_file_or_directory(template.destination.as_ref(), SETTING),
            }
            if !template.for_each.is_empty() || !template.renderer.is_empty() {
                self.add(Need::OpenDirectories, SETTING);
            }
            if !template.source.is_empty() {
                self.add(Need::Read(template.source.clone().into()), SETTING);
            }
            self.add_owner(&template.user, &template.owning_group, SETTING);
            template.exec.iter().for_each(|exec| self.add_command(&exec.command, SETTING));
            template.check.iter().for_each(|_| self.add(Need::Programs, SETTING));
        }
        settings.exec.iter().for_each(|exec| self.add_command(&exec.command, "exec"));
        settings.consul.files().for_each(|path| self.add(Need::Read(path.into()), "consul"));
        if let Some(path) = settings.consul.address.as_ref().and_then(|address| address.strip_prefix("unix://")) {
            self.add(Need::Socket(path.into()), "consul.address");
        }
        for line in settings.groups.values().filter_map(|group| group.reload.as_ref()) {
            self.add_command(std::slice::from_ref(line), "a template_group");
        }
    }

    fn add_plugin_grants(&mut self, grants: &Grants, setting: &str) {
        let directories = grants.directories.iter().map(|directory| &directory.host);
        let files = directories.chain(&grants.files).chain(&grants.tls_files).cloned().map(Need::Read);
        // A private temporary directory is on the same file system as the host's.
        let disks = grants.disks.iter().filter(|path| !TEMPORARY_DIRECTORIES.map(Path::new).contains(&path.as_path()));
        let needs = files
            .chain(disks.cloned().map(Need::See))
            .chain(grants.unix.iter().cloned().map(Need::Socket))
            .chain(grants.serial.iter().cloned().map(Need::SerialPort))
            .chain((!grants.icmp.is_empty()).then_some(Need::Ping))
            .chain(grants.system.then_some(Need::Processes));
        needs.for_each(|need| self.add(need, setting));
    }

    /// Adds the paths and units that a program's arguments or a shell line name. This is no shell parser, so it finds
    /// neither a name that is built from variables, nor what a script does.
    fn add_command(&mut self, command: &[String], setting: &str) {
        self.add(Need::Programs, setting);
        let line = command.join(" ").replace(['"', '\''], " ");
        for simple in line.split([';', '&', '|', '(', ')', '`', '\n']) {
            let words = Vec::from_iter(simple.split_whitespace().take_while(|word| !word.contains(['<', '>'])));
            let paths = words.iter().filter_map(|word| word.rsplit('=').next()).filter(|word| word.starts_with('/'));
            paths.for_each(|path| self.add(Need::See(path.into()), setting));
            for (place, word) in words.iter().enumerate() {
                let (action, bypasses_path) = match (word.rsplit('/').next(), &words[place + 1..]) {
                    (Some(name @ "nginx"), &[first @ ("-s" | "-t"), ..])
                    | (Some(name @ "systemctl"), &[first @ "kill", ..])
                    | (Some(name @ ("pkill" | "killall")), &[first @ ("-HUP" | "-1"), ..]) => {
                        self.add(Need::Root(format!("{name} {first}")), setting);
                        continue;
                    }
                    (Some("systemctl"), arguments) => (UnitAction::parse(arguments), word.contains('/')),
                    (Some("service"), &[unit, verb]) => (UnitAction::parse(&[verb, unit]), false),
                    _ => continue,
                };
                let is_permissible = !bypasses_path && !words[..place].iter().any(|word| word.ends_with("sudo"));
                let need = action.map(if is_permissible { Need::Unit } else { Need::UnitWithoutPath });
                need.into_iter().for_each(|need| self.add(need, setting));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_reload_or_restart_in_a_command_is_a_need() {
        for (line, expected) in [
            ("systemctl reload nginx", "reload nginx.service"),
            (
                "nginx -t && systemctl --quiet reload 'php8.2-fpm' >/dev/null 2>&1",
                "root nginx -t, reload php8.2-fpm.service",
            ),
            ("systemctl kill -s HUP nginx", "root systemctl kill"),
            ("/usr/sbin/service haproxy restart || true", "restart haproxy.service"),
            (
                "sh -c \"systemctl restart a.socket b; systemctl reload c\"",
                "reload c.service, restart a.socket b.service",
            ),
            ("sudo systemctl reload nginx", "not reload nginx.service"),
            ("/bin/systemctl reload nginx", "not reload nginx.service"),
            ("systemctl stop ssh", ""),
            ("systemctl reload $UNIT", ""),
            ("systemctl restart 'ng*'", ""),
            ("systemctl restart nginx --host=other", ""),
        ] {
            let mut needs = Needs::default();
            needs.add_command(&[line.to_owned()], "");
            let actions = needs.0.iter().filter_map(|(need, _)| match need {
                Need::Root(command) => Some(format!("root {command}")),
                Need::Unit(action) => Some(action.to_string()),
                Need::UnitWithoutPath(action) => Some(format!("not {action}")),
                _ => None,
            });
            assert_eq!(Vec::from_iter(actions).join(", "), expected, "{line}");
        }
    }
}
