//! `init`: prepares this host as a secure server, client agent or site.
//!
//! The steps run in the following order, so that after a failure or a power cut either the host is fully initialized or
//! the same command can be run again:
//!
//! 1. `plan` checks the flags, the invitation and the existing configuration, and writes nothing.
//! 2. `directories` claims the two directories and stages the files that `render` produces.
//! 3. `enroll` obtains the credentials, which may use up the invitation.
//! 4. `directories` renames the staged files. The host is initialized once `init.hcl` exists.
//! 5. `grant` adapts the systemd sandbox to the configuration, and `service` starts the agent.

pub(super) mod account;
mod directories;
mod enroll;
mod error;
mod next_steps;
mod plan;
mod render;
mod repeated;
pub(super) mod service;

use std::path::PathBuf;

use agent_cli::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use agent_cli::options::RequestScope;
use agent_compat::goflag::FlagSpec;
use agent_runtime::env::Env;

use directories::{InitTransaction, InitializedHost};
use enroll::Enrollment;
use error::InitError;
use plan::{Options, Plan};
use service::ServiceManagerKind;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "init",
    synopsis: "Set up this host as a secure server, client agent or site",
    about: "Writes a configuration with default-deny ACLs, mutual TLS and gossip encryption. Without an\n\
        invitation, the host becomes the first server of a new cluster, which can also be a hub.\n\
        With an invitation from `lictor invite`, it becomes a server, a client agent, a site, or the\n\
        first server of a secondary datacenter.\n\n\
        Other files in the configuration directory stay in effect. Running the command again is\n\
        safe: it never replaces a cluster or its configuration, and never deletes a secret.",
    examples: &[
        "init -start -allow-dns",
        "init -start -datacenter=hub -address=hub.example.com",
        "init -start -join=INVITATION",
        "init -start -join=WAN_INVITATION -datacenter=dc2",
        "init -start -join=SITE_INVITATION -datacenter=shop-17",
    ],
    http: RequestScope::NoRequests,
    flags: &[
        FlagSpec::value("config-dir", "path", "Directory for the configuration. The default is /etc/lictor.d."),
        FlagSpec::value("data-dir", "path", "Directory for the agent's state. The default is /var/lib/lictor."),
        FlagSpec::value("join", "invitation", "Invitation from `lictor invite`."),
        FlagSpec::value("join-file", "path", "File with the invitation. The file is erased once the host has joined."),
        FlagSpec::value(
            "datacenter",
            "name",
            "Name of the new cluster (by default dc1), secondary datacenter, or site (by default the node name).",
        ),
        FlagSpec::value("node", "name", "Name of this node. The default is the host name."),
        FlagSpec::value(
            "role",
            "server|client",
            "With a site invitation: client joins the site whose server is on the local network. The default is server.",
        ),
        FlagSpec::value("bind", "address", "Address for traffic between agents. The default is all addresses."),
        FlagSpec::value(
            "address",
            "host[:port]",
            "Public address at which sites reach this datacenter's servers. May be repeated.",
        )
        .repeated(),
        FlagSpec::value(
            "release-key",
            "public key",
            "At a site: let the hub update this node with releases that this key has signed. May be repeated.",
        )
        .repeated(),
        FlagSpec::bool(
            "allow-repair",
            "At a site: let the hub read this node's log, and repair its data if it is a broken server.",
        ),
        FlagSpec::bool(
            "allow-dns",
            "On the first server: give DNS a token for all services and nodes, on every agent that joins.",
        ),
        FlagSpec::value("hcl", "text", "Further settings in HCL, which are written to init.local.hcl."),
        FlagSpec::bool("start", "Enable and start the service, and wait until the agent is ready."),
    ],
    run: Some(run),
    ..COMMAND_DEFAULTS
}];

fn run(invocation: &mut Invocation) -> Result<(), Failure> {
    invocation.reject_positional_args().map_err(|_| failure(&InitError::PositionalArgument))?;
    initialize_and_start(invocation).map_err(|error| failure(&error))
}

fn failure(error: &InitError) -> Failure {
    Failure::new(format!("Error initializing this host: {error}"))
}

fn initialize_and_start(invocation: &mut Invocation) -> Result<(), InitError> {
    let options = Options::from_flags(&invocation.flags)?;
    account::require_readable_config(&options.config_dir)?;
    let (host, enrollment) = match directories::find_initialized_host(&options)? {
        Some(host) => (host, None),
        None => {
            let (enrollment, earlier_files) = initialize(&options)?;
            if let Some(directory) = earlier_files {
                invocation.eprint_line(&format!(
                    "Note: the tokens and the gossip key of this host's earlier setup are now in {}. A backup of that \
                     cluster needs them.",
                    directory.display()
                ));
            }
            (directories::load_initialized_host(&options)?, Some(enrollment))
        }
    };
    invocation.print_line(&next_steps::summary(&host, enrollment.is_some()));
    next_steps::address_warnings(&host).iter().for_each(|warning| invocation.eprint_line(warning));
    // A host that boots from a disk image runs `init` at each boot, for as long as the invitation file exists. So erase
    // that file only after the agent's service is enabled. If `init` is interrupted earlier, the next boot runs it
    // again.
    grant_sandbox(invocation, &host);
    if options.starts {
        invocation.print_line(&service::start(&host)?);
    }
    if let Some(Err(error)) = options.invitation_file.as_deref().map(directories::erase_secret_file) {
        invocation.eprint_line(&format!(
            "Warning: could not erase the invitation in {error}. Anyone who obtains this disk can use the invitation \
             until it expires, or until you run `lictor invite cancel`."
        ));
    }
    let is_new = enrollment.is_some();
    let awaited_fingerprint = enrollment.and_then(|enrollment| enrollment.awaited_fingerprint);
    if options.starts && awaited_fingerprint.is_none() {
        service::wait_until_ready(&host)?;
        match service::wait_for_wan(&host, is_new) {
            // An established site works without its hub, or may still await approval.
            Err(error) if !is_new => invocation.eprint_line(&format!("Warning: {error}")),
            result => result?,
        }
        let warnings = service::doctor_warnings(&host);
        warnings.iter().for_each(|warning| invocation.eprint_line(warning));
    }
    invocation.print_line(&next_steps::instructions(&host, options.starts, awaited_fingerprint.as_deref()));
    Ok(())
}

/// A failure is only a warning, because the agent may still start, and `doctor` then names what it lacks.
fn grant_sandbox(invocation: &mut Invocation, host: &InitializedHost) {
    if ServiceManagerKind::detect(host) == ServiceManagerKind::Systemd
        && let Err(error) = super::grant::grant_for_init(invocation, &host.needs)
    {
        invocation.eprint_line(&format!("Warning: could not grant the service what its configuration needs: {error}"));
    }
}

/// Also returns the directory to which the files of an earlier setup have moved.
fn initialize(options: &Options) -> Result<(Enrollment, Option<PathBuf>), InitError> {
    let env = Env::real();
    let mut plan = Plan::new(options)?;
    enroll::find_servers(&mut plan)?;
    let mut secrets = render::Secrets::generate(&env, &plan);
    let config = plan.validate(&render::files(&plan, &secrets))?;
    secrets.adopt_gossip_key(&config);
    plan.separate_own_address(&config);
    let mut transaction = InitTransaction::begin(&plan, &render::files(&plan, &secrets))?;
    let enrollment = enroll::enroll(&env, &plan, &config, &mut transaction)?;
    secrets.issued.clone_from(&enrollment.tokens);
    plan.datacenter.clone_from(&enrollment.datacenter);
    plan.bind = plan.bind.take().or(enrollment.needs_ipv6.then(|| "::".to_owned()));
    let earlier_files = transaction.commit(&plan, &render::files(&plan, &secrets))?;
    Ok((enrollment, earlier_files))
}
