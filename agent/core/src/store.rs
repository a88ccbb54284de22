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
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Waker};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use crate::history::{History, Transition};
use crate::state::State;
use crate::state::tables::UnixMs;
use crate::watch::{Ticket, Topic, Watches};

/// Whether a server's state can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The server has no data, and no leader has contacted it. Reads fail, but the default ACL policy applies, so an
    /// operator can join the server to a cluster.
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
    history: Mutex<History>,
    waiting: Arc<Mutex<WaiterTable>>,
}

impl Store {
    /// Creates a store with an initial state.
    pub fn new(state: State) -> Self {
        Store {
            state: ArcSwap::from_pointee(state),
            readiness: AtomicU8::new(Readiness::Ready as u8),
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
    pub fn is_ready(&self) -> bool {
        self.readiness.load(Ordering::Acquire) == Readiness::Ready as u8
    }

    /// Whether the state is [`Readiness::Behind`], and so must not be used to resolve a token.
    pub fn is_behind(&self) -> bool {
        self.readiness.load(Ordering::Acquire) == Readiness::Behind as u8
    }

    /// Sets the readiness with which a server starts.
    pub fn reset_readiness(&self, readiness: Readiness) {
        self.readiness.store(readiness as u8, Ordering::Release);
    }

    /// Marks the state as [`Readiness::Behind`] and wakes all readers. A reader that kept waiting would miss the
    /// changes that this server has not applied yet.
    pub fn mark_behind_and_wake_readers(&self) {
        self.reset_readiness(Readiness::Behind);
        let due = self.waiting.lock().fire_all();
        wake(due);
    }

    /// Raises the readiness to `readiness`. Never lowers it.
    pub fn advance_readiness(&self, readiness: Readiness) {
        // Every request reads the `readiness` field, so avoid needless writes to it. Once the state is ready, the
        // readiness cannot rise any further.
        if !self.is_ready() {
            self.readiness.fetch_max(readiness as u8, Ordering::AcqRel);
        }
    }

    /// Returns the check transitions that this server has observed.
    pub fn history(&self) -> History {
        self.history.lock().clone()
    }

    /// Records check transitions. Call this before publishing, so that woken readers see them.
    pub fn record_transitions(&self, now_ms: UnixMs, turns: Vec<Transition>) {
        self.history.lock().record(now_ms, turns);
    }

    /// Publishes `state` and wakes the watchers of `changes`, in registration order.
    pub fn publish(&self, state: State, changes: &[Topic]) {
        if changes.contains(&Topic::Everything) {
            return self.replace(state);
        }
        self.store_state_for_readers(state);
        let due = self.waiting.lock().fire(changes);
        wake(due);
    }

    /// Publishes `state` and wakes all watchers. Used when the changes are unknown, as after installing a snapshot.
    pub fn replace(&self, state: State) {
        *self.history.lock() = History::default();
        self.store_state_for_readers(state);
        let due = self.waiting.lock().fire_all();
        wake(due);
    }

    /// Stores the state for readers. The chunks of a staged restore are left out, so that the writer can free each
    /// chunk as it is decoded.
    fn store_state_for_readers(&self, state: State) {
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
    ticket: Ticket,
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
    watches: Watches,
    waiters: BTreeMap<Ticket, Waiter>,
}

/// The wake state of one watch.
#[derive(Default)]
struct Waiter {
    due: bool,
    waker: Option<Waker>,
}

impl WaiterTable {
    fn register(&mut self, topics: &[Topic]) -> Ticket {
        let ticket = self.watches.subscribe(topics);
        self.waiters.insert(ticket, Waiter::default());
        ticket
    }

    fn deregister(&mut self, ticket: Ticket, topics: &[Topic]) -> Option<Waiter> {
        self.watches.cancel(ticket, topics);
        self.waiters.remove(&ticket)
    }

    fn fire(&mut self, changes: &[Topic]) -> Vec<Waker> {
        if self.watches.is_empty() {
            return Vec::new();
        }
        let due = self.watches.woken_tickets(changes);
        due.iter().filter_map(|ticket| self.waiters.get_mut(ticket)?.fire()).collect()
    }

    fn fire_all(&mut self) -> Vec<Waker> {
        self.waiters.values_mut().filter_map(Waiter::fire).collect()
    }

    fn poll(&mut self, ticket: Ticket, waker: &Waker) -> Poll<()> {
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
