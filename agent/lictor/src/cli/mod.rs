//! The command line: finds the command that the arguments name and runs it.
//!
//! The exit code is 0 for success, 1 for a failure and 127 for an unknown command, unless the command chooses another
//! code. Commands are rows in [`commands`] and print through their [`command::Invocation`], so tests can capture all
//! output. The output streams and exit codes match Consul's.

mod agent;
mod arguments;
mod autocomplete;
pub mod commands;
mod container;
mod docs;
mod fleet;
mod grant;
pub mod help;
mod import_consul;
mod init;
mod plugin;
pub mod raft_recover;
pub mod raft_verify;
mod release;
mod services;
mod typos;
mod unit_hook;
mod unsupported;

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use agent_cli::client::Observations;
use agent_cli::{CONFD_NAME, CONSUL_TEMPLATE_NAME, command, host_token, version_text};
use agent_runtime::interfaces::ipv4_of;
use command::{Command, Failure, Invocation};

use container::{ContainerEnvironment, EntrypointPlan};

/// Runs the command that the process arguments name and returns its exit code.
pub fn main() -> ExitCode {
    agent_runtime::arguments::hide_secrets();
    let mut args = agent_runtime::arguments::original().map(|arg| arg.to_string_lossy().into_owned());
    let invoked = args.next().unwrap_or_default();
    let program = Path::new(&invoked).file_name().map_or("lictor".into(), |name| name.to_string_lossy());
    let variable = |name: &str| std::env::var(name).ok();
    let mut args: Vec<String> = args.collect();
    if program == container::ENTRYPOINT_NAME {
        let container = ContainerEnvironment { variable: &variable, address: &ipv4_of };
        match EntrypointPlan::of(&args, &container).and_then(EntrypointPlan::prepare_process) {
            Ok(arguments) => args = arguments,
            Err(error) => {
                eprintln!("{error}");
                return ExitCode::FAILURE;
            }
        }
    }
    match &*program {
        CONSUL_TEMPLATE_NAME => args.insert(0, "template".to_owned()),
        CONFD_NAME => args.insert(0, "confd".to_owned()),
        _ => {}
    }
    let shell = CliEnvironment { program: &program, variable: &variable };
    let code = run(&args, &shell, &mut std::io::stdout(), &mut std::io::stderr());
    ExitCode::from(code)
}

/// The environment in which a command line runs.
pub struct CliEnvironment<'a> {
    /// The name under which the program was invoked, for usage lines.
    pub program: &'a str,
    /// Looks up an environment variable.
    pub variable: &'a dyn Fn(&str) -> Option<String>,
}

/// Runs `args` (without the program's name) and returns the exit code.
pub fn run(args: &[String], shell: &CliEnvironment, out: &mut dyn Write, err: &mut dyn Write) -> u8 {
    let program = shell.program;
    if let Some(line) = (shell.variable)("COMP_LINE").filter(|_| autocomplete::is_completion_call(args)) {
        return u8::from(write!(out, "{}", autocomplete::complete(&line, (shell.variable)("COMP_POINT"))).is_err());
    }
    let (code, text) = match RequestedAction::read(args) {
        RequestedAction::Autocomplete { install } => match autocomplete::set_installed(install, shell) {
            Ok(text) => (0, text),
            Err(text) => (1, text),
        },
        RequestedAction::Version => (0, version_text()),

        RequestedAction::Listing(code) => {
            let topic = args.strip_prefix(&["help".to_owned()]).unwrap_or(args);
            (code, typos::with_command_hint(help::top_level_help(program), "", topic))
        }
        RequestedAction::Help(command) => (0, help::command_help(program, command)),
        RequestedAction::Group(group) => {
            // As a script check, a mistyped `plugin run` must be critical. Exit code 1 is only a warning.
            let code = if group.name == "plugin" && args.len() > 1 { 2 } else { 1 };
            (code, typos::with_command_hint(help::command_help(program, group), group.name, args))
        }
        RequestedAction::EarlyFlags(command) => (1, help::misplaced_flags_error(program, command)),
        RequestedAction::Run(command, rest) => return execute_command(command, rest, shell, out, err),
    };
    let text = unsupported::unsupported_command_message(args).unwrap_or(text);
    let text = text.trim_end_matches('\n');
    // A closed output stream does not affect the exit code.
    let _ = if code == 0 { writeln!(out, "{text}") } else { writeln!(err, "{text}") };
    code
}

/// The action that the arguments request.
enum RequestedAction<'a> {
    Version,
    Autocomplete { install: bool },
    Listing(u8),
    Help(&'static Command),
    Group(&'static Command),
    EarlyFlags(&'static Command),
    Run(&'static Command, &'a [String]),
}

impl RequestedAction<'_> {
    fn read(args: &[String]) -> RequestedAction<'_> {
        match args.first().map(String::as_str) {
            Some("-autocomplete-install" | "--autocomplete-install") => {
                return RequestedAction::Autocomplete { install: true };
            }
            Some("-autocomplete-uninstall" | "--autocomplete-uninstall") => {
                return RequestedAction::Autocomplete { install: false };
            }
            _ => {}
        }
        if let [first, topic @ ..] = args
            && first == "help"
        {
            let listing = RequestedAction::Listing(if topic.iter().all(|word| is_help(word)) { 0 } else { 127 });
            return commands::find(topic).map_or(listing, |(command, _)| RequestedAction::Help(command));
        }
        let scanned = args.iter().position(|arg| arg == "--").unwrap_or(args.len());
        let first = args[..scanned].iter().position(|arg| !arg.starts_with('-') && !arg.is_empty());
        let before = &args[..first.unwrap_or(scanned)];
        let helps = args[..scanned].iter().any(|arg| is_help(arg));
        if before.iter().any(|arg| matches!(arg.as_str(), "-v" | "-version" | "--version")) {
            return RequestedAction::Version;
        }
        let found = first
            .and_then(|first| commands::find(&args[first..]).map(|(command, words)| (command, &args[first + words..])));
        match found {
            None => RequestedAction::Listing(if helps && first.is_none() { 0 } else { 127 }),
            Some((command, _)) if helps => RequestedAction::Help(command),
            Some((command, _)) if !before.is_empty() => RequestedAction::EarlyFlags(command),
            Some((command, _)) if command.run.is_none() => RequestedAction::Group(command),
            Some((command, rest)) => RequestedAction::Run(command, rest),
        }
    }
}

fn is_help(word: &str) -> bool {
    matches!(word, "-h" | "-help" | "--help")
}

fn execute_command(
    command: &'static Command,
    args: &[String],
    shell: &CliEnvironment,
    out: &mut dyn Write,
    err: &mut dyn Write,
) -> u8 {
    let CliEnvironment { program, variable } = *shell;
    let help = &help::command_help(program, command);
    let observations = &Observations::default();
    let result = arguments::parse(command, args).and_then(|flags| {
        let run = command.run.ok_or_else(|| Failure::new(help))?;
        let warnings = arguments::warnings(command, args, &flags);
        // Only the command's own client sees this variable, and no child process.
        let token_file = host_token::find(command, &flags, variable).map(|file| file.display().to_string());
        let variable =
            &|name: &str| token_file.clone().filter(|_| name == "CONSUL_HTTP_TOKEN_FILE").or_else(|| variable(name));
        run(&mut Invocation { program, flags, out, err, variable, help, observations }).map(|()| warnings)
    });
    let (code, mut lines) = match result {
        Ok(warnings) => (0, warnings.iter().map(|warning| format!("Warning: {warning}")).collect()),
        Err(Failure { message, code }) => (code, vec![message]),
    };
    // An unknown route gets status 404 without a body. A command that expects this response reports it in other words.
    let unknown_route = agent_api::Error::from_status(404, b"").to_string();
    if lines.iter().any(|line| line.contains(&unknown_route)) {
        lines.push("Hint: the agent lacks this endpoint. It may be Consul, or older than this command.".to_owned());
    }
    lines.extend(request_hints(program, observations, code != 0));
    for line in lines.iter().filter(|line| !line.is_empty()) {
        // A closed standard error does not affect the exit code.
        let _ = writeln!(err, "{}", agent_cli::terminal::escape_text(line));
    }
    code
}

/// Explains an unreachable agent, a denial or an incomplete result.
fn request_hints(program: &str, observations: &Observations, has_failed: bool) -> Vec<String> {
    let mut lines = Vec::new();
    if has_failed && observations.is_unreachable() {
        let remedy = match init::service::is_systemd_running() && init::service::has_systemd_unit() {
            true => "Run `systemctl status lictor`, start a temporary one",
            false => "Start one",
        };
        lines.push(format!(
            "Hint: is an agent running at that address? {remedy} with `{program} agent -dev`, or specify another \
             address with -http-addr."
        ));
    }
    let is_filtered = observations.take_filtered();
    if is_filtered {
        lines.push("Warning: the result may be incomplete, because ACLs hide what the token cannot read.".to_owned());
    }
    if !observations.has_token() && (is_filtered || has_failed && observations.is_denied()) {
        lines.push("Hint: no ACL token was given. Set CONSUL_HTTP_TOKEN or CONSUL_HTTP_TOKEN_FILE.".to_owned());
    }
    lines
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod tls_tests;
