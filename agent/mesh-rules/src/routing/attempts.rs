//! Decides which instances a proxy may still try for one request or connection, and whether the proxy retries.

use std::time::Duration;

use super::{AttemptOutcome, RetryPolicy};

/// After this many instances of a destination have been unreachable, the proxy fails over to the next destination.
const TRIES_BEFORE_FAILOVER: usize = 3;

/// Identifies a service instance within a route table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstanceKey {
    /// The index into `RouteTable::destinations`.
    pub destination: usize,
    /// The hash of the instance's address.
    pub id: u64,
}

/// The proxy's next step after an attempt to send a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActionAfterAttempt {
    /// The instance has not received the request, so the proxy sends it to another instance immediately.
    OtherInstance,
    /// The route's retry policy allows another attempt, so the proxy sends the request again after this backoff.
    Retry(Duration),
    /// The result goes to the client.
    Finish,
}

/// The earlier attempts of one request or connection.
#[derive(Debug, Default)]
pub struct AttemptHistory {
    unreachable: Vec<InstanceKey>,
    /// The instances that a retry avoids if other instances are available.
    avoided: Vec<u64>,
    retries: usize,
}

impl AttemptHistory {
    /// Whether the history has no failed instances.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.unreachable.is_empty() && self.avoided.is_empty()
    }

    /// Whether so many instances of `destination` were unreachable that the proxy fails over to the next destination.
    #[must_use]
    pub fn is_destination_exhausted(&self, destination: usize) -> bool {
        self.unreachable.iter().filter(|key| key.destination == destination).count() >= TRIES_BEFORE_FAILOVER
    }

    /// Keeps only those `instances` that the proxy may try next. `destination` is the route table index of the
    /// destination that they belong to.
    pub fn retain_usable_instances<T>(&self, destination: usize, instances: &mut Vec<T>, id: impl Fn(&T) -> u64) {
        instances.retain(|one| !self.unreachable.contains(&InstanceKey { destination, id: id(one) }));
        if instances.iter().any(|one| !self.avoided.contains(&id(one))) {
            instances.retain(|one| !self.avoided.contains(&id(one)));
        }
    }

    /// Excludes an instance that could not be reached.
    pub fn exclude(&mut self, instance: InstanceKey) {
        self.unreachable.push(instance);
    }

    /// Records one attempt to send a replayable request, and returns the next step. `instance` is `None` if no instance
    /// was left to try.
    pub fn record_attempt(
        &mut self,
        instance: Option<InstanceKey>,
        outcome: AttemptOutcome,
        policy: &RetryPolicy,
        random: u64,
    ) -> ActionAfterAttempt {
        match instance {
            Some(instance) if matches!(outcome, AttemptOutcome::ConnectFailure | AttemptOutcome::Refused) => {
                self.exclude(instance);
                return ActionAfterAttempt::OtherInstance;
            }
            _ if !policy.allows_retry(outcome, self.retries) => return ActionAfterAttempt::Finish,
            Some(instance) => self.avoided.push(instance.id),
            None => self.unreachable.clear(),
        }
        self.retries += 1;
        ActionAfterAttempt::Retry(RetryPolicy::backoff(self.retries - 1, random))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::typed_views::Field;

    const UNAVAILABLE: AttemptOutcome =
        AttemptOutcome::Response { status: 503, grpc_status: None, rate_limited: false };

    fn key(id: u64) -> InstanceKey {
        InstanceKey { destination: 0, id }
    }

    fn usable_instances(history: &AttemptHistory, destination: usize) -> Vec<u64> {
        let mut ids = vec![1, 2];
        history.retain_usable_instances(destination, &mut ids, |id| *id);
        ids
    }

    #[test]
    fn without_a_retry_policy_only_an_undelivered_request_is_retried() {
        let mut history = AttemptHistory::default();
        let policy = RetryPolicy::default();
        for outcome in [AttemptOutcome::Reset, UNAVAILABLE] {
            assert_eq!(history.record_attempt(Some(key(1)), outcome, &policy, 0), ActionAfterAttempt::Finish);
        }
        assert!(history.is_empty());
        for (id, outcome) in
            [(1, AttemptOutcome::ConnectFailure), (3, AttemptOutcome::Refused), (4, AttemptOutcome::ConnectFailure)]
        {
            assert!(!history.is_destination_exhausted(0));
            assert_eq!(history.record_attempt(Some(key(id)), outcome, &policy, 0), ActionAfterAttempt::OtherInstance);
        }
        assert_eq!((history.is_destination_exhausted(0), history.is_destination_exhausted(1)), (true, false));
        assert_eq!((usable_instances(&history, 0), usable_instances(&history, 1)), (vec![2], vec![1, 2]));
        assert_eq!(
            history.record_attempt(None, AttemptOutcome::ConnectFailure, &policy, 0),
            ActionAfterAttempt::Finish
        );
    }

    #[test]
    fn retries_prefer_untried_instances_and_stop_at_the_retry_limit() {
        let policy = RetryPolicy::new(&Field::decode(&json!({"NumRetries": 2, "RetryOnStatusCodes": [503]})));
        let mut history = AttemptHistory::default();
        for (id, remaining) in [(1, vec![2]), (2, vec![1, 2])] {
            assert!(matches!(
                history.record_attempt(Some(key(id)), UNAVAILABLE, &policy, 0),
                ActionAfterAttempt::Retry(_)
            ));
            assert_eq!(usable_instances(&history, 0), remaining);
        }
        assert_eq!(history.record_attempt(Some(key(1)), UNAVAILABLE, &policy, 0), ActionAfterAttempt::Finish);
    }

    #[test]
    fn a_retry_tries_unreachable_instances_again_if_no_other_instance_is_left() {
        let policy = RetryPolicy::new(&Field::decode(&json!({"RetryOnConnectFailure": true})));
        let mut history = AttemptHistory::default();
        [1, 2].into_iter().for_each(|id| history.exclude(key(id)));
        assert!(usable_instances(&history, 0).is_empty());
        assert!(matches!(
            history.record_attempt(None, AttemptOutcome::ConnectFailure, &policy, 0),
            ActionAfterAttempt::Retry(_)
        ));
        assert_eq!(usable_instances(&history, 0), [1, 2]);
    }
}
