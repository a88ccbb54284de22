//! Kills a child process together with its descendants.

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Child;

/// Kills the group when dropped.
pub struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    /// The group of a program that was started with `process_group(0)`.
    pub fn led_by(program: &Child) -> Self {
        ProcessGroup(program.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)))
    }

    /// What the program leaves running when it ends by itself is meant to run.
    pub fn detach(mut self) {
        self.0 = None;
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            // The group may have ended by itself just now: then there is nothing to kill.
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}
