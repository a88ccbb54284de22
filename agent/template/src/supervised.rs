//! The child process of exec mode: its signals, its reloads and its end.

use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use rand::RngExt;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, kill_process_group, test_kill_process_group, waitpgid};
use tokio::process::Child;
use tokio::time::{Instant, sleep, timeout};

use super::exec::Exec;
use super::program::{Variables, code_of, spawn};

/// How often a stopping process group is checked.
const GROUP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The supervised process. It is killed when this is dropped.
pub struct SupervisedProcess {
    exec: Exec,
    variables: Variables,
    child: Child,
    /// The process group of a command line. As in consul-template, all its processes receive the signals.
    group: Option<Pid>,
    /// When the pending reload is due.
    reload_at: Option<Instant>,
}

impl SupervisedProcess {
    /// Starts the process.
    ///
    /// # Errors
    /// The process could not be started.
    pub fn start(exec: &Exec, variables: &Variables) -> Result<SupervisedProcess, String> {
        let has_arguments = matches!(&exec.command[..], [line] if line.trim().contains(' '));
        let (child, is_shell) = spawn(exec, variables, usize::MAX, |command, is_shell| {
            if is_shell || has_arguments {
                command.process_group(0);
            }
        })?;
        let group = pid_of(&child).filter(|_| is_shell || has_arguments);
        Ok(SupervisedProcess { exec: exec.clone(), variables: variables.clone(), child, group, reload_at: None })
    }

    /// Waits until the process exits, and returns its exit code. The future may be dropped.
    pub async fn ended(&mut self) -> u8 {
        let status = self.child.wait().await;
        // A shell that dies of a signal abandons its children, so `end` must still stop them.
        if status.as_ref().is_ok_and(|status| status.signal().is_none()) {
            self.group = None;
        }
        status.map_or(1, code_of)
    }

    /// Sends a signal to the process, or to its group.
    pub fn signal(&self, signal: Signal) {
        // The process may have exited just now.
        let _ = match (self.group, pid_of(&self.child)) {
            (Some(group), _) => kill_process_group(group, signal),
            (None, Some(process)) => kill_process(process, signal),
            (None, None) => Ok(()),
        };
    }

    /// Schedules a reload within the splay, so that hosts with the same files do not reload together.
    pub fn schedule_reload(&mut self) {
        let delay = self.exec.splay.mul_f64(rand::rng().random());
        self.reload_at.get_or_insert_with(|| Instant::now() + delay);
    }

    /// When to call [`SupervisedProcess::reload`].
    pub fn reload_at(&self) -> Option<Instant> {
        self.reload_at
    }

    /// Sends the reload signal, or restarts the process if there is none.
    ///
    /// # Errors
    /// The process could not be restarted.
    pub async fn reload(&mut self) -> Result<(), String> {
        self.reload_at = None;
        match self.exec.reload_signal {
            Some(signal) => self.signal(signal),
            None => {
                self.end().await;
                *self = SupervisedProcess::start(&self.exec, &self.variables)?;
            }
        }
        Ok(())
    }

    /// Sends the kill signal, and waits for the process and its group. Kills them after the kill timeout.
    pub async fn end(&mut self) {
        self.signal(self.exec.kill_signal);
        let exited = timeout(self.exec.kill_timeout, async {
            self.ended().await;
            while self.group.is_some_and(has_members) {
                sleep(GROUP_POLL_INTERVAL).await;
            }
        });
        if exited.await.is_err() {
            self.signal(Signal::KILL);
            self.ended().await;
        }
        self.group = None;
    }
}

impl Drop for SupervisedProcess {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

fn pid_of(child: &Child) -> Option<Pid> {
    Pid::from_raw(i32::try_from(child.id()?).ok()?)
}

/// Whether a group whose leader has been reaped still has processes.
fn has_members(group: Pid) -> bool {
    // As PID 1 of a container, this process inherits the orphans, which stay in the group until they are reaped.
    while let Ok(Some(_)) = waitpgid(group, WaitOptions::NOHANG) {}
    test_kill_process_group(group).is_ok()
}
