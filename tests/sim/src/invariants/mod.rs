//! The invariants, one per module. Clients report their requests and responses to the [`Oracle`].

pub mod durability;
pub mod index;
pub mod leader;
pub mod lock;
pub mod prefix;
pub mod ttl;
pub mod wake;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;

use crate::trace::Trace;

/// All invariants of one simulation. Cheap to clone.
#[derive(Clone)]
pub struct Oracle {
    trace: Trace,
    inner: Arc<Mutex<Checks>>,
}

/// The invariant checkers and the violations found.
pub struct Checks {
    /// Checks that acknowledged writes survive.
    pub durability: durability::Durability,
    /// Checks that indexes never decrease.
    pub index: index::IndexOrderChecker,
    /// Checks that blocking queries wake only for relevant changes, and miss no change.
    pub wake: wake::WakeupChecker,
    /// Checks that a lock has at most one holder.
    pub lock: lock::Locks,
    /// Checks that sessions live for their TTL, and not much longer.
    pub ttl: ttl::SessionTtlChecker,
    /// The time of the agent's last start.
    pub booted: Instant,
    broken: Vec<String>,
}

impl Oracle {
    /// Creates an oracle with no history.
    pub fn new(trace: &Trace) -> Self {
        let checks = Checks {
            durability: durability::Durability::default(),
            index: index::IndexOrderChecker::default(),
            wake: wake::WakeupChecker::default(),
            lock: lock::Locks::default(),
            ttl: ttl::SessionTtlChecker,
            booted: Instant::now(),
            broken: Vec::new(),
        };
        Oracle { trace: trace.clone(), inner: Arc::new(Mutex::new(checks)) }
    }

    /// Locks the invariant checkers.
    pub fn checks(&self) -> MutexGuard<'_, Checks> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a violation if `verdict` is an error.
    pub fn record_violation(&self, verdict: Result<(), String>) {
        if let Err(what) = verdict {
            self.trace.note(format_args!("BROKEN {what}"));
            self.checks().broken.push(what);
        }
    }

    /// Returns the violations, in order.
    pub fn violations(&self) -> Vec<String> {
        self.checks().broken.clone()
    }
}
