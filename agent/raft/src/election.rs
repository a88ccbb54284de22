//! Starts elections, and decides whether this server takes part in those of others.
//!
//! openraft has one fixed time for three purposes: when to campaign, when to refuse votes, and when a leader refuses
//! writes. No value suits both a fast and a slow link. So openraft gets a very long one, and this module lifts it when
//! the rules of [`crate::patience`] say so. Terms, votes and the comparison of logs remain openraft's.
//!
//! # The lease
//!
//! A server votes for no other candidate, including itself, within `election_max` after a leader's message. The check
//! and the vote happen under [`Elections::gate`]. A leader's message is recorded first, and then passes that gate. So
//! either the check sees the message, or Raft sees the vote before the message and does not acknowledge the leader.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::RaftError;
use openraft::raft::VoteResponse;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use crate::consensus::Inner;
use crate::patience::Patience;
use crate::runtime::random;
use crate::types::{Membership, TypeConfig, Vote, is_quorum, is_sole_voter, is_voter};
use crate::wire::{Rpc, VoteMessage};

/// The term of a pre-vote. The question is only whether the leader is gone: a candidate with an old term learns the
/// current one in the election.
const PRE_VOTE_TERM: u64 = u64::MAX;

pub(crate) struct Elections {
    /// Orders votes and the messages of leaders.
    pub gate: tokio::sync::Mutex<()>,
    campaign: Mutex<Campaign>,
}

struct Campaign {
    not_before: Instant,
    /// When this server started to ask for pre-votes, if it is asking.
    polling_since: Option<Instant>,
    /// The term in which this server has let another candidate go first. It does so once, because that one may fail.
    yielded_in: Option<u64>,
}

impl Elections {
    pub fn new(not_before: Instant) -> Elections {
        let campaign = Campaign { not_before, polling_since: None, yielded_in: None };
        Elections { gate: tokio::sync::Mutex::default(), campaign: Mutex::new(campaign) }
    }
}

/// Runs the election timer until Raft stops.
pub(crate) async fn run(weak: Weak<Inner>) {
    let Some(mut metrics) = weak.upgrade().map(|inner| inner.raft.server_metrics()) else { return };
    let mut draw = random();
    while let Some(inner) = weak.upgrade() {
        let leads = metrics.borrow_and_update().current_leader == Some(inner.raft_id);
        let wake_at = if leads {
            inner.mute_unless_committing()
        } else {
            inner.links.is_muted.store(false, Ordering::Relaxed);
            Some(inner.campaign_time(draw))
        };
        if !leads && wake_at <= Some(Instant::now()) {
            inner.campaign(draw).await;
            draw = random();
            continue;
        }
        drop(inner);
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() { return },
            () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => {}
        }
    }
}

impl Inner {
    pub(crate) fn patience(&self) -> Patience {
        let heard = *self.heard.lock();
        let is_leader_an_outlier = self.links.is_leader_an_outlier();
        Patience {
            timing: self.timing,
            slack: self.links.election_slack(),
            is_leader_an_outlier,
            excused_until: self.links.leader_excused_until(),
            heard,
            votes: self.log.vote_writes(),
        }
    }

    /// Answers a candidate's request for this server's vote.
    pub(crate) async fn vote(&self, request: VoteMessage) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        let _gate = self.elections.gate.lock().await;
        let silence = self.heard.lock().map(|at| at.elapsed());
        let has_lease = silence.is_some_and(|silence| silence <= self.timing.election_max)
            || self.term_as_leader().is_some() && self.has_current_contact();
        let own = self.raft.server_metrics().borrow_watched().vote;
        self.raft.vote(request.into_request(own, has_lease)).await
    }

    /// Answers whether this server would vote for a candidate.
    pub(crate) fn pre_vote(&self, request: &VoteMessage) -> VoteResponse<TypeConfig> {
        let own = self.raft.server_metrics().borrow_watched().vote;
        let last = self.log.newest_log_id();
        let is_leader_gone = match self.term_as_leader() {
            Some(_) if self.proposals.is_blocked() => !self.has_current_contact(),
            Some(_) => !self.has_recent_leader_contact(),
            None => self.patience().is_exhausted(Instant::now()),
        };
        let outranks = (request.last_log_id, request.vote.leader_id.voted_for) > (last, self.raft_id);
        let is_granted = is_leader_gone
            && request.last_log_id >= last
            && request.vote >= own
            && self.yield_to_candidate(own.leader_id.term, outranks);
        VoteResponse::new(own, last, is_granted)
    }

    /// Lets one of two simultaneous candidates go first, because a split vote costs seconds on a slow disk. Returns false
    /// if that is this server.
    fn yield_to_candidate(&self, term: u64, candidate_outranks: bool) -> bool {
        let turn = self.timing.election_min + self.links.election_slack();
        let mut campaign = self.elections.campaign.lock();
        if !candidate_outranks && campaign.polling_since.is_some_and(|since| since.elapsed() < turn) {
            return false;
        }
        if campaign.yielded_in.replace(term) != Some(term) {
            campaign.not_before = Instant::now() + turn;
        }
        true
    }

    fn campaign_time(&self, draw: u64) -> Instant {
        let not_before = self.elections.campaign.lock().not_before;
        self.patience().campaign_time(Instant::now(), not_before, draw)
    }

    /// Starts an election once a quorum agrees to one. Returns early if the need for it ends.
    async fn campaign(&self, draw: u64) {
        let stored = self.membership();
        // A server whose removal is not committed may have the only log that can win.
        let is_member = is_voter(stored.membership(), self.raft_id)
            || *stored.log_id() > self.raft.metrics().borrow_watched().local_committed;
        // Keep the slack of this moment. The pre-votes measure the delay, which must not cancel them.
        let slack = self.links.election_slack();
        let is_due = || {
            let now = Instant::now();
            let not_before = self.elections.campaign.lock().not_before;
            Patience { slack, ..self.patience() }.campaign_time(now, not_before, draw) <= now
                && self.may_campaign()
                && self.term_as_leader().is_none()
                && self.reject_if_stopped().is_ok()
        };
        if is_member && is_due() {
            self.elections.campaign.lock().polling_since = Some(Instant::now());
            if self.collect_pre_votes(stored.membership(), &is_due).await {
                let _gate = self.elections.gate.lock().await;
                if is_due() {
                    // The trigger fails only if Raft has stopped, which `wait_for_fatal_error` reports.
                    self.raft.trigger().elect(false).await.ok();
                }
            }
        }
        let mut campaign = self.elections.campaign.lock();
        campaign.polling_since = None;
        campaign.not_before = campaign.not_before.max(Instant::now() + self.timing.election_min);
    }

    /// Asks each voter repeatedly, and waits for a response however long it takes. Returns whether a quorum agrees.
    async fn collect_pre_votes(&self, membership: &Membership, is_due: impl Fn() -> bool) -> bool {
        let ask = |id, delay| async move {
            sleep(delay).await;
            (id, self.request_pre_vote(membership, id).await)
        };
        let others = membership.voter_ids().filter(|id| *id != self.raft_id);
        let mut responses: FuturesUnordered<_> = others.map(|id| ask(id, Duration::ZERO)).collect();
        let mut granted = BTreeSet::from([self.raft_id]);
        while is_due() {
            if is_quorum(membership, |id| granted.contains(&id)) {
                return true;
            }
            tokio::select! {
                biased;
                Some((id, is_granted)) = responses.next() => {
                    granted.remove(&id);
                    granted.extend(is_granted.then_some(id));
                    responses.push(ask(id, self.timing.election_min));
                }
                () = sleep(self.timing.election_min) => {}
            }
        }
        false
    }

    async fn request_pre_vote(&self, membership: &Membership, id: u64) -> bool {
        let Some(server) = self.server(membership, id) else { return false };
        let vote = Vote::new(PRE_VOTE_TERM, self.raft_id);
        let sent = Instant::now();
        let request = VoteMessage { vote, last_log_id: self.log.newest_log_id(), is_transfer: false };
        let response = self.send_rpc::<VoteResponse<TypeConfig>>((id, &server), Rpc::PreVote, &request).await;
        response
            .inspect(|_| self.links.record_round_trip(id, sent.elapsed()))
            .is_ok_and(|response| response.vote_granted)
    }

    /// Makes a leader that cannot commit pause its messages half of the time. The servers that it still reaches would
    /// otherwise never vote for another. Returns the time of the next call, or `None` for the only voter.
    fn mute_unless_committing(&self) -> Option<Instant> {
        let stored = self.membership();
        let timeout = self.links.contact_timeout();
        let has_lost_quorum = self.time_without_leader_contact().is_some_and(|silence| silence >= timeout);
        let is_stuck = !has_lost_quorum && !self.can_replicate_to_quorum(stored.membership());
        let mutes = (has_lost_quorum || is_stuck) && !self.links.is_muted.load(Ordering::Relaxed);
        self.links.is_muted.store(mutes, Ordering::Relaxed);
        if mutes && is_stuck {
            tracing::warn!(
                "giving up the leadership, because heartbeats reach a quorum and log entries do not: check the MTU of \
                 the links between the servers, and their disks"
            );
        }
        // Followers that still had heartbeats need a whole election.
        let pause = if mutes && is_stuck { timeout } else { timeout / 2 + self.links.slack() };
        (!is_sole_voter(stored.membership(), self.raft_id)).then(|| Instant::now() + pause)
    }

    fn can_replicate_to_quorum(&self, membership: &Membership) -> bool {
        let silence = |id| self.server(membership, id).map(|server| self.transport.transfer_silence(&server));
        is_quorum(membership, |id| id == self.raft_id || !self.links.is_stuck(id, silence(id).unwrap_or_default()))
    }
}
