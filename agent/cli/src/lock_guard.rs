//! Stops the child of a `lock` process that is itself killed, by `kill -9` or the OOM killer.
//!
//! A shell waits for end of file on a pipe that only this process holds open. The child starts in the shell's process
//! group, so it never runs unguarded.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};

use tokio::process::Command;

use super::process_tree::{self, ProcessTree};

/// Reads whom to end, which is its own group unless it is told otherwise, or that it is no longer needed. If the pipe ends
/// before that, it does what `lock` would have done.
const SCRIPT: &str = "trap '' HUP INT QUIT TERM ALRM USR1 USR2
program=0
while read -r line; do
    test \"$line\" = done && exit
    program=$line
done
kill -TERM $program
sleep 5
kill -KILL $program";

/// The shell on guard.
pub struct Guard(Child);

impl Guard {
    /// Starts it, and has a program that has not started yet join its process group.
    ///
    /// # Errors
    /// There is no shell.
    pub fn start(program: &mut Command) -> io::Result<Guard> {
        let mut shell = std::process::Command::new("/bin/sh");
        shell.args(["-c", SCRIPT]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        // In a group of its own it is not ended with us.
        let shell = shell.process_group(0).spawn()?;
        if let (false, Ok(group)) = (process_tree::in_foreground(), i32::try_from(shell.id())) {
            program.process_group(group);
        }
        Ok(Guard(shell))
    }

    /// Tells it which program has started. Only one in the foreground of a terminal, which stays in our group, is news.
    pub fn set_child(&mut self, tree: &ProcessTree) {
        if let Some(program) = tree.in_our_group() {
            self.tell(&format!("{program}\n"));
        }
    }

    /// Sends it away.
    pub fn dismiss(mut self) {
        self.tell("done\n");
        let _ = self.0.wait();
    }

    fn tell(&mut self, line: &str) {
        if let Some(pipe) = &mut self.0.stdin {
            // One that was killed guards nobody; the program runs on without.
            let _ = pipe.write_all(line.as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_program_whose_guard_was_told_nothing_ends_too() {
        let mut program = Command::new("sleep");
        let mut guard = Guard::start(program.arg("1000")).expect("there is a shell");
        let mut child = program.spawn().expect("it can be started");
        // Says something only in the foreground of a terminal.
        guard.set_child(&ProcessTree::of(&child).expect("it runs"));
        // As if we were killed.
        drop(guard);
        assert!(!child.wait().await.expect("our own child can be waited for").success());
    }
}
