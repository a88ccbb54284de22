//! Starts the child processes of templates, and runs a template's command after its file has changed.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use agent_api::watch::Script;
use agent_compat::go::{format_io_error, matches};
use agent_render::language::{Key, MissingKeyPolicy};
use agent_render::{Delimiters, Dialect, Template, Value};
use agent_runtime::process_group::ProcessGroup;
use agent_runtime::unit_sandbox;
use rustix::process::Signal;
use tokio::process::{Child, Command};

use super::exec::{Environment, Exec};
use super::retries::WriteError;

/// Environment variables that child processes get in addition to the inherited ones.
pub type EnvVars = Vec<(String, String)>;

/// Runs a shell command line to completion.
///
/// # Errors
/// The command cannot be started, fails or times out.
pub async fn run_shell_line(line: &str, timeout: Duration, variables: &EnvVars) -> Result<(), String> {
    run_write_step(line, timeout, variables).await.map_err(|error| error.reason)
}

/// Why a command has not succeeded.
#[derive(Clone, Debug)]
pub(crate) struct CommandError {
    pub reason: String,
    /// Whether something else has stopped the command, as a shutdown does.
    pub was_interrupted: bool,
}

impl From<String> for CommandError {
    fn from(reason: String) -> CommandError {
        CommandError { reason, was_interrupted: false }
    }
}

/// Like [`run`], for a shell command line.
pub(crate) async fn run_line(line: &str, timeout: Duration) -> Result<(), CommandError> {
    run(&Exec { command: vec![line.to_owned()], timeout, ..Exec::default() }, &Vec::new()).await
}

/// Like [`run_shell_line`], for a command that accepts or rejects new files.
pub(crate) async fn run_write_step(line: &str, timeout: Duration, variables: &EnvVars) -> Result<(), WriteError> {
    let child = start(&Exec { command: vec![line.to_owned()], ..Exec::default() }, variables);
    let ended = wait(child.map_err(WriteError::retried)?, timeout).await;
    ended.map_err(|error| WriteError::rejected(add_unit_hint(error.reason, line)))
}

/// Expands the names of `paths` in a command, such as `{{.src}}`, as confd does.
///
/// # Errors
/// The command is not a valid template.
pub fn expand_command(command: &str, paths: &[(&str, &Path)]) -> Result<String, String> {
    let template = Template::parse("command", command, &Delimiters::default(), &Dialect::Confd);
    let data = paths.iter().map(|(name, path)| (Key::from(*name), Value::from(&*path.to_string_lossy())));
    let data = Value::map(data.collect());
    let printed = template.and_then(|template| template.run(&data, MissingKeyPolicy::Absent, &mut { Dialect::Confd }));
    printed.map(|text| String::from_utf8_lossy(&text).into_owned()).map_err(|error| error.to_string())
}

/// Starts a command.
///
/// A command that is a single string is a shell command line. A simple line is run without a shell, and falls back to
/// the shell if it cannot be started. A line is simple if it has no shell syntax and at most `words_max` words. A shell
/// is avoided because the host may have none, and because signals meant for the program would kill the shell.
///
/// `configure` is called on each `Command` before it is spawned. Its second argument is true if the process is a shell.
pub fn spawn(
    exec: &Exec,
    variables: &EnvVars,
    words_max: usize,
    configure: impl Fn(&mut Command, bool),
) -> Result<(Child, bool), String> {
    let start = |words: &[&str], is_shell: bool| {
        let mut command = Command::new(words.first().copied().unwrap_or_default());
        command
            .args(words.get(1..).unwrap_or_default())
            .env_clear()
            .envs(build_child_environment(&exec.env, variables));
        configure(command.kill_on_drop(true), is_shell);
        let child = command.spawn().map_err(|error| describe_spawn_error(exec, &error))?;
        agent_runtime::open_files::restore_inherited_limit(child.id());
        Ok((child, is_shell))
    };
    let [line] = &exec.command[..] else {
        return start(&exec.command.iter().map(String::as_str).collect::<Vec<_>>(), false);
    };
    let shell = || start(&["/bin/sh", "-c", line], true);
    match split_simple_command(line).filter(|words| words.len() <= words_max) {
        // Fall back to the shell, because the first word may be a shell builtin or a script without `#!`.
        Some(words) => start(&words, false).or_else(|error| shell().map_err(|_| error)),
        None => shell(),
    }
}

/// Splits a command line into words. Returns `None` if it uses shell syntax.
fn split_simple_command(line: &str) -> Option<Vec<&str>> {
    let is_plain = line.chars().all(|letter| letter.is_alphanumeric() || " _-./:,=@+%".contains(letter));
    let words: Vec<&str> = line.split_whitespace().collect();
    (is_plain && !words.first()?.contains('=')).then_some(words)
}

/// Builds the environment of a child process.
fn build_child_environment(chosen: &Environment, variables: &EnvVars) -> EnvVars {
    let of = |patterns: &[String], name: &str| patterns.iter().any(|pattern| matches(pattern, name));
    let ours = std::env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()));
    let mut all: EnvVars = ours
        .filter(|_| !chosen.pristine)
        .filter(|(name, _)| chosen.allowlist.is_empty() || of(&chosen.allowlist, name))
        .filter(|(name, _)| !of(&chosen.denylist, name))
        .collect();
    all.extend(variables.iter().cloned());
    all.extend(
        chosen
            .custom
            .iter()
            .filter_map(|pair| pair.split_once('='))
            .map(|(name, value)| (name.to_owned(), value.to_owned())),
    );
    all
}

fn describe_spawn_error(exec: &Exec, error: &std::io::Error) -> String {
    Script { args: exec.command.clone(), shell: false }.explain(error)
}

/// Runs a command to completion.
///
/// # Errors
/// The command can't be started, fails or times out. On a timeout, its whole process group is killed.
pub(crate) async fn run(exec: &Exec, variables: &EnvVars) -> Result<(), CommandError> {
    let ended = wait(start(exec, variables)?, exec.timeout).await;
    ended.map_err(|error| CommandError { reason: add_unit_hint(error.reason, &exec.command.join(" ")), ..error })
}

/// The exit code of `systemctl` does not tell a denial from a unit's failure.
fn add_unit_hint(reason: String, command: &str) -> String {
    let controls_unit = command.split([' ', '/']).any(|word| matches!(word, "systemctl" | "service"));
    match controls_unit && unit_sandbox::is_active() {
        true => format!("{reason} (if the log says that access is denied, {})", unit_sandbox::REMEDY),
        false => reason,
    }
}

fn start(exec: &Exec, variables: &EnvVars) -> Result<Child, String> {
    spawn(exec, variables, 1, |command, _| _ = command.stdin(Stdio::null()).process_group(0)).map(|(child, _)| child)
}

/// Waits for a command that leads its own process group.
pub(crate) async fn wait(mut child: Child, timeout: Duration) -> Result<(), CommandError> {
    let group = ProcessGroup::led_by(&child);
    let status = match timeout {
        Duration::ZERO => child.wait().await,
        timeout => match tokio::time::timeout(timeout, child.wait()).await {
            Ok(status) => status,
            Err(_) => {
                return Err(format!("command did not exit within {}s and was killed", timeout.as_secs_f64()).into());
            }
        },
    };
    group.detach();
    let code = exit_code_of(status.map_err(|error| format_io_error(&error))?);
    if code == 0 {
        return Ok(());
    }
    let stop_signals = [Signal::HUP, Signal::INT, Signal::KILL, Signal::TERM];
    let was_interrupted = stop_signals.iter().any(|signal| 128 + signal.as_raw() == i32::from(code));
    Err(CommandError { reason: format!("command exited with a non-zero exit status: {code}"), was_interrupted })
}

/// Returns the exit code of a process, or 128 plus the signal number if a signal killed it, as in a shell.
pub fn exit_code_of(status: ExitStatus) -> u8 {
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
    u8::try_from(code).unwrap_or(u8::MAX)
}
