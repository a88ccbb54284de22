//! Failures of a plugin run, as shown in check output.
//!
//! [`Denials`] collects the operations denied during a run. A plugin may ignore a denial and trap later, so a failure
//! reports both the trap and the denials.

use std::time::Duration;

use agent_node_rules::plugin::notification::RetryTiming;
use parking_lot::Mutex;

use crate::limits::MEMORY_BYTES_MAX;

/// A failed run. If a limit or a missing grant caused the failure, the message names the setting to change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{kind}{}{}{found}", denials_suffix(.denied), if .found.is_empty() { "" } else { "\n" })]
pub struct Failure {
    /// The cause of the failure.
    pub kind: FailureKind,
    /// Up to 8 operations that were denied earlier in the run, each as a clause such as
    /// `was not allowed to connect to 10.0.0.1:80 because allow.network does not grant it`.
    pub denied: Vec<String>,
    /// The lines of output that a check had found before it failed.
    pub found: Box<str>,
    /// The functions that were running when the plugin was stopped, innermost first.
    pub backtrace: Box<[String]>,
}

/// The cause of a failed run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FailureKind {
    /// The guest trapped, for example on a panic, an out-of-bounds access or a stack overflow. Holds the cause.
    #[error("the plugin crashed: {0}")]
    Trapped(String),
    /// The run exceeded this CPU time limit.
    #[error("the plugin used its {} of CPU time and was stopped; raise limits.cpu", format_duration(*.0))]
    OutOfCpu(Duration),
    /// The run exceeded this wall time limit.
    #[error("the plugin did not finish within {}; raise limits.wall", format_duration(*.0))]
    TimedOut(Duration),
    /// The run exceeded this `timeout` of its check, which is shorter than the plugin's limit.
    #[error("the plugin did not finish within {}; raise the check's timeout", format_duration(*.0))]
    CheckTimedOut(Duration),
    /// The run requested more memory than its limit allows, and did not recover from the failed allocation.
    #[error(
        "the plugin requested more than its {} of memory; raise limits.memory, for example to {}",
        format_size(.0.limit), .0.sufficient_limit()
    )]
    OutOfMemory(MemoryExcess),
    /// This single run needs more memory than the limit shared by all plugins.
    #[error(
        "the plugin needs more than the shared memory limit of {}; raise plugin_memory_max, for example to {}",
        format_size(.0.limit), .0.sufficient_limit()
    )]
    HostOutOfMemory(MemoryExcess),
    /// Other runs held the memory that this run needed. The host retries the run, so callers never see this failure.
    #[error("the run was stopped because other plugins were using the shared memory")]
    Starved,
    /// The operating system denied memory to the run. The host retries the run, so callers never see this failure.
    #[error("the run was stopped because the system had no memory for it")]
    NoSystemMemory,
    /// The result violates the interface, for example with a `..` path or with too many or too large files.
    #[error("the plugin returned an invalid result: {0}")]
    InvalidResult(String),
    /// The run depends on a granted path that is missing or hidden. The plugin may have taken that for an absent file, so
    /// its result is discarded. Holds the cause, as a clause like those in [`Failure::denied`].
    #[error("the plugin {0}")]
    PathUnavailable(String),
    /// A plain program was not started, because its queries are invalid or have failed.
    #[error("{0}")]
    Input(String),
    /// The renderer returned this error, truncated to 4 KiB.
    #[error("the renderer reported an error: {0}")]
    Renderer(String),
    /// A notifier or discoverer returned this error, truncated to 4 KiB. A notifier can also say when to retry.
    #[error("{0}")]
    Reported(String, RetryTiming),
    /// The plugin does not export the requested function.
    #[error("{0}")]
    WrongWorld(String),
}

/// A request for more memory than a limit allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryExcess {
    /// The limit, in bytes.
    pub limit: u64,
    /// The memory that the run would have had after the request, in bytes.
    pub wanted: u64,
}

impl MemoryExcess {
    /// A setting that allows the request, and leaves room for more.
    fn sufficient_limit(self) -> String {
        let mebibytes = self.wanted.div_ceil(1 << 20);
        format!("\"{}MiB\"", (mebibytes + mebibytes / 2).next_power_of_two().min(MEMORY_BYTES_MAX >> 20))
    }
}

fn denials_suffix(denied: &[String]) -> String {
    match denied {
        [] => String::new(),
        _ => format!("; earlier in this run, the plugin {}", denied.join(", and ")),
    }
}

impl Failure {
    /// Creates a failure with a list of denied operations. Skips a denial if the message of `kind` already mentions it.
    pub(crate) fn with_denials(kind: FailureKind, denied: &[String]) -> Failure {
        let text = kind.to_string();
        Failure { denied: denied.iter().filter(|clause| !text.contains(*clause)).cloned().collect(), ..kind.into() }
    }
}

impl From<FailureKind> for Failure {
    fn from(kind: FailureKind) -> Failure {
        Failure { kind, denied: Vec::new(), found: Box::default(), backtrace: Box::default() }
    }
}

/// The maximum number of denials recorded per run.
const DENIALS_MAX: usize = 8;

/// The operations denied during a run. Shared with the host functions that deny them.
#[derive(Debug, Default)]
pub(crate) struct Denials(Mutex<DenialRecords>);

#[derive(Debug, Default)]
struct DenialRecords {
    clauses: Vec<String>,
    unavailable_path: Option<String>,
    exceeded_memory: Option<FailureKind>,
    is_starved: bool,
    is_denied_by_system: bool,
}

impl Denials {
    /// Records a denied operation. `clause` returns the message without its leading "the plugin", such as "was not
    /// allowed to …". Duplicates are ignored.
    pub(crate) fn add(&self, clause: impl FnOnce() -> String) {
        let mut denied = self.lock();
        if denied.clauses.len() < DENIALS_MAX {
            let clause = clause();
            if !denied.clauses.contains(&clause) {
                denied.clauses.push(clause);
            }
        }
    }

    /// Makes the run fail with [`FailureKind::PathUnavailable`].
    pub(crate) fn record_unavailable_path(&self, clause: String) {
        self.lock().unavailable_path.get_or_insert(clause);
    }

    pub(crate) fn unavailable_path(&self) -> Option<String> {
        self.lock().unavailable_path.clone()
    }

    /// Records the failure that the run has if it does not recover from a denied allocation.
    pub(crate) fn record_exceeded_memory(&self, failure: FailureKind) {
        self.lock().exceeded_memory = Some(failure);
    }

    /// Sets whether the run must be retried for lack of memory. This happens when other runs are using the memory that
    /// it needs.
    pub(crate) fn set_starved_of_memory(&self, is_starved: bool) {
        self.lock().is_starved = is_starved;
    }

    /// Records that the system denied memory, so that the run is retried.
    pub(crate) fn record_system_out_of_memory(&self) {
        let mut denied = self.lock();
        (denied.is_starved, denied.is_denied_by_system) = (true, true);
    }

    pub(crate) fn is_system_out_of_memory(&self) -> bool {
        self.lock().is_denied_by_system
    }

    pub(crate) fn is_starved_of_memory(&self) -> bool {
        self.lock().is_starved
    }

    pub(crate) fn exceeded_memory(&self) -> Option<FailureKind> {
        self.lock().exceeded_memory.clone()
    }

    pub(crate) fn denial_messages(&self) -> Vec<String> {
        self.lock().clauses.clone()
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, DenialRecords> {
        self.0.lock()
    }
}

/// Formats a duration for people, such as `100 ms` or `1.5 s`.
fn format_duration(duration: Duration) -> String {
    match duration.as_millis() {
        ms if ms < 1000 => format!("{ms} ms"),
        _ => format!("{} s", duration.as_secs_f64()),
    }
}

/// Formats a size for people, such as `16 MiB` or `4 KiB`.
pub(crate) fn format_size(bytes: u64) -> String {
    match bytes {
        b if b >= 1 << 20 && b.is_multiple_of(1 << 20) => format!("{} MiB", b >> 20),
        b if b >= 1 << 20 => format!("{:.1} MiB", b as f64 / (1 << 20) as f64),
        b if b >= 1 << 10 && b.is_multiple_of(1 << 10) => format!("{} KiB", b >> 10),
        b => format!("{b} bytes"),
    }
}
