//! Decides which requests a view may answer.
//!
//! A view answers blocking queries only while its subscription works. Otherwise the queries are forwarded, so errors
//! and stale responses are the same as on an agent without views. A request with `?cached` may also be answered from an
//! outdated view.

use std::time::Duration;

use agent_core::Instant;
use agent_core::state::tables::Index;

/// How long it can take to notice that a server has frozen.
///
/// A request for updates to a frozen server just keeps waiting. So when such a request finally fails, the view may
/// already have missed changes for this long.
const FROZEN_SERVER_DETECTION_TIME: Duration = Duration::from_secs(15);

/// The state of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscriptionState {
    /// The first poll, or the first poll after an interruption, is in flight.
    Connecting,
    /// The view is current.
    Live,
    /// No server could be reached, or none has a leader. Polls are retried.
    Down,
    /// The view was not used for a while, so it is no longer updated.
    Idle,
    /// A server rejected the subscription, or the view is too large. The view has no contents.
    Rejected,
}

/// The state of a subscription and the age of its view.
#[derive(Clone, Copy, Debug)]
pub struct SubscriptionStatus {
    /// The state of the subscription.
    pub link: SubscriptionState,
    /// The last time at which the view is known to have been current.
    confirmed: Instant,
}

/// A client request that might be answered from the agent's local copy of a service (its view).
#[derive(Clone, Copy, Debug)]
pub struct ViewQuery {
    /// The index that the response must exceed; zero if the request does not block.
    pub index: Index,
    /// Whether the request has `?cached`, and the ACL down policy allows cached responses.
    pub accepts_outdated: bool,
    /// Whether the request's wait time is over.
    pub is_due: bool,
    /// Whether the request has waited long enough for the subscription to connect. If so, it is answered from an
    /// outdated view or forwarded.
    pub is_impatient: bool,
}

/// How to handle a [`ViewQuery`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryAction {
    /// Answer from the view.
    Serve,
    /// Decide again after the next change or deadline.
    Wait,
    /// Forward the request.
    Forward,
}

impl SubscriptionStatus {
    /// The status of a new subscription.
    pub fn new(now: Instant) -> SubscriptionStatus {
        SubscriptionStatus { link: SubscriptionState::Connecting, confirmed: now }
    }

    /// Records an update.
    pub fn record_update(&mut self, now: Instant) {
        *self = SubscriptionStatus { link: SubscriptionState::Live, confirmed: now };
    }

    /// Records a failed poll. A live subscription moves to `Connecting` rather than `Down` on its first failure,
    /// because the cause is usually just a change of server.
    pub fn record_failed_poll(&mut self, now: Instant) {
        if self.link == SubscriptionState::Live {
            let undetected = Instant::from_start(now.since_start().saturating_sub(FROZEN_SERVER_DETECTION_TIME));
            *self =
                SubscriptionStatus { link: SubscriptionState::Connecting, confirmed: self.confirmed.max(undetected) };
        } else {
            self.link = SubscriptionState::Down;
        }
    }

    /// Marks the subscription as idle, because the agent has stopped polling for updates.
    pub fn mark_idle(&mut self, now: Instant) {
        *self = SubscriptionStatus {
            link: SubscriptionState::Idle,
            confirmed: if self.link == SubscriptionState::Live { now } else { self.confirmed },
        };
    }

    /// Returns the length of time during which the view may have missed changes.
    pub fn view_age(&self, now: Instant) -> Duration {
        if self.link == SubscriptionState::Live { Duration::ZERO } else { now.saturating_since(self.confirmed) }
    }

    /// Decides whether to answer `query` from the view, wait, or forward it.
    ///
    /// `contents` is the Raft index of the view's contents, or `None` if the view has no contents.
    pub fn action_for_query(&self, contents: Option<Index>, query: ViewQuery) -> QueryAction {
        let is_usable = match self.link {
            SubscriptionState::Live => true,
            SubscriptionState::Connecting if !query.is_impatient => return QueryAction::Wait,
            SubscriptionState::Connecting | SubscriptionState::Down => query.accepts_outdated,
            SubscriptionState::Idle | SubscriptionState::Rejected => false,
        };
        match contents.filter(|_| is_usable) {
            Some(index) if index > query.index || index == query.index && query.is_due => QueryAction::Serve,
            Some(index) if index == query.index => QueryAction::Wait,
            // Either the view is unusable, or it is older than a result that the client has already seen.
            Some(_) | None => QueryAction::Forward,
        }
    }
}
