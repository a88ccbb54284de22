//! The invariants, one per module. Clients report their requests and responses to the [`InvariantOracle`].

pub mod durability;
pub mod index;
pub mod leader;
pub mod lock;
pub mod prefix;
pub mod query_wakeup;
pub mod ttl;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;

use crate::trace::Trace;

/// All invariants of one simulation. Cheap to clone.
#[derive(Clone)]
pub struct InvariantOracle {
    trace: Trace,
    inner: Arc<Mutex<InvariantCheckers>>,
}

/// The invariant checkers and the violations found.
pub struct InvariantCheckers {
    /// Checks that acknowledged writes survive.
    pub durability: durability::DurabilityChecker,
    /// The checker that verifies that a query's `X-Consul-Index` never decreases.
    pub index: index::IndexOrderChecker,
    /// Checks that blocking queries wake only for relevant changes, and miss no change.
    pub wake: query_wakeup::WakeupChecker,
    /// Checks that a lock has at most one holder.
    pub lock: lock::LockChecker,
    /// Checks that sessions live for their TTL, and not much longer.
    pub ttl: ttl::SessionTtlChecker,
    /// The time of the agent's last start.
    pub booted: Instant,
    broken: Vec<String>,
}

impl InvariantOracle {
    /// Creates an oracle with no history.
    pub fn new(trace: &Trace) -> Self {
        let checks = InvariantCheckers {
            durability: durability::DurabilityChecker::default(),
            index: index::IndexOrderChecker::default(),
            wake: query_wakeup::WakeupChecker::default(),
            lock: lock::LockChecker::default(),
            ttl: ttl::SessionTtlChecker,
            booted: Instant::now(),
            broken: Vec::new(),
        };
        InvariantOracle { trace: trace.clone(), inner: Arc::new(Mutex::new(checks)) }
    }

    /// Locks the invariant checkers.
    pub fn checkers(&self) -> MutexGuard<'_, InvariantCheckers> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a violation if `verdict` is an error.
    pub fn record_violation(&self, verdict: Result<(), String>) {
        if let Err(what) = verdict {
            self.trace.note(format_args!("BROKEN {what}"));
            self.checkers().broken.push(what);
        }
    }

    /// Returns the violations, in order.
    pub fn violations(&self) -> Vec<String> {
        self.checkers().broken.clone()
    }
}
