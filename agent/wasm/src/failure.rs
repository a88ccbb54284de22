//! Failures of a plugin run, as shown in check output.
//!
//! [`Denials`] collects the operations denied during a run. A plugin may ignore such an error and trap later, so a
//! failure reports both.

use std::sync::Mutex;
use std::time::Duration;

/// Why a run gave no result. Its text is a sentence or more that names the limit or grant to change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{kind}{}", denials_suffix(.denied))]
pub struct Failure {
    /// What ended the run.
    pub kind: FailureKind,
    /// What the run was denied before, one clause each, at most eight:
    /// `was not allowed to connect to 10.0.0.1:80 because allow.network does not grant it`.
    pub denied: Vec<String>,
}

/// The cause of a failed run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FailureKind {
    /// The guest trapped: a panic, an access out of bounds, an exhausted stack. The text says which.
    #[error("the plugin crashed: {0}")]
    Trapped(String),
    /// It used its CPU time, which is this.
    #[error("the plugin used its {} of CPU time and was stopped; raise limits.cpu", time(*.0))]
    OutOfCpu(Duration),
    /// It took longer than the wall time allows, which is this.
    #[error("the plugin did not finish within {}; raise limits.wall", time(*.0))]
    TimedOut(Duration),
    /// It asked for more memory than its limit, which is this in bytes, and did not get over it.
    #[error("the plugin requested more than its {} of memory; raise limits.memory", bytes(*.0))]
    OutOfMemory(u64),
    /// This run alone needs more than the memory of all plugins, which is this in bytes.
    #[error("the plugin needs more than the shared memory limit of {}; raise plugin_memory_max", bytes(*.0))]
    HostOutOfMemory(u64),
    /// Other runs had the memory that this one needed. The host repeats such a run, so callers never see this.
    #[error("the run was stopped because other plugins were using the shared memory")]
    Starved,
    /// The system denied memory to the run. The host repeats such a run, too.
    #[error("the run was stopped because the system had no memory for it")]
    NoSystemMemory,
    /// What came back breaks the interface: a path with `..`, too many or too large files.
    #[error("the plugin returned an invalid result: {0}")]
    InvalidResult(String),
    /// It could not be started with what it is granted: a directory that is not there.
    #[error("the plugin could not be started: {0}")]
    NotStarted(String),
    /// The renderer answered an error of its own; this is its text, cut to 4 KiB.
    #[error("the renderer reported an error: {0}")]
    Renderer(String),
    /// A notifier or discoverer returned this error, cut to 4 KiB.
    #[error("{0}")]
    Reported(String),
    /// The plugin does not export the requested function.
    #[error("{0}")]
    WrongWorld(String),
}

fn denials_suffix(denied: &[String]) -> String {
    match denied {
        [] => String::new(),
        _ => format!("; earlier in this run, the plugin {}", denied.join(", and ")),
    }
}

impl Failure {
    /// A failure with those denials that its own text does not already mention.
    pub(crate) fn after(kind: FailureKind, denied: &[String]) -> Failure {
        let text = kind.to_string();
        Failure { kind, denied: denied.iter().filter(|clause| !text.contains(*clause)).cloned().collect() }
    }
}

impl From<FailureKind> for Failure {
    fn from(kind: FailureKind) -> Failure {
        Failure { kind, denied: Vec::new() }
    }
}

/// Clauses kept of one run.
const DENIALS_MAX: usize = 8;

/// What a run was denied. Shared with the host functions that deny.
#[derive(Debug, Default)]
pub(crate) struct Denials(Mutex<Denied>);

#[derive(Debug, Default)]
struct Denied {
    clauses: Vec<String>,
    memory_limit: bool,
    memory_budget: bool,
    budget: u64,
    is_starved: bool,
    is_denied_by_system: bool,
}

impl Denials {
    /// Adds a clause that continues "the plugin ...", once.
    pub(crate) fn add(&self, clause: impl FnOnce() -> String) {
        let mut denied = self.lock();
        if denied.clauses.len() < DENIALS_MAX {
            let clause = clause();
            if !denied.clauses.contains(&clause) {
                denied.clauses.push(clause);
            }
        }
    }

    pub(crate) fn memory_limit(&self) {
        self.lock().memory_limit = true;
    }

    /// The host's budget, of this many bytes, refused.
    pub(crate) fn memory_budget(&self, max: u64) {
        let mut denied = self.lock();
        denied.memory_budget = true;
        denied.budget = max;
    }

    /// Sets whether the run must be repeated because other runs had the memory that it asked for.
    pub(crate) fn set_starved(&self, is_starved: bool) {
        self.lock().is_starved = is_starved;
    }

    /// Notes that the system denied memory, so that the run must be repeated.
    pub(crate) fn system_memory(&self) {
        let mut denied = self.lock();
        (denied.is_starved, denied.is_denied_by_system) = (true, true);
    }

    pub(crate) fn is_denied_by_system(&self) -> bool {
        self.lock().is_denied_by_system
    }

    pub(crate) fn is_starved(&self) -> bool {
        self.lock().is_starved
    }

    pub(crate) fn budget(&self) -> u64 {
        self.lock().budget
    }

    /// Whether memory was refused: by the run's limit, by the host's budget.
    pub(crate) fn memory(&self) -> (bool, bool) {
        let denied = self.lock();
        (denied.memory_limit, denied.memory_budget)
    }

    pub(crate) fn clauses(&self) -> Vec<String> {
        self.lock().clauses.clone()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Denied> {
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

/// A duration as people write it: `100 ms`, `1.5 s`.
fn time(duration: Duration) -> String {
    match duration.as_millis() {
        ms if ms < 1000 => format!("{ms} ms"),
        _ => format!("{} s", duration.as_secs_f64()),
    }
}

/// A size as people write it: `16 MiB`, `4 KiB`.
pub(crate) fn bytes(bytes: u64) -> String {
    match bytes {
        b if b >= 1 << 20 && b.is_multiple_of(1 << 20) => format!("{} MiB", b >> 20),
        b if b >= 1 << 20 => format!("{:.1} MiB", b as f64 / (1 << 20) as f64),
        b if b >= 1 << 10 && b.is_multiple_of(1 << 10) => format!("{} KiB", b >> 10),
        b => format!("{b} bytes"),
    }
}
