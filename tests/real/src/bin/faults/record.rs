//! Counts, stores and verifies the workload's requests and responses.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use linear::{Call, Histories, KeyOperation, KeyResponse};
use real::pool::{Pool, poll_until};

/// The time limit for the agents to return correct responses after all faults are healed.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// The state shared by all workload clients.
pub struct WorkloadRecorder {
    /// Sessions that take locks.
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
    /// The last value of the `bell` key that each watcher received.
    heard: BTreeMap<usize, String>,
    counts: [Counts; 2],
    last_write: Instant,
    broken: Vec<String>,
}

/// Operation counts, for either the current round or all earlier rounds.
#[derive(Clone, Copy, Default)]
struct Counts {
    writes: u64,
    reads: u64,
    wakes: u64,
    unanswered: u64,
    longest_wait: Duration,
}

/// An in-flight operation on a key whose history is recorded.
pub struct PendingOperation {
    epoch: u64,
    call: Call,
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
            counts: [Counts::default(); 2],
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

    /// Returns the current epoch. The histories of an epoch are checked two epochs later.
    pub fn epoch(&self) -> u64 {
        self.inner().epoch
    }

    /// Starts a new epoch, and checks the histories from two epochs earlier. Every request of that earlier epoch has
    /// either completed or will never complete.
    pub fn advance_epoch_and_check(&self, pool: &Pool) {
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
        self.record_violation(histories.check());
        self.inner().checked += histories.completed_operation_count();
    }

    /// Records the start of an operation on a key of this epoch.
    pub fn record_call(&self, epoch: u64, key: &str, asked: KeyOperation) -> PendingOperation {
        let call = self.inner().histories.entry(epoch).or_default().record_call(key, asked);
        PendingOperation { epoch, call, is_write: asked != KeyOperation::Get }
    }

    /// Records the response to an operation.
    pub fn record_response(&self, open: &PendingOperation, answered: KeyResponse) {
        let mut inner = self.inner();
        if let Some(histories) = inner.histories.get_mut(&open.epoch) {
            histories.record_response(&open.call, answered);
        }
        if open.is_write { inner.count_write() } else { inner.counts[0].reads += 1 }
    }

    /// Records that an operation was rejected and definitely not applied.
    pub fn record_rejection(&self, open: &PendingOperation) {
        let mut inner = self.inner();
        inner.counts[0].unanswered += 1;
        if let Some(histories) = inner.histories.get_mut(&open.epoch) {
            histories.record_no_effect(&open.call);
        }
    }

    /// Counts a request that got no response or an inconclusive response.
    pub fn count_unanswered(&self) {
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
    pub fn record_violation(&self, verdict: Result<(), String>) {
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

    /// Returns the statistics of all rounds.
    pub fn summary(&self) -> String {
        let inner = self.inner();
        let (records, checked) = (inner.ledger.len(), inner.checked);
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
        self.record_violation(is_rung.then_some(()).ok_or_else(|| "a healed cluster takes no writes".to_owned()));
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
                self.record_violation(Err(format!("{name}: {record} is {is:?}, and only {possible:?} can be")));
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

impl std::fmt::Display for Counts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Counts { writes, reads, wakes, unanswered, longest_wait } = self;
        let waited = longest_wait.as_secs_f64();
        write!(f, "{writes} writes, {reads} reads, {wakes} wakes, {unanswered} unanswered, ")?;
        write!(f, "{waited:.1} s without a write")
    }
}
