//! Counts, stores and verifies the workload's requests and responses.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use linear::{Histories, KeyOperation, KeyResponse, PendingOperation};
use real::pool::{Pool, poll_until};

/// The time limit for the agents to return correct responses after all faults are healed.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// The state shared by all workload clients.
pub struct WorkloadRecorder {
    /// The IDs of the sessions that the clients use to lock keys.
    pub sessions: Vec<String>,
    /// Signals the clients to stop.
    pub is_over: AtomicBool,
    values: AtomicU64,
    inner: Mutex<Inner>,
}

struct Inner {
    epoch: u64,
    histories: BTreeMap<u64, Histories>,
    checked: usize,
    ledger: BTreeMap<String, Vec<Option<u64>>>,
    /// The last value that each watcher received from its blocking query on the KV key `bell`.
    heard: BTreeMap<usize, String>,
    counts: [OperationCounts; 2],
    last_write: Instant,
    broken: Vec<String>,
}

/// Operation counts, for either the current round or all earlier rounds.
#[derive(Clone, Copy, Default)]
struct OperationCounts {
    writes: u64,
    reads: u64,
    wakes: u64,
    unanswered: u64,
    longest_wait: Duration,
}

/// An in-flight operation on one of the shared keys, which are checked for linearizability.
pub struct RecordedCall {
    epoch: u64,
    call: PendingOperation,
    is_write: bool,
}

impl WorkloadRecorder {
    /// Creates a recorder with no recorded operations.
    pub fn new(sessions: Vec<String>) -> WorkloadRecorder {
        let inner = Inner {
            epoch: 0,
            histories: BTreeMap::new(),
            checked: 0,
            ledger: BTreeMap::new(),
            heard: BTreeMap::new(),
            counts: [OperationCounts::default(); 2],
            last_write: Instant::now(),
            broken: Vec::new(),
        };
        WorkloadRecorder {
            sessions,
            is_over: AtomicBool::new(false),
            values: AtomicU64::new(1),
            inner: Mutex::new(inner),
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a unique number.
    pub fn next_value(&self) -> u64 {
        self.values.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the current epoch. An epoch lasts for one round of fault injection, and has its own set of shared keys.
    /// The operations on those keys are checked for linearizability two epochs later.
    pub fn current_epoch(&self) -> u64 {
        self.inner().epoch
    }

    /// Starts a new epoch, which gives the clients a new set of shared keys. Then checks that the operations from two
    /// epochs earlier are linearizable. Each of those operations has either completed or will never complete.
    pub fn start_next_epoch(&self, pool: &Pool) {
        let old = {
            let mut inner = self.inner();
            inner.epoch += 1;
            let epoch = inner.epoch;
            epoch.checked_sub(2).and_then(|old| inner.histories.remove(&old).map(|histories| (old, histories)))
        };
        if let Some((old, histories)) = old {
            self.check_linearizability(&histories);
            // A failed deletion only leaves a few keys behind.
            let _ = pool.request(0, "DELETE", &format!("/v1/kv/linear/{old}/?recurse"), b"");
        }
    }

    fn check_linearizability(&self, histories: &Histories) {
        self.record_violation_if_error(histories.check_linearizability());
        self.inner().checked += histories.completed_operation_count();
    }

    /// Records that a client has started the operation `asked` on `key`. The operation is added to the history of
    /// `epoch`, the round of fault injection that the key belongs to.
    pub fn record_call(&self, epoch: u64, key: &str, asked: KeyOperation) -> RecordedCall {
        let call = self.inner().histories.entry(epoch).or_default().record_call(key, asked);
        RecordedCall { epoch, call, is_write: asked != KeyOperation::Get }
    }

    /// Records the response to an operation.
    pub fn record_response(&self, open: &RecordedCall, answered: KeyResponse) {
        let mut inner = self.inner();
        if let Some(histories) = inner.histories.get_mut(&open.epoch) {
            histories.record_response(&open.call, answered);
        }
        if open.is_write { inner.count_write() } else { inner.counts[0].reads += 1 }
    }

    /// Records that an operation was rejected and definitely not applied.
    pub fn record_rejection(&self, open: &RecordedCall) {
        let mut inner = self.inner();
        inner.counts[0].unanswered += 1;
        if let Some(histories) = inner.histories.get_mut(&open.epoch) {
            histories.record_no_effect(&open.call);
        }
    }

    /// Counts a request that got no response or an inconclusive response.
    pub fn record_unanswered_request(&self) {
        self.inner().counts[0].unanswered += 1;
    }

    /// Records that a write of `value` has started. A `value` of `None` stands for a deletion.
    pub fn record_write_started(&self, record: &str, value: Option<u64>) {
        self.inner().ledger.entry(record.to_owned()).or_insert_with(|| vec![None]).push(value);
    }

    /// Records an acknowledged write: `value` is the only valid value until the next write starts.
    pub fn record_acknowledged_write(&self, record: &str, value: Option<u64>) {
        let mut inner = self.inner();
        inner.ledger.insert(record.to_owned(), vec![value]);
        inner.count_write();
    }

    /// Records the value that a watcher received after a change or a timeout.
    pub fn record_watched_value(&self, place: usize, value: String) {
        let mut inner = self.inner();
        inner.counts[0].wakes += 1;
        inner.heard.insert(place, value);
    }

    /// Records a violation if `verdict` is an error.
    pub fn record_violation_if_error(&self, verdict: Result<(), String>) {
        if let Err(what) = verdict {
            self.inner().broken.push(what);
        }
    }

    /// Returns the violations so far.
    pub fn violations(&self) -> Vec<String> {
        self.inner().broken.clone()
    }

    /// Returns this round's statistics and starts the next round.
    pub fn finish_round(&self) -> String {
        let mut inner = self.inner();
        let round = std::mem::take(&mut inner.counts[0]);
        let all = &mut inner.counts[1];
        all.writes += round.writes;
        all.reads += round.reads;
        all.wakes += round.wakes;
        all.unanswered += round.unanswered;
        all.longest_wait = all.longest_wait.max(round.longest_wait);
        round.to_string()
    }

    /// Returns the total statistics of all rounds of fault injection.
    pub fn summary(&self) -> String {
        let inner = self.inner();
        let records = inner.ledger.len();
        let checked = inner.checked;
        format!("{}; {records} records compared, {checked} operations in order", inner.counts[1])
    }

    /// Compares the final state with the acknowledged writes. Call this after the clients have stopped and all faults
    /// are healed.
    pub fn check_final_state(&self, pool: &Pool) {
        let histories = std::mem::take(&mut self.inner().histories);
        histories.values().for_each(|histories| self.check_linearizability(histories));
        for place in pool.servers().chain(pool.clients()) {
            self.check_records_match_writes(pool, place);
        }
        let last = self.next_value().to_string();
        let is_rung = pool.put(0, "bell", &last);
        self.record_violation_if_error(
            is_rung.then_some(()).ok_or_else(|| "a healed cluster takes no writes".to_owned()),
        );
        let everybody = pool.servers().chain(pool.clients()).collect::<Vec<_>>();
        poll_until(CONVERGENCE_TIMEOUT, "watcher of every agent that wakes for the last change", || {
            let inner = self.inner();
            everybody.iter().all(|place| inner.heard.get(place) == Some(&last)).then_some(())
        });
    }

    fn check_records_match_writes(&self, pool: &Pool, place: usize) {
        let ledger = self.inner().ledger.clone();
        let found = crate::load::read_all_records(pool, place);
        for (record, possible) in &ledger {
            let is = found.get(record).copied();
            if !possible.contains(&is) {
                let name = pool.name(place);
                self.record_violation_if_error(Err(format!(
                    "{name}: {record} is {is:?}, and only {possible:?} can be"
                )));
            }
        }
    }
}

impl Inner {
    fn count_write(&mut self) {
        let waited = self.last_write.elapsed();
        self.last_write = Instant::now();
        let round = &mut self.counts[0];
        round.writes += 1;
        round.longest_wait = round.longest_wait.max(waited);
    }
}

impl std::fmt::Display for OperationCounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let OperationCounts { writes, reads, wakes, unanswered, longest_wait } = self;
        let waited = longest_wait.as_secs_f64();
        write!(f, "{writes} writes, {reads} reads, {wakes} wakes, {unanswered} unanswered, ")?;
        write!(f, "{waited:.1} s without a write")
    }
}
