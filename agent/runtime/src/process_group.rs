//! Kills a child process together with its descendants.

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Child;

/// A guard that kills a process group when dropped.
pub struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    /// Returns the group of a child that was spawned with `process_group(0)`.
    pub fn led_by(program: &Child) -> Self {
        ProcessGroup(program.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)))
    }

    /// Disarms the guard, so that processes left behind by a child that exited normally keep running.
    pub fn detach(mut self) {
        self.0 = None;
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            // Ignore the error: the group may have just exited, in which case there is nothing to kill.
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}
