//! Decides the next step of one forwarded request.
//!
//! A round tries each server once. If none has processed the request, another round follows until the hold time ends.

use std::net::SocketAddr;
use std::time::Duration;

use super::timeouts::{RETRY_BACKOFF, SLOW_SERVER_SILENCE};
use super::{Policy, SlowServer, is_retryable_request};
use crate::backoff::Backoff;

/// After the hold time, a request ends once this many servers have waited for a leader in vain. One may be cut off.
const LEADERLESS_SERVERS_MAX: usize = 2;

/// A server that could get the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// The server's RPC address.
    pub address: SocketAddr,
    /// Whether gossip reports the server as alive.
    pub is_alive: bool,
    /// Whether the server comes first only because it was the leader recently.
    pub is_shortcut: bool,
}

/// One transmission of the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The server's RPC address.
    pub to: SocketAddr,
    /// When the attempt ends.
    pub silence_timeout: Option<Duration>,
    /// Whether a server without a leader should return the request, instead of holding it.
    pub may_decline: bool,
}

/// What became of an attempt that has not succeeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The attempt goes on, but is slow by [`Policy::slow_server`].
    Slow,
    /// The server has not processed the request.
    Unprocessed,
    /// The server has no leader, and has returned the request unprocessed.
    Declined,
    /// The server has tried the request, and has found no leader.
    NoLeader,
    /// The server may have processed the request.
    Unknown,
}

/// What the sender does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Start an attempt.
    Send(Attempt),
    /// Wait for the outcome of an attempt. Report [`Outcome::Slow`] for the latest one as this rule says.
    Receive(SlowServer),
    /// Wait for this long, or until the targets change.
    Pause(Duration),
    /// Report the latest failure.
    Fail,
}

/// The attempts of one request.
#[derive(Clone, Debug)]
pub struct Attempts {
    policy: Policy,
    /// The attempts of the current round, with the outcomes that are known.
    round: Vec<(SocketAddr, Option<Outcome>)>,
    backoff: Backoff,
}

impl Attempts {
    /// A request that has not been sent yet.
    pub fn new(policy: Policy) -> Attempts {
        Attempts { policy, round: Vec::new(), backoff: RETRY_BACKOFF }
    }

    /// Records the outcome of the latest attempt at `server`.
    pub fn record(&mut self, server: SocketAddr, outcome: Outcome) {
        if let Some((_, known)) = self.round.iter_mut().rfind(|(address, _)| *address == server) {
            *known = Some(outcome);
        }
    }

    /// Shortens the next pause, because the targets have changed.
    pub fn record_new_targets(&mut self) {
        self.backoff.reset();
    }

    /// Decides what to do `elapsed` after the start of the hold time. `targets` are in the order of preference.
    /// `has_new_connection` tells whether a server has accepted a connection recently.
    pub fn next_step(
        &mut self,
        elapsed: Duration,
        targets: &[Target],
        has_new_connection: impl Fn(SocketAddr) -> bool,
    ) -> Step {
        let Policy { is_repeatable, hold, slow_server, .. } = self.policy;
        let leaderless = self.count(Some(Outcome::NoLeader));
        let slow = self.count(Some(Outcome::Slow));
        if !is_retryable_request(leaderless + self.count(Some(Outcome::Unknown)) > 0, is_repeatable) {
            return Step::Fail;
        }
        let is_pending = self.count(None) > 0;
        let asks_all = matches!(slow_server, SlowServer::RaceAllAfterRoundTripAnd(_));
        if is_pending && !(asks_all && slow > 0) {
            return Step::Receive(slow_server);
        }
        let attempt = match (slow, leaderless) {
            (1.., _) if !slow_server.races() => None,
            (_, LEADERLESS_SERVERS_MAX..) if elapsed >= hold => None,
            (1.., _) | (_, 1..) => self.untried_live_server(targets),
            (0, 0) => self.untried_live_server(targets).or_else(|| self.last_resort(targets, has_new_connection)),
        };
        match attempt {
            Some(attempt) => {
                self.round.push((attempt.to, None));
                Step::Send(attempt)
            }
            None if slow > 0 => Step::Receive(SlowServer::Await),
            None if leaderless > 0 || elapsed >= hold => Step::Fail,
            None => {
                self.round.clear();
                Step::Pause(self.backoff.next_delay().min(hold - elapsed))
            }
        }
    }

    fn count(&self, outcome: Option<Outcome>) -> usize {
        self.round.iter().filter(|(_, known)| *known == outcome).count()
    }

    fn attempts_at(&self, server: SocketAddr) -> usize {
        self.round.iter().filter(|(address, _)| *address == server).count()
    }

    fn untried_live_server(&self, targets: &[Target]) -> Option<Attempt> {
        let mut alive = targets.iter().filter(|target| target.is_alive);
        let may_decline = alive.clone().count() > 1;
        let target = alive.find(|target| self.attempts_at(target.address) == 0)?;
        // A follower finds the next leader sooner than this agent does.
        let is_impatient = target.is_shortcut && self.policy.is_repeatable && !self.policy.slow_server.races();
        let silence_timeout = if is_impatient { Some(SLOW_SERVER_SILENCE) } else { self.policy.silence_timeout };
        Some(Attempt { to: target.address, silence_timeout, may_decline })
    }

    /// Lets a server that has declined hold the request, because some routes work without a leader. Then tries the
    /// servers that gossip may be wrong about. On a slow and lossy link, a server may also have accepted its connection
    /// while the others were tried.
    fn last_resort(&self, targets: &[Target], has_new_connection: impl Fn(SocketAddr) -> bool) -> Option<Attempt> {
        let may_repeat = self.round.iter().all(|(address, _)| self.attempts_at(*address) == 1);
        let mut addresses = targets.iter().map(|target| target.address);
        let declined = self.round.iter().find(|(_, outcome)| may_repeat && *outcome == Some(Outcome::Declined));
        let to = declined
            .map(|(address, _)| *address)
            .or_else(|| addresses.clone().find(|address| self.attempts_at(*address) == 0))
            .or_else(|| addresses.find(|address| may_repeat && has_new_connection(*address)))?;
        Some(Attempt { to, silence_timeout: self.policy.silence_timeout, may_decline: false })
    }
}

#[cfg(test)]
mod tests {
    use super::super::{RouteNeeds, Urgency};
    use super::Outcome::{Declined, NoLeader, Slow, Unknown, Unprocessed};
    use super::*;

    const HOLD: Duration = Duration::from_secs(7);

    fn policy(needs: RouteNeeds) -> Policy {
        Policy::for_route(needs, HOLD, false)
    }

    /// Returns the steps after the hold time, for three servers of which the first `alive` are alive. A number is an
    /// attempt at that server, and `!` marks one that may not be declined.
    fn steps(policy: Policy, alive: u16, outcomes: &[Outcome]) -> String {
        let target =
            |port| Target { address: ([10, 0, 0, 1], port).into(), is_alive: port <= alive, is_shortcut: false };
        let mut attempts = Attempts::new(policy);
        let mut outcomes = outcomes.iter();
        let mut steps = Vec::new();
        loop {
            let attempt = match attempts.next_step(HOLD, &[1, 2, 3].map(target), |_| false) {
                Step::Send(attempt) => attempt,
                end => return format!("{} {end:?}", steps.join(" ")),
            };
            steps.push(format!("{}{}", attempt.to.port(), if attempt.may_decline { "" } else { "!" }));
            outcomes.next().into_iter().for_each(|outcome| attempts.record(attempt.to, *outcome));
        }
    }

    #[test]
    fn a_write_is_sent_again_only_if_no_server_has_processed_it() {
        let write = policy(RouteNeeds::WRITE);
        assert_eq!(steps(write, 3, &[Unprocessed, Declined, Unknown]), "1 2 3 Fail");
        assert_eq!(steps(write, 3, &[Unknown]), "1 Fail");
        assert_eq!(steps(write, 3, &[NoLeader]), "1 Fail");
        assert_eq!(steps(write, 3, &[Slow]), "1 Receive(Await)");
    }

    #[test]
    fn a_read_moves_on_from_a_server_without_a_leader() {
        let read = policy(RouteNeeds::READ);
        assert_eq!(steps(read, 3, &[Unknown, NoLeader]), "1 2 3 Receive(Await)");
        assert_eq!(steps(read, 3, &[NoLeader, Declined, Declined]), "1 2 3 Fail");
        assert_eq!(steps(read, 3, &[NoLeader, NoLeader]), "1 2 Fail");
    }

    #[test]
    fn one_server_holds_a_request_that_all_have_declined() {
        let write = policy(RouteNeeds::WRITE);
        assert_eq!(steps(write, 3, &[Declined, Declined, Declined, NoLeader]), "1 2 3 1! Fail");
        assert_eq!(steps(write, 2, &[Unprocessed, Declined, Unprocessed, Unprocessed]), "1 2 2! 3! Fail");
        assert_eq!(steps(write, 1, &[]), "1! Receive(Await)");
    }

    #[test]
    fn only_renewals_and_dns_queries_race_a_slow_server() {
        let with = |urgency| policy(RouteNeeds { urgency, ..RouteNeeds::READ });
        assert_eq!(steps(with(Urgency::Urgent), 3, &[Slow]), "1 Receive(Await)");
        assert_eq!(steps(with(Urgency::Renewal), 3, &[Slow]), "1 2 3 Receive(Await)");
        assert_eq!(steps(Policy::DNS, 3, &[Slow, Slow, Unprocessed]), "1 2 3 Receive(Await)");
    }

    #[test]
    fn pauses_grow_and_end_with_the_hold_time() {
        let mut attempts = Attempts::new(policy(RouteNeeds::WRITE));
        let mut elapsed = Duration::ZERO;
        let mut pauses = vec![];
        while let Step::Pause(pause) = attempts.next_step(elapsed, &[], |_| false) {
            elapsed += pause;
            pauses.push(pause.as_millis());
        }
        assert_eq!(pauses, [50, 100, 200, 400, 800, 1_000, 1_000, 1_000, 1_000, 1_000, 450]);
    }
}
