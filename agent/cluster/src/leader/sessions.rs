//! Renews and expires sessions on the leader.
//!
//! A renewal moves the deadline itself before it is acknowledged. It never waits for the task that expires sessions,
//! which may be waiting for the disk.

use std::sync::Arc;

use agent_core::leader::session_timer::SessionTimer;
use agent_core::state::Command;
use agent_core::state::tables::Session;
use agent_core::store::Store;
use agent_core::watch::Topic;
use agent_raft::{LeaderTerm, ReadError};
use agent_runtime::env::Env;
use agent_runtime::telemetry::Timer;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use parking_lot::Mutex;

use super::{Deps, Leader, run_timed, sleep_until, write_or_warn};

/// The deadlines of sessions. Empty unless this server is the leader. Cheap to clone.
#[derive(Clone, Default)]
pub struct SessionDeadlines(Arc<Mutex<SessionTimer>>);

impl SessionDeadlines {
    /// Restarts the TTL of a session. Returns false if the session has expired or ended. The caller must first pass the
    /// barrier of `term`.
    ///
    /// # Errors
    /// The term has ended.
    pub fn renew(&self, env: &Env, term: &LeaderTerm, store: &Store, session: &Session) -> Result<bool, ReadError> {
        let is_renewed = self.0.lock().renew(env.now(), session);
        // The timer forgets that a session has expired when the session or the term ends, so check these afterward.
        let exists = store.read(|state| state.sessions.contains_key(&session.id));
        if term.is_current() { Ok(is_renewed && exists) } else { Err(ReadError::NoLeader) }
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = SessionTimer::default();
    }
}

/// Destroys the sessions that are not renewed in time.
pub(super) async fn expire_sessions(deps: &Deps, leader: &Leader) {
    let timer = &deps.sessions.0;
    let mut changed = deps.store.watch(&[Topic::SESSIONS]);
    let mut known = OrdMap::new();
    loop {
        let current = deps.store.read(|state| state.sessions.clone());
        for change in known.diff(&current) {
            match change {
                DiffItem::Add(_, session) => timer.lock().track(deps.env.now(), session),
                DiffItem::Remove(id, _) => timer.lock().forget(id),
                DiffItem::Update { .. } => {}
            }
        }
        known = current;
        let expired = timer.lock().tick(deps.env.now(), leader.term.is_serving());
        for id in expired {
            // The whole ID is a credential.
            tracing::debug!(session = id.get(..8), "Session TTL expired");
            let destroy = write_or_warn(leader, Command::SessionDestroy { id }, "invalidate an expired session");
            run_timed(deps, Timer::SessionInvalidate, destroy).await;
        }
        let deadline = timer.lock().deadline();
        tokio::select! {
            biased;
            () = &mut changed => {}
            () = sleep_until(&deps.env, deadline) => {}
        }
    }
}
