//! Child processes of templates: commands that run after a change, and the supervised `exec` process.

use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use agent_api::watch::Script;
use agent_compat::go::{io_error, matches};
use agent_render::language::{Key, MissingKey};
use agent_render::{Delimiters, Dialect, Template, Value};
use agent_runtime::process_group::ProcessGroup;
use rand::RngExt;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::process::{Child, Command};

use super::exec::{Environment, Exec};

/// Variables that programs get beside ours.
pub type Variables = Vec<(String, String)>;

/// Runs a line of a shell to its end.
///
/// # Errors
/// As [`run`].
pub async fn run_line(line: &str, timeout: Duration, variables: &Variables) -> Result<(), String> {
    run(&Exec { command: vec![line.to_owned()], timeout, ..Exec::default() }, variables).await
}

/// A command with `{{.src}}` and `{{.dest}}` replaced, as confd writes them.
///
/// # Errors
/// What is wrong with it.
pub fn filled(command: &str, src: &str, dest: &str) -> Result<String, String> {
    let template = Template::parse("command", command, &Delimiters::default(), &Dialect::Confd);
    let data = [("src", src), ("dest", dest)].map(|(name, value)| (Key::from(name), Value::from(value)));
    let data = Value::map(data.into_iter().collect());
    let printed = template.and_then(|template| template.run(&data, MissingKey::Absent, &mut { Dialect::Confd }));
    printed.map(|text| String::from_utf8_lossy(&text).into_owned()).map_err(|error| error.to_string())
}

/// The process of a program, not started. A single text is a line for the shell, which leads a group of its own then.
fn command(exec: &Exec, variables: &Variables) -> Command {
    let mut command = match &exec.command[..] {
        [line] => {
            let mut command = Command::new("/bin/sh");
            command.arg("-c").arg(line).process_group(0);
            command
        }
        words => {
            let mut command = Command::new(words.first().map(String::as_str).unwrap_or_default());
            command.args(words.get(1..).unwrap_or_default());
            command
        }
    };
    command.env_clear().envs(environment(&exec.env, variables));
    command
}

/// The variables that a program gets.
fn environment(chosen: &Environment, variables: &Variables) -> Variables {
    let of = |patterns: &[String], name: &str| patterns.iter().any(|pattern| matches(pattern, name));
    let ours = std::env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()));
    let mut all: Variables = ours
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

fn explain(exec: &Exec, error: &std::io::Error) -> String {
    Script { args: exec.command.clone(), shell: false }.explain(error)
}

/// Runs a command to its end.
///
/// # Errors
/// It can't be started, fails, or takes too long; then it is killed with all that it has started.
pub async fn run(exec: &Exec, variables: &Variables) -> Result<(), String> {
    let mut command = command(exec, variables);
    command.stdin(Stdio::null()).process_group(0).kill_on_drop(true);
    let mut child = command.spawn().map_err(|error| explain(exec, &error))?;
    let group = ProcessGroup::led_by(&child);
    let status = match exec.timeout {
        Duration::ZERO => child.wait().await,
        timeout => match tokio::time::timeout(timeout, child.wait()).await {
            Ok(status) => status,
            Err(_) => return Err(format!("command did not exit within {}s and was killed", timeout.as_secs_f64())),
        },
    };
    group.detach();
    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("command exited with a non-zero exit status: {}", code_of(status))),
        Err(error) => Err(io_error(&error)),
    }
}

/// The exit code of a program. One that was ended by a signal has 128 and its number, as in a shell.
pub fn code_of(status: ExitStatus) -> u8 {
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
    u8::try_from(code).unwrap_or(u8::MAX)
}

/// Starts the program that is supervised. It does not outlive whoever supervises it.
fn spawn(exec: &Exec, variables: &Variables) -> Result<Child, String> {
    command(exec, variables).kill_on_drop(true).spawn().map_err(|error| explain(exec, &error))
}

/// The program that is supervised.
pub struct SupervisedProcess {
    exec: Exec,
    variables: Variables,
    child: Child,
}

impl SupervisedProcess {
    /// Starts it.
    ///
    /// # Errors
    /// It can't be started.
    pub fn start(exec: &Exec, variables: &Variables) -> Result<SupervisedProcess, String> {
        let child = spawn(exec, variables)?;
        Ok(SupervisedProcess { exec: exec.clone(), variables: variables.clone(), child })
    }

    /// Waits until it ends by itself.
    pub async fn ended(&mut self) -> u8 {
        self.child.wait().await.map_or(1, code_of)
    }

    /// Sends it a signal; where a shell runs it, all that the shell has started too.
    pub fn signal(&self, signal: Signal) {
        let Some(id) = self.child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw) else { return };
        // It may have ended just now.
        let _ = if self.exec.command.len() == 1 { kill_process_group(id, signal) } else { kill_process(id, signal) };
    }

    /// Tells it that files have changed: by its signal, or by starting it anew.
    ///
    /// # Errors
    /// It can't be started again.
    pub async fn reload(&mut self) -> Result<(), String> {
        self.splay().await;
        match self.exec.reload_signal {
            Some(signal) => self.signal(signal),
            None => {
                self.end().await;
                self.child = spawn(&self.exec, &self.variables)?;
            }
        }
        Ok(())
    }

    /// Asks it to end, and kills it when it takes too long.
    pub async fn end(&mut self) -> u8 {
        self.signal(self.exec.kill_signal);
        match tokio::time::timeout(self.exec.kill_timeout, self.child.wait()).await {
            Ok(status) => status.map_or(1, code_of),
            Err(_) => {
                self.signal(Signal::KILL);
                self.ended().await
            }
        }
    }

    /// Waits for a part of the configured time, so that machines with the same files don't do it at once.
    async fn splay(&self) {
        if !self.exec.splay.is_zero() {
            let part = rand::rng().random::<f64>();
            tokio::time::sleep(self.exec.splay.mul_f64(part)).await;
        }
    }
}
