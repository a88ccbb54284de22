//! The published state: one writer, any number of readers that never block.
//!
//! The writer (Raft's apply) publishes a new [`State`] and what it touched;
//! readers take a snapshot and may wait for topics. The order is fixed:
//! publish, then wake, so a woken reader always sees the change. A reader
//! registers its [`Watch`] before it takes its snapshot, so that no change
//! falls between the two:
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
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use arc_swap::ArcSwap;

use crate::history::{History, Transition};
use crate::state::State;
use crate::state::tables::UnixMs;
use crate::watch::{Ticket, Topic, Watches};

/// Whether a server's state can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The server has no data, and no leader has contacted it. Reads fail, but the default ACL policy applies, so an
    /// operator can join it to a cluster.
    Empty,
    /// The server is catching up. Reads fail and no token is valid, because the state may still have deleted records.
    Behind,
    /// The state is current enough for stale reads.
    Ready,
}

/// The published state and its subscribers.
pub struct Store {
    state: ArcSwap<State>,
    readiness: AtomicU8,
    history: Mutex<History>,
    waiting: Arc<Mutex<Waiting>>,
}

impl Store {
    /// A store that starts from `state`.
    pub fn new(state: State) -> Self {
        Store {
            state: ArcSwap::from_pointee(state),
            readiness: AtomicU8::new(Readiness::Ready as u8),
            history: Mutex::default(),
            waiting: Arc::default(),
        }
    }

    /// The latest published state. Holding it costs memory only for what changes meanwhile.
    pub fn snapshot(&self) -> Arc<State> {
        self.state.load_full()
    }

    /// Asks the latest published state. Cheaper than a snapshot, since it counts nothing that others count too; `ask`
    /// must be short.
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

    /// Marks the state as [`Readiness::Behind`], and wakes all readers, who would otherwise miss the changes.
    pub fn fall_behind(&self) {
        self.reset_readiness(Readiness::Behind);
        let due = lock(&self.waiting).fire_all();
        wake(due);
    }

    /// Advances the readiness.
    pub fn advance_readiness(&self, readiness: Readiness) {
        // Avoids a write to memory that every request reads.
        if !self.is_ready() {
            self.readiness.fetch_max(readiness as u8, Ordering::AcqRel);
        }
    }

    /// When checks changed, as far as this server has seen it.
    pub fn history(&self) -> History {
        lock(&self.history).clone()
    }

    /// Notes what became of checks. To be published afterwards: who is woken finds it here.
    pub fn note(&self, now_ms: UnixMs, turns: Vec<Transition>) {
        lock(&self.history).note(now_ms, turns);
    }

    /// Makes `state` the latest and wakes those who wait for `changes`, in the order they began to wait.
    pub fn publish(&self, state: State, changes: &[Topic]) {
        if changes.contains(&Topic::Everything) {
            return self.replace(state);
        }
        self.set(state);
        let due = lock(&self.waiting).fire(changes);
        wake(due);
    }

    /// Makes `state` the latest and wakes everyone: what changed is not known (a snapshot was installed).
    pub fn replace(&self, state: State) {
        *lock(&self.history) = History::default();
        self.set(state);
        let due = lock(&self.waiting).fire_all();
        wake(due);
    }

    /// Readers do not get the chunks of a staged restore, so that the writer can free each one as it decodes it.
    fn set(&self, state: State) {
        self.state.store(Arc::new(State { restoring: None, ..state }));
    }

    /// Waits for any of `topics` to be touched, from this call on.
    pub fn watch(&self, topics: &[Topic]) -> Watch {
        let ticket = lock(&self.waiting).register(topics);
        Watch { waiting: self.waiting.clone(), topics: topics.into(), ticket }
    }
}

/// Resolves when a topic was touched since it was made or last resolved.
///
/// May be awaited again after it resolved (`(&mut watch).await`): it stays
/// registered until dropped, and remembers what happens while nobody awaits it.
pub struct Watch {
    waiting: Arc<Mutex<Waiting>>,
    topics: Box<[Topic]>,
    ticket: Ticket,
}

impl Future for Watch {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        lock(&self.waiting).poll(self.ticket, context.waker())
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let waiter = lock(&self.waiting).deregister(self.ticket, &self.topics);
        // A waker may run code of its own when dropped: not under the lock.
        drop(waiter);
    }
}

/// Everyone who waits.
#[derive(Default)]
struct Waiting {
    watches: Watches,
    waiters: BTreeMap<Ticket, Waiter>,
}

/// One who waits.
#[derive(Default)]
struct Waiter {
    due: bool,
    waker: Option<Waker>,
}

impl Waiting {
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
        let due = self.watches.touched(changes);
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

/// Every change of what is locked here is complete in itself, so a panic elsewhere leaves it usable.
fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
