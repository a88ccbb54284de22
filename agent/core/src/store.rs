//! The published state: one writer, any number of readers that never block.
//!
//! The writer (Raft's apply loop) publishes a new [`State`] with the topics that changed. Readers take a snapshot and
//! may wait for topics. The writer always publishes before it wakes readers, so a woken reader sees the change. A
//! reader registers its [`Watch`] before it takes its snapshot, so that it cannot miss a change made after the
//! snapshot:
//!
//! ```text
//! let mut watch = store.watch(&topics);
//! loop {
//!     let answer = query(&store.snapshot());
//!     if answer.index > seen { return answer }
//!     (&mut watch).await;          // still registered: what happens meanwhile is remembered
//! }
//! ```

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::task::{Context, Poll, Waker};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use crate::history::{CheckHistory, CheckTransition};
use crate::migration::import_status;
use crate::state::State;
use crate::state::document::Collection;
use crate::state::tables::UnixMs;
use crate::watch::{Topic, WatchRegistry, WatchTicket};

/// Whether a server's state can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateReadiness {
    /// The server has no data, and no leader has contacted it. Reads of the state fail. Requests are still authorized
    /// by the default ACL policy, so that an operator can join the server to a cluster.
    Empty,
    /// The server is catching up. Reads fail and no token is valid, because the state may still contain records that
    /// have since been deleted.
    Behind,
    /// The state is current enough for stale reads.
    Ready,
}

/// The published state and its subscribers.
pub struct Store {
    state: ArcSwap<State>,
    readiness: AtomicU8,
    is_import_pending: AtomicBool,
    history: Mutex<CheckHistory>,
    waiting: Arc<Mutex<WaiterTable>>,
}

impl Store {
    /// Creates a store with an initial state.
    pub fn new(state: State) -> Self {
        Store {
            is_import_pending: AtomicBool::new(import_status(&state).is_some_and(|status| status.pending)),
            state: ArcSwap::from_pointee(state),
            readiness: AtomicU8::new(StateReadiness::Ready as u8),
            history: Mutex::default(),
            waiting: Arc::default(),
        }
    }

    /// Returns the latest published state. Holding the snapshot costs memory only for the parts of the state that
    /// change in the meantime.
    pub fn snapshot(&self) -> Arc<State> {
        self.state.load_full()
    }

    /// Runs a query on the latest published state. This is cheaper than a snapshot, because it updates no shared
    /// reference count. `ask` must return quickly.
    pub fn read<T>(&self, ask: impl FnOnce(&State) -> T) -> T {
        ask(&self.state.load())
    }

    /// Whether stale reads and DNS may use the state.
    pub fn is_ready_for_stale_reads(&self) -> bool {
        self.readiness.load(Ordering::Acquire) == StateReadiness::Ready as u8 && !self.is_import_pending()
    }

    /// Resolves once stale reads and DNS may use the state.
    pub async fn wait_until_ready_for_stale_reads(&self) {
        // An import ends with a change of this topic.
        let mut changed = self.watch(&[Topic::documents(Collection::Setting)]);
        while !self.is_ready_for_stale_reads() {
            (&mut changed).await;
        }
    }

    /// Whether the state lacks the data of the Consul cluster that it replaces: see [`crate::migration`].
    pub fn is_import_pending(&self) -> bool {
        self.is_import_pending.load(Ordering::Acquire)
    }

    /// Treats an import as pending until a published state has its status. Call this before Raft starts.
    pub fn expect_import(&self) {
        self.is_import_pending.store(true, Ordering::Release);
    }

    /// Resolves once no import is pending.
    pub async fn wait_for_import(&self) {
        let mut changed = self.watch(&[Topic::documents(Collection::Setting)]);
        while self.is_import_pending() {
            (&mut changed).await;
        }
    }

    fn refresh_import_status(&self) {
        if let Some(status) = self.read(import_status) {
            self.is_import_pending.store(status.pending, Ordering::Release);
        }
    }

    /// Whether the state is [`StateReadiness::Behind`], and so must not be used to resolve a token.
    pub fn is_behind_leader(&self) -> bool {
        self.readiness.load(Ordering::Acquire) == StateReadiness::Behind as u8
    }

    /// Sets the readiness, even to a lower value. A server calls this at startup.
    pub fn reset_readiness(&self, readiness: StateReadiness) {
        self.readiness.store(readiness as u8, Ordering::Release);
    }

    /// Marks the state as [`StateReadiness::Behind`], and wakes all readers so that they notice.
    ///
    /// The leader has committed changes that this server has not applied. A blocking query that kept waiting here would
    /// miss those changes.
    pub fn mark_behind_leader_and_wake_readers(&self) {
        self.reset_readiness(StateReadiness::Behind);
        let due = self.waiting.lock().mark_all_due_and_take_wakers();
        wake(due);
    }

    /// Raises the readiness to `readiness`. Never lowers it. Wakes all readers when the state becomes ready.
    pub fn advance_readiness(&self, readiness: StateReadiness) {
        // Every request reads the `readiness` field, so avoid needless writes to it. Once the state is ready, the
        // readiness cannot rise any further.
        if self.is_ready_for_stale_reads() {
            return;
        }
        let previous = self.readiness.fetch_max(readiness as u8, Ordering::AcqRel);
        if readiness == StateReadiness::Ready && previous != readiness as u8 {
            let due = self.waiting.lock().mark_all_due_and_take_wakers();
            wake(due);
        }
    }

    /// Returns the check transitions that this server has observed.
    pub fn health_check_history(&self) -> CheckHistory {
        self.history.lock().clone()
    }

    /// Records check transitions. Call this before publishing, so that woken readers see them.
    pub fn record_check_transitions(&self, now_ms: UnixMs, turns: Vec<CheckTransition>) {
        self.history.lock().record(now_ms, turns);
    }

    /// Publishes `state` and wakes the watchers of `changes`, in registration order.
    pub fn publish(&self, state: State, changes: &[Topic]) {
        if changes.contains(&Topic::Everything) {
            return self.replace(state);
        }
        self.replace_published_state(state);
        if changes.contains(&Topic::documents(Collection::Setting)) {
            self.refresh_import_status();
        }
        let due = self.waiting.lock().mark_due_and_take_wakers(changes);
        wake(due);
    }

    /// Publishes `state` and wakes all watchers. Used when the changes are unknown, as after installing a snapshot.
    pub fn replace(&self, state: State) {
        *self.history.lock() = CheckHistory::default();
        self.replace_published_state(state);
        self.refresh_import_status();
        let due = self.waiting.lock().mark_all_due_and_take_wakers();
        wake(due);
    }

    /// Replaces the state that readers see.
    ///
    /// The published state omits `restoring`, the chunks of a restore in progress. A restore must free each chunk as
    /// soon as it is decoded, and could not do so if a reader still held a state that contains the chunk.
    fn replace_published_state(&self, state: State) {
        self.state.store(Arc::new(State { restoring: None, ..state }));
    }

    /// Watches `topics` for changes, starting now.
    pub fn watch(&self, topics: &[Topic]) -> Watch {
        let ticket = self.waiting.lock().register(topics);
        Watch { waiting: self.waiting.clone(), topics: topics.into(), ticket }
    }
}

/// A future that resolves when a watched topic changes. The future detects every change since it was created or since
/// it last resolved.
///
/// It can be awaited again after resolving (`(&mut watch).await`). It stays registered until dropped, and remembers
/// changes that occur while it is not being polled.
pub struct Watch {
    waiting: Arc<Mutex<WaiterTable>>,
    topics: Box<[Topic]>,
    ticket: WatchTicket,
}

impl Future for Watch {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.waiting.lock().poll(self.ticket, context.waker())
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let waiter = self.waiting.lock().deregister(self.ticket, &self.topics);
        // Dropping a waker can run arbitrary code, so do it outside the lock.
        drop(waiter);
    }
}

/// The registered watches and their wakers.
#[derive(Default)]
struct WaiterTable {
    watches: WatchRegistry,
    waiters: BTreeMap<WatchTicket, Waiter>,
}

/// Records whether a watch has a pending change, and which task to wake when a change arrives.
#[derive(Default)]
struct Waiter {
    due: bool,
    waker: Option<Waker>,
}

impl WaiterTable {
    fn register(&mut self, topics: &[Topic]) -> WatchTicket {
        let ticket = self.watches.subscribe(topics);
        self.waiters.insert(ticket, Waiter::default());
        ticket
    }

    fn deregister(&mut self, ticket: WatchTicket, topics: &[Topic]) -> Option<Waiter> {
        self.watches.cancel(ticket, topics);
        self.waiters.remove(&ticket)
    }

    fn mark_due_and_take_wakers(&mut self, changes: &[Topic]) -> Vec<Waker> {
        if self.watches.is_empty() {
            return Vec::new();
        }
        let due = self.watches.tickets_to_wake(changes);
        due.iter().filter_map(|ticket| self.waiters.get_mut(ticket)?.fire()).collect()
    }

    fn mark_all_due_and_take_wakers(&mut self) -> Vec<Waker> {
        self.waiters.values_mut().filter_map(Waiter::fire).collect()
    }

    fn poll(&mut self, ticket: WatchTicket, waker: &Waker) -> Poll<()> {
        let waiter = self.waiters.entry(ticket).or_default();
        if std::mem::take(&mut waiter.due) {
            return Poll::Ready(());
        }
        match &mut waiter.waker {
            Some(known) => known.clone_from(waker),
            None => waiter.waker = Some(waker.clone()),
        }
        Poll::Pending
    }
}

impl Waiter {
    fn fire(&mut self) -> Option<Waker> {
        self.due = true;
        self.waker.take()
    }
}

fn wake(due: Vec<Waker>) {
    for waker in due {
        waker.wake();
    }
}

#[cfg(test)]
mod tests;
