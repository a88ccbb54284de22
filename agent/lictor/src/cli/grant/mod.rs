//! `grant`: permits the systemd service what this host's configuration needs, and nothing more.
//!
//! 1. [`agent_daemon::config::needs`] lists the needs of the files in `/etc/lictor.d`.
//! 2. `plan` compares them with the host, and decides on the grants. It changes nothing.
//! 3. `installed` changes the permissions of directories, and writes the files that `units` renders.
//! 4. The agent is restarted if its sandbox or a restriction that needs a restart has changed, and otherwise reloaded.
//!
//! The command runs as root, in directories to which the service can write. `paths` therefore follows no link that the
//! service could have placed.

mod access_list;
mod installed;
mod other_programs;
mod paths;
mod plan;
pub(super) mod systemctl;
mod units;

use std::io;
use std::path::{Path, PathBuf};

use agent_cli::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use agent_cli::host_token::SERVICE_CONFIG_DIR;
use agent_cli::options::RequestScope;
use agent_compat::go::format_io_error;
use agent_compat::goflag::FlagSpec;
use agent_daemon::agent::{ValidationError, validate_loaded};
use agent_daemon::config::needs::Needs;
use agent_daemon::config::{self, LoadedConfig};

use super::init::account::{UnreadableConfig, require_readable_config, service_account};
use super::init::service::{has_systemd_unit, is_systemd_running};
use installed::Record;
use paths::Account;
use plan::Plan;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "grant",
    synopsis: "Permit the systemd service what its configuration needs",
    about: "Reads /etc/lictor.d, and permits the service what those files need: directories to write, the\n\
        host's /home and /tmp, groups, ping, serial ports, and the units that commands reload. Takes back\n\
        what is no longer needed. Prints each change, and then restarts a running agent if its sandbox\n\
        has changed, or if a changed restriction needs a restart. Otherwise reloads the agent. Requires\n\
        root. `lictor init` and an upgrade of the package grant the same.\n\n\
        Nothing that comes from the API or from a hub is granted. Exits with 1 if a need cannot be granted.",
    examples: &["grant -dry-run", "grant"],
    http: RequestScope::NoRequests,
    flags: &[
        FlagSpec::bool("dry-run", "Print the changes, and make none."),
        FlagSpec::bool("no-restart", "Leave a running agent alone. It gets the grants at its next start."),
        FlagSpec::bool("revoke", "Take back every grant, as the removal of the package does."),
    ],
    run: Some(run),
    ..COMMAND_DEFAULTS
}];

#[derive(Debug, thiserror::Error)]
pub(super) enum GrantError {
    #[error("the systemd service lictor or its user is not installed, and no other service has a sandbox")]
    NoService,
    #[error("only root can change the service: run the command with sudo")]
    NotRoot,
    #[error("the configuration is not valid: {0}")]
    Config(String),
    #[error(transparent)]
    Unreadable(#[from] UnreadableConfig),
    #[error(
        "the service can change {}, so it could choose its own grants: keep the configuration in files of root",
        .0.display()
    )]
    WritableConfig(PathBuf),
    #[error("could not change {}: {}", .0.display(), format_io_error(.1))]
    Change(PathBuf, io::Error),
    #[error("`systemctl {0}` failed: {1}\nFor the agent's log, run: journalctl -u lictor")]
    Systemctl(String, String),
    #[error("{0} of the configuration's needs could not be granted")]
    Refused(usize),
    #[error("the agent was not restarted, because it could not start with this configuration")]
    WouldNotStart,
}

fn run(invocation: &mut Invocation) -> Result<(), Failure> {
    invocation.reject_positional_args()?;
    grant_and_restart(invocation).map_err(|error| Failure::new(format!("Error granting permissions: {error}")))
}

fn grant_and_restart(invocation: &mut Invocation) -> Result<(), GrantError> {
    let account = root_account_for_service()?;
    let _lock = installed::lock()?;
    let mut plan = match invocation.flags.bool("revoke") {
        true => Plan::default(),
        false => Plan::new(&load_startable_config(account)?.needs(), account),
    };
    let changes = Record::read().changes_to(&plan);
    invocation.print_line(&match changes.is_empty() {
        true => "The service's grants are up to date.".to_owned(),
        false => format!("Changes to the service's grants:\n  {}", changes.join("\n  ")),
    });
    let is_dry = invocation.flags.bool("dry-run");
    if !is_dry {
        installed::apply(&mut plan, account)?;
    }
    plan.problems().for_each(|problem| invocation.eprint_line(&format!("Warning: {problem}")));
    if plan.keeps_agent_from_starting {
        return Err(GrantError::WouldNotStart);
    }
    if !is_dry && !invocation.flags.bool("no-restart") && is_systemd_running() {
        let message = systemctl::put_into_effect(&plan, !invocation.flags.bool("revoke"))?;
        message.into_iter().for_each(|message| invocation.print_line(&message));
    }
    if plan.refusals.is_empty() { Ok(()) } else { Err(GrantError::Refused(plan.refusals.len())) }
}

/// Grants what `init` has configured. Never restarts the agent, so that a repeated `init` disturbs nothing.
pub(super) fn grant_for_init(invocation: &mut Invocation, needs: &Needs) -> Result<(), GrantError> {
    let account = root_account_for_service()?;
    let _lock = installed::lock()?;
    paths::require_config_of_root(account)?;
    let mut plan = Plan::new(needs, account);
    let changes = Record::read().changes_to(&plan);
    if !changes.is_empty() {
        invocation.print_line(&format!("Changes to the service's grants:\n  {}", changes.join("\n  ")));
    }
    installed::apply(&mut plan, account)?;
    plan.problems().for_each(|problem| invocation.eprint_line(&format!("Warning: {problem}")));
    if systemctl::running_agent_lacks(&plan) {
        invocation.eprint_line(
            "Warning: the running agent gets these grants at its restart. To restart it now, run: lictor grant",
        );
    }
    Ok(())
}

/// Returns a warning for each need of the service's configuration that has not been granted. Only root gets any.
pub(super) fn warnings(loaded: &LoadedConfig) -> Vec<String> {
    let Ok(account) = root_account_for_service() else { return Vec::new() };
    let plan = Plan::new(&loaded.needs(), account);
    let missing = Record::read().missing_from(&plan).into_iter();
    let missing = missing.map(|grant| format!("the systemd sandbox has no grant to {grant}: run `lictor grant`"));
    missing.chain(plan.problems().cloned()).collect()
}

fn root_account_for_service() -> Result<Account, GrantError> {
    if !rustix::process::geteuid().is_root() {
        return Err(GrantError::NotRoot);
    }
    let ids = service_account(Path::new(SERVICE_CONFIG_DIR)).filter(|_| has_systemd_unit());
    ids.map(|(user, group)| Account { user, group }).ok_or(GrantError::NoService)
}

/// A running agent must not be restarted with files that it would reject.
fn load_startable_config(account: Account) -> Result<LoadedConfig, GrantError> {
    let directory = Path::new(SERVICE_CONFIG_DIR);
    require_readable_config(directory)?;
    paths::require_config_of_root(account)?;
    let loaded = config::load_directory_for_validation(directory);
    let loaded = loaded.map_err(|error| GrantError::Config(error.message_with_hints()))?;
    match validate_loaded(loaded.clone()) {
        Err(ValidationError::Config(message)) => Err(GrantError::Config(message)),
        // The plan reports a certificate that cannot be read.
        Ok(()) | Err(ValidationError::Unreadable(_) | ValidationError::Plugins(_)) => Ok(loaded),
    }
}
