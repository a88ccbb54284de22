//! Starts, signals, reloads and stops the child process of exec mode.

use std::io::{IsTerminal, stdin};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use agent_runtime::telemetry::Level;
use rand::RngExt;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, kill_process_group, test_kill_process_group, waitpgid};
use tokio::process::Child;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::exec::Exec;
use super::program::{EnvVars, exit_code_of, spawn};
use super::runner::{LogCallback, RunnerControl, RunnerExit, STOP_SIGNALS};

/// The interval between checks of whether a stopping process group has exited.
const PROCESS_GROUP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long to wait for killed processes to release their ports and files.
const WAIT_AFTER_KILL: Duration = Duration::from_secs(1);

/// The stop requests that the runner received while it waited for the supervised process to exit.
#[derive(Default)]
pub struct ReceivedStopRequests {
    /// Whether [`RunnerControl::Stop`] arrived or the control channel closed.
    pub stop: bool,
    /// Whether one of [`STOP_SIGNALS`] arrived.
    stop_signal: bool,
}

impl ReceivedStopRequests {
    /// Records whether `control` asks the runner to stop. If `control` is a signal, returns it, so that the caller can
    /// forward it.
    fn record(&mut self, control: Option<RunnerControl>) -> Option<Signal> {
        let Some(RunnerControl::Signal(signal)) = control else {
            self.stop = true;
            return None;
        };
        self.stop_signal |= STOP_SIGNALS.contains(&signal);
        Some(signal)
    }
}

/// The supervised process. Dropping this value kills the process.
pub struct SupervisedProcess {
    exec: Exec,
    variables: EnvVars,
    child: Child,
    report: LogCallback,
    /// The process group that was created for the process. `None` once the group is empty.
    group: Option<Pid>,
    /// Whether signals go to the whole process group, as they do in consul-template for a shell command line.
    signals_group: bool,
    /// When the pending reload is due.
    reload_at: Option<Instant>,
}

impl SupervisedProcess {
    /// Starts the process.
    ///
    /// # Errors
    /// The process could not be started.
    pub fn start(exec: &Exec, variables: &EnvVars, report: &LogCallback) -> Result<SupervisedProcess, String> {
        let has_arguments = matches!(&exec.command[..], [line] if line.trim().contains(' '));
        // The process normally gets its own process group. But only the foreground group can read from a terminal. So
        // if standard input is a terminal, the process stays in the current group, with two exceptions: a shell, and a
        // command given as one string with arguments.
        let needs_group = has_arguments || !stdin().is_terminal();
        let (child, is_shell) = spawn(exec, variables, usize::MAX, |command, is_shell| {
            if is_shell || needs_group {
                command.process_group(0);
            }
        })?;
        Ok(SupervisedProcess {
            exec: exec.clone(),
            variables: variables.clone(),
            report: Arc::clone(report),
            group: pid_of(&child).filter(|_| is_shell || needs_group),
            signals_group: is_shell || has_arguments,
            child,
            reload_at: None,
        })
    }

    /// Waits until the process exits, and returns its exit code. This is cancel-safe.
    pub async fn wait_for_exit(&mut self) -> u8 {
        self.child.wait().await.map_or(1, exit_code_of)
    }

    /// Sends a signal to the process. The signal goes to the whole process group if the command is a shell command line
    /// or if the process has exited.
    pub fn signal(&self, signal: Signal) {
        match pid_of(&self.child) {
            // Ignore errors, because the process may have just exited.
            Some(process) if !self.signals_group => _ = kill_process(process, signal),
            _ => self.signal_group_or_process(signal),
        }
    }

    fn signal_group_or_process(&self, signal: Signal) {
        // Ignore errors, because the processes may have just exited.
        let _ = match (self.group, pid_of(&self.child)) {
            (Some(group), _) => kill_process_group(group, signal),
            (None, Some(process)) => kill_process(process, signal),
            (None, None) => Ok(()),
        };
    }

    /// Schedules a reload after a random delay of up to `splay`, so that hosts with the same files do not reload
    /// together.
    pub fn schedule_reload(&mut self) {
        let delay = self.exec.splay.mul_f64(rand::rng().random());
        self.reload_at.get_or_insert_with(|| Instant::now() + delay);
    }

    /// Returns when to call [`SupervisedProcess::reload`].
    pub fn reload_deadline(&self) -> Option<Instant> {
        self.reload_at
    }

    /// Sends the reload signal, or restarts the process if no reload signal is configured.
    ///
    /// Returns `Some` if a stop was requested during the restart. The runner must then exit with that value.
    ///
    /// # Errors
    /// The process could not be restarted.
    pub async fn reload(&mut self, controls: &mut mpsc::Receiver<RunnerControl>) -> Result<Option<RunnerExit>, String> {
        self.reload_at = None;
        if let Some(signal) = self.exec.reload_signal {
            self.signal(signal);
            return Ok(None);
        }
        let mut interruptions = self.stop_process_group(controls).await;
        while let Ok(control) = controls.try_recv() {
            interruptions.record(Some(control));
        }
        if interruptions.stop_signal {
            return Ok(Some(RunnerExit::ChildExited(self.wait_for_exit().await)));
        }
        if interruptions.stop {
            return Ok(Some(RunnerExit::Stopped));
        }
        *self = SupervisedProcess::start(&self.exec, &self.variables, &self.report)?;
        Ok(None)
    }

    /// Stops the process and then the rest of its group, and forwards signals meanwhile. Kills whatever remains after
    /// the kill timeout.
    pub async fn stop_process_group(&mut self, controls: &mut mpsc::Receiver<RunnerControl>) -> ReceivedStopRequests {
        let is_running = self.child.id().is_some();
        if is_running {
            self.signal(self.exec.kill_signal);
        }
        let mut is_group_signaled = is_running && self.signals_group;
        let mut interruptions = ReceivedStopRequests::default();
        let mut is_open = true;
        let mut deadline = pin!(sleep(self.exec.kill_timeout));
        while self.child.id().is_some() || self.group.is_some_and(process_group_has_members) {
            let is_running = self.child.id().is_some();
            if !is_running && !is_group_signaled {
                // Send SIGTERM instead of SIGINT, because a shell's background jobs ignore SIGINT.
                self.signal_group_or_process(if self.exec.kill_signal == Signal::INT {
                    Signal::TERM
                } else {
                    self.exec.kill_signal
                });
                is_group_signaled = true;
            }
            tokio::select! {
                biased;
                _ = self.child.wait(), if is_running => {}
                () = &mut deadline => {
                    self.kill().await;
                    break;
                }
                control = controls.recv(), if is_open => {
                    is_open = control.is_some();
                    if let Some(signal) = interruptions.record(control) {
                        self.signal(signal);
                    }
                }
                () = sleep(PROCESS_GROUP_POLL_INTERVAL), if !is_running => {}
            }
        }
        self.group = None;
        interruptions
    }

    async fn kill(&mut self) {
        let what = if self.child.id().is_some() { "the child process" } else { "the child's remaining processes" };
        let limit = self.exec.kill_timeout;
        (self.report)(
            Level::Warn,
            &format!("{what} did not exit within exec.kill_timeout ({limit:?}): sending SIGKILL"),
        );
        self.signal_group_or_process(Signal::KILL);
        // Also kill the child process directly, because it may have moved to another group.
        let _ = self.child.kill().await;
        // Bound the wait, because a zombie stays in the group if its new parent never reaps it.
        let _ = timeout(WAIT_AFTER_KILL, async {
            while self.group.is_some_and(process_group_has_members) {
                sleep(PROCESS_GROUP_POLL_INTERVAL).await;
            }
        })
        .await;
    }
}

impl Drop for SupervisedProcess {
    fn drop(&mut self) {
        self.signal_group_or_process(Signal::KILL);
    }
}

fn pid_of(child: &Child) -> Option<Pid> {
    Pid::from_raw(i32::try_from(child.id()?).ok()?)
}

/// Whether a process group still contains processes. The group's leader must already have been reaped.
fn process_group_has_members(group: Pid) -> bool {
    // As PID 1 of a container, this process inherits orphaned processes, which stay in the group until they are reaped.
    while let Ok(Some(_)) = waitpgid(group, WaitOptions::NOHANG) {}
    test_kill_process_group(group).is_ok()
}
