//! Resolves recursor names on demand, and excludes the agent's own addresses.
//!
//! [`agent_query_rules::dns::recursor`] decides when to resolve a name again. Lookups run in the background, one at a time,
//! because each lookup occupies one of the few blocking threads and the system resolver can hang.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use agent_query_rules::dns::Recursor;
use agent_query_rules::dns::recursor::{ResolvedAddresses, reaches_listener};
use agent_runtime::env::Env;
use agent_runtime::faults::FaultKind;
use agent_runtime::task::{spawn, spawn_blocking};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// The resolved addresses of each recursor. Cheap to clone.
#[derive(Clone)]
pub(super) struct RecursorAddresses {
    env: Env,
    /// The agent's own DNS listen addresses.
    own: Arc<[SocketAddr]>,
    places: Arc<Mutex<BTreeMap<Recursor, Arc<RecursorEntry>>>>,
    /// Serializes calls to the system resolver.
    resolver: Arc<Semaphore>,
}

struct RecursorEntry {
    known: Mutex<ResolvedAddresses>,
    /// Held while a lookup is in flight.
    lookup: Arc<Semaphore>,
    /// The last problem that was logged.
    last_logged_problem: Mutex<Option<String>>,
}

impl RecursorAddresses {
    /// Creates an empty cache for an agent that serves DNS on the addresses `own`.
    pub(super) fn new(env: Env, own: &[SocketAddr]) -> Self {
        RecursorAddresses { env, own: own.into(), places: Arc::default(), resolver: Arc::new(Semaphore::new(1)) }
    }

    /// Replaces the set of recursors, and looks up the addresses of the new recursors.
    pub(super) fn set_recursors(&self, recursors: &[Recursor]) {
        for (removed, _) in self.places.lock().extract_if(.., |known, _| !recursors.contains(known)) {
            self.env.faults.clear(FaultKind::Recursor, &removed);
        }
        for recursor in recursors {
            self.refresh(recursor, &self.recursor_entry(recursor));
        }
    }

    /// Returns a recursor's usable addresses, best first. Waits up to `limit` for a lookup, but only if no reliable
    /// address is known.
    pub(super) async fn addresses(&self, recursor: &Recursor, limit: Duration) -> Vec<SocketAddr> {
        let place = self.recursor_entry(recursor);
        self.refresh(recursor, &place);
        let patience = place.known.lock().lookup_timeout(limit);
        if !patience.is_zero() {
            let _ = timeout(patience, place.lookup.acquire()).await;
        }
        place.known.lock().addresses().to_vec()
    }

    /// Whether a query can use the recursor's known addresses without waiting for a lookup of its host name.
    pub(super) fn can_query_without_lookup(&self, recursor: &Recursor) -> bool {
        self.recursor_entry(recursor).known.lock().is_usable_without_lookup()
    }

    /// Records that a recursor responded at `address`.
    pub(super) fn record_response(&self, recursor: &Recursor, address: SocketAddr) {
        self.recursor_entry(recursor).known.lock().record_response_from(address);
    }

    /// Records that a recursor did not respond at any of its addresses.
    pub(super) fn record_no_response(&self, recursor: &Recursor) {
        self.recursor_entry(recursor).known.lock().record_no_response();
    }

    fn recursor_entry(&self, recursor: &Recursor) -> Arc<RecursorEntry> {
        let mut places = self.places.lock();
        if let Some(place) = places.get(recursor) {
            return Arc::clone(place);
        }
        let place = RecursorEntry {
            known: Mutex::default(),
            lookup: Arc::new(Semaphore::new(1)),
            last_logged_problem: Mutex::default(),
        };
        Arc::clone(places.entry(recursor.clone()).or_insert(Arc::new(place)))
    }

    /// Starts a background lookup of a recursor, if a lookup is due and no other lookup of that recursor is in flight.
    fn refresh(&self, recursor: &Recursor, place: &Arc<RecursorEntry>) {
        if !place.known.lock().is_lookup_due(self.env.now()) {
            return;
        }
        let Ok(turn) = Arc::clone(&place.lookup).try_acquire_owned() else { return };
        let directory = self.clone();
        let recursor = recursor.clone();
        let place = Arc::clone(place);
        spawn(async move {
            let (found, problem) = match directory.look_up(&recursor).await {
                Ok(all) => directory.exclude_own_addresses(&recursor, all).await,
                Err(error) => (None, Some(format!("could not look up recursor {recursor}: {error}"))),
            };
            place.known.lock().record_lookup(directory.env.now(), found);
            log_problem_if_changed(&place, &recursor, problem);
            drop(turn);
        });
    }

    async fn look_up(&self, recursor: &Recursor) -> io::Result<Vec<SocketAddr>> {
        match recursor {
            Recursor::Address(address) => Ok(vec![*address]),
            Recursor::Name { host, port } => {
                let _turn = self.resolver.acquire().await;
                self.env.network.look_up(host, *port).await
            }
        }
    }

    /// Filters out the addresses that point to this agent, and returns a warning if there were any.
    async fn exclude_own_addresses(
        &self,
        recursor: &Recursor,
        all: Vec<SocketAddr>,
    ) -> (Option<Vec<SocketAddr>>, Option<String>) {
        // List the host's addresses only if a recursor uses one of this agent's DNS ports, which is rare.
        let in_question = all.iter().any(|found| self.own.iter().any(|own| own.port() == found.port()));
        let host = if in_question { host_addresses().await } else { Vec::new() };
        let (own, others): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|found| reaches_listener(*found, &self.own, &host));
        let problem = own.first().map(|own| {
            format!("recursor {recursor} is ignored because it points to this agent's own DNS address ({own})")
        });
        (Some(others), problem)
    }
}

/// Logs a problem once when it appears, and once when it clears.
fn log_problem_if_changed(place: &RecursorEntry, recursor: &Recursor, problem: Option<String>) {
    let mut last_logged_problem = place.last_logged_problem.lock();
    if *last_logged_problem == problem {
        return;
    }
    match &problem {
        Some(problem) => tracing::warn!("{problem}"),
        None => tracing::info!(%recursor, "recursor is available again"),
    }
    *last_logged_problem = problem;
}

async fn host_addresses() -> Vec<IpAddr> {
    let listed = spawn_blocking(if_addrs::get_if_addrs).await;
    let interfaces = listed.ok().and_then(Result::ok).unwrap_or_default();
    interfaces.iter().map(if_addrs::Interface::ip).collect()
}
