//! Tests for wake order, pending notifications and lost wakeups between threads.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Wake;

use super::*;

/// A waker that appends its `number` to `woken` when it is woken.
struct RecordingWaker {
    number: usize,
    woken: Arc<Mutex<Vec<usize>>>,
}

impl Wake for RecordingWaker {
    fn wake(self: Arc<Self>) {
        self.woken.lock().push(self.number);
    }
}

fn poll(watch: &mut Watch, waker: &Waker) -> bool {
    Pin::new(watch).poll(&mut Context::from_waker(waker)).is_ready()
}

fn kv_key_topic(text: &str) -> Topic {
    Topic::KvKey(text.to_string())
}

#[test]
fn watchers_wake_in_registration_order() {
    let store = Store::new(State::default());
    let woken = Arc::new(Mutex::new(Vec::new()));
    let mut watches: Vec<Watch> =
        (0..4).map(|_| store.watch(&[kv_key_topic("a"), Topic::KvPrefix(String::new())])).collect();
    for number in [2, 0, 3, 1] {
        let waker = Waker::from(Arc::new(RecordingWaker { number, woken: woken.clone() }));
        assert!(!poll(&mut watches[number], &waker));
    }
    store.publish(State::default(), &[kv_key_topic("a"), kv_key_topic("b")]);
    assert_eq!(*woken.lock(), [0, 1, 2, 3]);
}

#[test]
fn several_changes_before_the_first_poll_wake_a_watch_only_once() {
    let store = Store::new(State::default());
    let mut watch = store.watch(&[kv_key_topic("a")]);
    store.publish(State::default(), &[kv_key_topic("a")]);
    store.publish(State::default(), &[kv_key_topic("a")]);
    assert!(poll(&mut watch, Waker::noop()));
    assert!(!poll(&mut watch, Waker::noop()));
}

#[test]
fn a_watch_is_not_woken_by_changes_to_other_topics() {
    let store = Store::new(State::default());
    let mut watch = store.watch(&[kv_key_topic("a")]);
    store.publish(State::default(), &[kv_key_topic("b"), Topic::Nodes]);
    assert!(!poll(&mut watch, Waker::noop()));
}

#[test]
fn replacing_the_state_wakes_all_watchers() {
    let store = Store::new(State::default());
    let mut watch = store.watch(&[kv_key_topic("a")]);
    store.replace(State::default());
    assert!(poll(&mut watch, Waker::noop()));
}

#[test]
fn a_dropped_watch_is_deregistered() {
    let store = Store::new(State::default());
    let mut watch = store.watch(&[kv_key_topic("a")]);
    poll(&mut watch, Waker::noop());
    drop(watch);
    let waiting = store.waiting.lock();
    assert!(waiting.watches.is_empty() && waiting.waiters.is_empty());
}

/// A waker that unparks a thread.
struct UnparkWaker(std::thread::Thread);

impl Wake for UnparkWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Runs the loop of a blocking query until the state has reached index `last`.
fn wait_for_state_index(store: &Store, last: u64, wakes: &AtomicUsize) {
    let waker = Waker::from(Arc::new(UnparkWaker(std::thread::current())));
    let mut watch = store.watch(&[kv_key_topic("a")]);
    while store.snapshot().index < last {
        while !poll(&mut watch, &waker) {
            std::thread::park();
        }
        wakes.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn every_concurrent_watcher_sees_the_final_state() {
    const LAST_INDEX: u64 = 2_000;
    let store = Store::new(State::default());
    let wakes = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| wait_for_state_index(&store, LAST_INDEX, &wakes));
        }
        for index in 1..=LAST_INDEX {
            store.publish(State { index, ..State::default() }, &[kv_key_topic("a")]);
            if index % 16 == 0 {
                std::thread::yield_now();
            }
        }
    });
    assert!(wakes.load(Ordering::Relaxed) <= 3 * LAST_INDEX as usize);
}
