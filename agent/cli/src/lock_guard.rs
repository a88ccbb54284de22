//! Stops the child of `lock` if the `lock` process is killed, for example by `kill -9` or the OOM killer.
//!
//! The child is stopped by a guard process, which is a shell that waits for end of file on a pipe. Only the `lock`
//! process holds the pipe open. The child normally starts in the shell's process group, so the child is guarded from
//! the start. If `lock` runs in the foreground of a terminal, the guard instead receives the child's PID after the
//! child has started.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};

use tokio::process::Command;

use super::process_tree::{self, ProcessTree};

/// The guard's shell script. Each input line is either `done` or the PID of the target to kill. The default target is
/// the shell's own process group. If the pipe closes before `done` arrives, the script terminates the target as `lock`
/// would.
const KILL_ON_EOF_SCRIPT: &str = "trap '' HUP INT QUIT TERM ALRM USR1 USR2
program=0
while read -r line; do
    test \"$line\" = done && exit
    program=$line
done
kill -TERM $program
sleep 5
kill -KILL $program";

/// The guard shell process.
pub struct Guard(Child);

impl Guard {
    /// Spawns the guard, and configures `program` to join the guard's process group. The caller spawns `program`
    /// afterward.
    ///
    /// # Errors
    /// The shell cannot be started.
    pub fn start(program: &mut Command) -> io::Result<Guard> {
        let mut shell = std::process::Command::new("/bin/sh");
        shell.args(["-c", KILL_ON_EOF_SCRIPT]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        // Give the guard its own process group, so that the guard is not killed together with this process.
        let shell = shell.process_group(0).spawn()?;
        if let (false, Ok(group)) = (process_tree::is_terminal_foreground_process(), i32::try_from(shell.id())) {
            program.process_group(group);
        }
        Ok(Guard(shell))
    }

    /// Sends the child's PID to the guard. The guard needs the PID only when `lock` runs in the foreground of a
    /// terminal, where the child stays in this process's group.
    pub(crate) fn set_child(&mut self, tree: &ProcessTree) {
        if let Some(program) = tree.child_pid_if_sharing_our_group() {
            self.send_line(&format!("{program}\n"));
        }
    }

    /// Makes the guard exit without killing the child.
    pub(crate) fn stop_without_killing_child(mut self) {
        self.send_line("done\n");
        let _ = self.0.wait();
    }

    fn send_line(&mut self, line: &str) {
        if let Some(pipe) = &mut self.0.stdin {
            // Ignore a write error: if the guard was killed, the child keeps running unguarded.
            let _ = pipe.write_all(line.as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn dropping_a_running_guard_kills_the_child_process() {
        let mut program = Command::new("sleep");
        let mut guard = Guard::start(program.arg("1000")).expect("there is a shell");
        let mut child = program.spawn().expect("it can be started");
        // `set_child` sends the PID to the guard only if this test runs in the foreground of a terminal.
        guard.set_child(&ProcessTree::of(&child).expect("it runs"));
        // Drop the guard to close its pipe, as would happen if this process were killed.
        drop(guard);
        assert!(!child.wait().await.expect("our own child can be waited for").success());
    }
}
