//! A child process and all its descendants. Signals go to all of them. The `lock` command releases its lock only after
//! all have exited.
//!
//! Normally, the child runs in a separate process group, which identifies the descendants. The group is led by the
//! child, or by the guard process from `lock_guard`.
//!
//! In the foreground of a terminal, the child stays in lictor's own group. The child can then read input, and is
//! subject to job control. Its descendants are found through `/proc` instead.

use std::fs;

use nix::unistd::{self, getpgid, getpgrp};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::process::{Child, Command};

/// Makes `program` start in its own process group, unless this process is in the foreground of a terminal.
/// [`ProcessTree::of`] expects this setup.
pub fn configure_process_group(program: &mut Command) {
    if !is_terminal_foreground_process() {
        program.process_group(0);
    }
}

/// Whether this process is in the foreground of a terminal.
pub fn is_terminal_foreground_process() -> bool {
    ProcessStat::read("self").is_some_and(|this| this.group == this.group_in_foreground)
}

/// A child process and all its descendants.
pub enum ProcessTree {
    /// A process group, identified by its leader. The leader is the child, or the guard process from `lock_guard`.
    Group(Pid),
    /// The child and the descendants found so far. A search of `/proc` misses a descendant whose parent has already
    /// exited.
    Descendants(Vec<Pid>),
}

impl ProcessTree {
    /// Returns the tree of a running child, or `None` if it has exited.
    pub fn of(program: &Child) -> Option<ProcessTree> {
        let pid = Pid::from_raw(i32::try_from(program.id()?).ok()?)?;
        // A group outside this PID namespace has the ID 0, which rustix cannot represent.
        match getpgid(Some(unistd::Pid::from_raw(pid.as_raw_nonzero().get()))) {
            Ok(group) if group != getpgrp() => Pid::from_raw(group.as_raw()).map(ProcessTree::Group),
            _ => Some(ProcessTree::Descendants(vec![pid])),
        }
    }

    /// Sends a signal to each process that is still running.
    pub fn signal(&mut self, signal: Signal) {
        match self {
            ProcessTree::Group(leader) => _ = kill_process_group(*leader, signal),
            ProcessTree::Descendants(found) => {
                add_descendants(found);
                for pid in found {
                    let _ = kill_process(*pid, signal);
                }
            }
        }
    }

    /// Whether all processes in the tree have exited. Zombies and the guard process are ignored. Call this method only
    /// after the child has exited.
    pub fn has_ended(&self) -> bool {
        match self {
            ProcessTree::Group(leader) => {
                let group = leader.as_raw_nonzero().get();
                !running_processes().iter().any(|(pid, process)| process.group == group && pid != leader)
            }
            ProcessTree::Descendants(found) => {
                let running = running_processes();
                !found.iter().any(|pid| running.iter().any(|(other, _)| other == pid))
            }
        }
    }

    /// Returns the child's PID if the child is in the same process group as this process.
    pub fn child_pid_if_in_our_group(&self) -> Option<i32> {
        match self {
            ProcessTree::Group(_) => None,
            ProcessTree::Descendants(found) => found.first().map(|program| program.as_raw_nonzero().get()),
        }
    }
}

/// Adds all descendants of the known processes.
fn add_descendants(known: &mut Vec<Pid>) {
    let running = running_processes();
    let mut place = 0;
    while let Some(parent) = known.get(place).map(|parent| parent.as_raw_nonzero().get()) {
        for (pid, _) in running.iter().filter(|(_, process)| process.parent == parent) {
            if !known.contains(pid) {
                known.push(*pid);
            }
        }
        place += 1;
    }
}

/// Lists all processes except zombies.
fn running_processes() -> Vec<(Pid, ProcessStat)> {
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let processes = names.filter_map(|name| Some((Pid::from_raw(name.parse().ok()?)?, ProcessStat::read(&name)?)));
    processes.filter(|(_, process)| !process.is_zombie).collect()
}

/// Fields from `/proc/<pid>/stat` (proc_pid_stat(5)).
struct ProcessStat {
    is_zombie: bool,
    parent: i32,
    group: i32,
    /// The foreground process group of the process's terminal; -1 if the process has no terminal.
    group_in_foreground: i32,
}

impl ProcessStat {
    fn read(pid: &str) -> Option<ProcessStat> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // Split at the last closing parenthesis, because the command name before it may contain any character,
        // including parentheses.
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').take(6).collect();
        let [state, parent, group, _session, _terminal, group_in_foreground] = fields[..] else { return None };
        Some(ProcessStat {
            is_zombie: state == "Z",
            parent: parent.parse().ok()?,
            group: group.parse().ok()?,
            group_in_foreground: group_in_foreground.parse().ok()?,
        })
    }
}
