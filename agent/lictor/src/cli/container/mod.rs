//! The container entrypoint: translates the arguments and environment of Consul's image into a lictor command line.
//!
//! The image has no shell, so the binary does this translation when it is invoked under the name of Consul's entrypoint
//! script (<https://hub.docker.com/_/consul>):
//!
//! - `agent` gets the image's directories, and the addresses of the interfaces named in the environment.
//! - Flags without a command imply `agent`.
//! - `CONSUL_LOCAL_CONFIG` becomes a configuration file. If the file cannot be written, the agent reads the variable.
//! - A process started as `root` gives the image's user ownership of the directories, then switches to that user.
//! - `CONSUL_ALLOW_PRIVILEGED_PORTS` lets the image's user bind ports below 1024. These ports are restricted only if
//!   the container uses host networking.

mod ownership;
mod privileges;

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use agent_daemon::config::{LOCAL_CONFIG_PATH_VARIABLE, LOCAL_CONFIG_VARIABLE};
use agent_runtime::reexec;

use ownership::ChownScope;

/// The executable name that activates the entrypoint behavior.
pub const ENTRYPOINT_NAME: &str = "docker-entrypoint.sh";

/// The ID of the user that owns the files in Consul's image. `IMAGE_GID` is the ID of their group.
const IMAGE_UID: u32 = 100;
const IMAGE_GID: u32 = 1000;

/// A command line, and the setup to perform before running it.
#[derive(Debug, PartialEq, Eq)]
pub struct EntrypointPlan {
    /// The arguments, without the program's name.
    pub arguments: Vec<String>,
    /// The configuration file to write: its path, and the value of `CONSUL_LOCAL_CONFIG` as its contents.
    pub file: Option<(PathBuf, String)>,
    /// The directories that the image's user must own. Empty if the process keeps running as `root`.
    pub owned: Vec<(PathBuf, ChownScope)>,
    /// Whether the image's user may bind ports below 1024.
    pub may_bind_low_ports: bool,
}

/// The container's environment variables and network interfaces.
pub struct ContainerEnvironment<'a> {
    /// Looks up an environment variable.
    pub variable: &'a dyn Fn(&str) -> Option<String>,
    /// Looks up the IPv4 address of an interface.
    pub address: &'a dyn Fn(&str) -> Result<IpAddr, String>,
}

impl EntrypointPlan {
    /// Derives the command line and setup from the container's arguments and environment.
    ///
    /// # Errors
    /// Fails if an environment variable names a network interface that has no address.
    pub fn of(arguments: &[String], container: &ContainerEnvironment<'_>) -> Result<EntrypointPlan, String> {
        let set = |name: &str| (container.variable)(name).filter(|value| !value.is_empty());
        let config = set("CONSUL_CONFIG_DIR").unwrap_or_else(|| "/consul/config".to_owned());
        let data = set("CONSUL_DATA_DIR").unwrap_or_else(|| "/consul/data".to_owned());
        let owned = match (container.variable)("CONSUL_DISABLE_PERM_MGMT") {
            None => vec![(PathBuf::from(&data), ChownScope::All), (PathBuf::from(&config), ChownScope::Unreadable)],
            Some(_) => Vec::new(),
        };
        let is_agent = |word: &String| word == "agent";
        let line = match arguments.split_first() {
            // If the command line starts with the program name, as in `consul agent`, run it as given. No flags are
            // added, so the user must pass `-data-dir` and `-config-dir`.
            Some((program, rest)) if matches!(program.as_str(), "consul" | "lictor") => rest.to_vec(),
            Some((first, rest)) if is_agent(first) => agent_command_line(rest, &config, &data, container)?,
            Some((flag, _)) if flag.starts_with('-') && !is_help_or_version_flag(flag) => {
                agent_command_line(arguments, &config, &data, container)?
            }
            // Leave all other command lines unchanged, including an empty one.
            _ => arguments.to_vec(),
        };
        let text = set(LOCAL_CONFIG_VARIABLE).filter(|_| line.first().is_some_and(is_agent));
        let file = text.map(|text| (Path::new(&config).join("local.json"), text));
        let may_bind_low_ports = (container.variable)("CONSUL_ALLOW_PRIVILEGED_PORTS").is_some();
        Ok(EntrypointPlan { arguments: line, file, owned, may_bind_low_ports })
    }

    /// Drops the privileges of `root`, and writes `CONSUL_LOCAL_CONFIG` to a configuration file. Returns the command
    /// line to run.
    ///
    /// In two cases, this function re-executes the program instead of returning:
    ///
    /// - It has switched to the image's user.
    /// - Writing the configuration file failed. The new process then reads `CONSUL_LOCAL_CONFIG` directly.
    ///
    /// # Errors
    /// Switching the user or re-executing failed. The message says which.
    pub fn prepare_process(self) -> Result<Vec<String>, String> {
        let switches_user = !self.owned.is_empty() && rustix::process::geteuid().is_root();
        if switches_user {
            self.chown_directories();
            privileges::switch_to_image_user(self.may_bind_low_ports).map_err(|error| {
                format!(
                    "could not switch to user {IMAGE_UID} ({error}): start the container with \
                     `--user {IMAGE_UID}:{IMAGE_GID}`, or grant it the capabilities SETUID and SETGID"
                )
            })?;
        }
        let unwritten = self.file.filter(|(path, text)| fs::write(path, text).is_err());
        if !switches_user && unwritten.is_none() {
            return Ok(self.arguments);
        }
        let variable = unwritten.map(|(path, _)| (LOCAL_CONFIG_PATH_VARIABLE, path.into_os_string()));
        Err(format!("could not start lictor: {}", reexec::reexec_with(&self.arguments, variable)))
    }

    /// Makes the image's user the owner of the directories. A failure is only a warning, because the user may have
    /// access anyway, for example on a network file system.
    fn chown_directories(&self) {
        for (directory, entries) in &self.owned {
            if let Err(error) = ownership::chown_directory(directory, *entries) {
                eprintln!(
                    "warning: could not change the owner of {} ({error}): if the agent cannot use it, run \
                     `chown -R {IMAGE_UID}:{IMAGE_GID}` on the volume",
                    directory.display()
                );
            }
        }
    }
}

/// Builds the `agent` command line from the image's directories, the interface addresses and the given arguments.
fn agent_command_line(
    given: &[String],
    config: &str,
    data: &str,
    container: &ContainerEnvironment<'_>,
) -> Result<Vec<String>, String> {
    let mut line = vec!["agent".to_owned(), format!("-data-dir={data}"), format!("-config-dir={config}")];
    for (name, flag) in [("CONSUL_BIND_INTERFACE", "bind"), ("CONSUL_CLIENT_INTERFACE", "client")] {
        if let Some(interface) = (container.variable)(name).filter(|value| !value.is_empty()) {
            let address = (container.address)(&interface).map_err(|error| format!("{name}: {error}"))?;
            line.push(format!("-{flag}={address}"));
        }
    }
    line.extend_from_slice(given);
    Ok(line)
}

fn is_help_or_version_flag(flag: &str) -> bool {
    matches!(flag, "-v" | "-version" | "--version" | "-h" | "-help" | "--help")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan_entrypoint(arguments: &[&str], variables: &[(&str, &str)]) -> Result<EntrypointPlan, String> {
        let arguments: Vec<String> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
        let variable =
            |name: &str| variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned());
        let address = |interface: &str| match interface {
            "eth0" => Ok(IpAddr::from([10, 0, 0, 5])),
            "eth1" => Ok(IpAddr::from([10, 0, 1, 5])),
            _ => Err("no such interface".to_owned()),
        };
        EntrypointPlan::of(&arguments, &ContainerEnvironment { variable: &variable, address: &address })
    }

    fn planned_command_line(arguments: &[&str], variables: &[(&str, &str)]) -> (String, Option<(PathBuf, String)>) {
        let start = plan_entrypoint(arguments, variables).unwrap();
        (start.arguments.join(" "), start.file)
    }

    #[test]
    fn arguments_are_interpreted_as_in_the_consul_container_image() {
        const DIRECTORY_FLAGS: &str = "-data-dir=/consul/data -config-dir=/consul/config";
        for (given, expected) in [
            (&["agent", "-dev", "-client", "0.0.0.0"][..], format!("agent {DIRECTORY_FLAGS} -dev -client 0.0.0.0")),
            (&["-server", "-bootstrap"], format!("agent {DIRECTORY_FLAGS} -server -bootstrap")),
            (&["consul", "agent", "-dev"], "agent -dev".to_owned()),
            (&["consul", "members"], "members".to_owned()),
            (&["members"], "members".to_owned()),
            (&["kv", "get", "a"], "kv get a".to_owned()),
            (&["--version"], "--version".to_owned()),
            (&[], String::new()),
        ] {
            assert_eq!(planned_command_line(given, &[]).0, expected);
        }
    }

    #[test]
    fn environment_variables_become_flags_and_a_configuration_file() {
        let variables = [
            ("CONSUL_BIND_INTERFACE", "eth0"),
            ("CONSUL_CLIENT_INTERFACE", "eth1"),
            ("CONSUL_CONFIG_DIR", "/etc/c"),
            ("CONSUL_LOCAL_CONFIG", r#"{"node_name": "n"}"#),
        ];
        let (arguments, file) = planned_command_line(&["agent"], &variables);
        let local = Some((PathBuf::from("/etc/c/local.json"), r#"{"node_name": "n"}"#.to_owned()));
        assert_eq!(arguments, "agent -data-dir=/consul/data -config-dir=/etc/c -bind=10.0.0.5 -client=10.0.1.5");
        assert_eq!(file, local);
        assert_eq!(planned_command_line(&["consul", "agent"], &variables), ("agent".to_owned(), local));
        assert_eq!(planned_command_line(&["members"], &variables).1, None);
        let unknown = plan_entrypoint(&["agent"], &[("CONSUL_BIND_INTERFACE", "nope")]);
        assert_eq!(unknown, Err("CONSUL_BIND_INTERFACE: no such interface".to_owned()));
    }

    #[test]
    fn data_and_config_directories_are_chowned_unless_consul_disable_perm_mgmt_is_set() {
        let owned = |variables: &[(&str, &str)]| plan_entrypoint(&["agent"], variables).unwrap().owned;
        let expected = [("/d".into(), ChownScope::All), ("/consul/config".into(), ChownScope::Unreadable)];
        assert_eq!(owned(&[("CONSUL_DATA_DIR", "/d")]), expected);
        assert!(owned(&[("CONSUL_DISABLE_PERM_MGMT", "")]).is_empty());
    }
}
