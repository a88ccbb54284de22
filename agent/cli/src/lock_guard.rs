//! Stops the child of `lock` if the `lock` process is killed, for example by `kill -9` or the OOM killer.
//!
//! `lock` starts a second process, the guard: a shell that reads from a pipe. Only `lock` holds the pipe open, so the
//! pipe closes when `lock` dies. The guard then kills the child.
//!
//! The child normally starts in the guard's process group, so it is guarded from the start. If `lock` runs in the
//! foreground of a terminal, `lock` instead sends the guard the child's PID after the child has started.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};

use tokio::process::Command;

use super::process_tree::{self, ProcessTree};

/// The shell script of the guard process. It reads lines from a pipe, and kills its target when the pipe closes. Like
/// `lock`, it sends `SIGTERM` and then `SIGKILL`.
///
/// The default target is the script's own process group. A line with a PID makes that process the target. The line
/// `done` ends the script without killing anything.
const KILL_ON_EOF_SCRIPT: &str = "trap '' HUP INT QUIT TERM ALRM USR1 USR2
program=0
while read -r line; do
    test \"$line\" = done && exit
    program=$line
done
kill -TERM $program
sleep 5
kill -KILL $program";

/// A shell process that kills the child of `lock` if `lock` itself dies.
pub struct ChildGuard(Child);

impl ChildGuard {
    /// Spawns the guard process, which kills `program` if this process dies. The caller spawns `program` afterward.
    ///
    /// Normally also configures `program` to join the guard's process group. In the foreground of a terminal, `program`
    /// stays in this process's group instead, so that it can read input.
    ///
    /// # Errors
    /// `/bin/sh` cannot be started.
    pub fn start(program: &mut Command) -> io::Result<ChildGuard> {
        let mut shell = std::process::Command::new("/bin/sh");
        shell.args(["-c", KILL_ON_EOF_SCRIPT]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        // Give the guard its own process group, so that the guard is not killed together with this process.
        let shell = shell.process_group(0).spawn()?;
        if let (false, Ok(group)) = (process_tree::is_terminal_foreground_process(), i32::try_from(shell.id())) {
            program.process_group(group);
        }
        Ok(ChildGuard(shell))
    }

    /// Tells the guard process which PID to kill. This is needed only when `lock` runs in the foreground of a terminal.
    /// Otherwise the child is in the guard's process group, and this method does nothing.
    pub(crate) fn set_child(&mut self, tree: &ProcessTree) {
        if let Some(program) = tree.child_pid_if_in_our_group() {
            self.send_line(&format!("{program}\n"));
        }
    }

    /// Makes the guard process exit, and leaves the child of `lock` running.
    pub(crate) fn stop_without_killing_child(mut self) {
        self.send_line("done\n");
        let _ = self.0.wait();
    }

    fn send_line(&mut self, line: &str) {
        if let Some(pipe) = &mut self.0.stdin {
            // Ignore a write error. It means that the guard process was killed, and the child keeps running without it.
            let _ = pipe.write_all(line.as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn dropping_the_guard_kills_the_child() {
        let mut program = Command::new("sleep");
        let mut guard = ChildGuard::start(program.arg("1000")).expect("there is a shell");
        let mut child = program.spawn().expect("it can be started");
        // If this test runs in the foreground of a terminal, the child is outside the guard's process group, and the
        // guard needs the child's PID. If the test runs anywhere else, `set_child` does nothing.
        guard.set_child(&ProcessTree::of(&child).expect("it runs"));
        // Drop the guard to close its pipe, as would happen if this process were killed.
        drop(guard);
        assert!(!child.wait().await.expect("our own child can be waited for").success());
    }
}
