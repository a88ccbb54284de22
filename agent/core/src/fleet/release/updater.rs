//! The agent's rules for releases: when to stage, try, confirm or leave one.
//!
//! ```text
//!             stage, reach the hub,            reach the hub           the revision is stable
//!  confirmed ── take the turn, restart ─▶ trial ── twice ─▶ proven ───────────────────────────▶ confirmed
//!      ▲                                    │                  │
//!      └──── no hub for the timeout, or no longer assigned ────┘        (crashes and hangs: supervisor.rs)
//! ```
//!
//! The caller performs one [`Action`] at a time, and passes its result to the method that the action names.

use std::time::Duration;

use agent_compat::duration::format_ms;

use super::record::{Failure, FailureCause, Record, Selection, Trial};
use super::{AssignedReleases, Candidate, Launch, LaunchMode, NodeFacts, Rejection};
use crate::Instant;
use crate::backoff::Backoff;
use crate::digest::Digest;
use crate::fleet::desired::RevisionId;
use crate::fleet::report::{NodeProgress, Problem, ProblemKind};

/// The start of the name of the problem that a node reports about its assigned releases.
pub const PROBLEM_PREFIX: &str = "lictor:release-";

/// The numbers of failed attempts after which a node waits for another revision: those that the release has certainly
/// caused, and all of them.
const FAULTS_MAX: u32 = 3;
const ATTEMPTS_MAX: u32 = 8;
const ATTEMPT_DELAY_MAX: Duration = Duration::from_secs(4 * 3600);

/// The delay after staging or storing has failed.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

const TURN_POLL_INTERVAL: Duration = Duration::from_secs(1);
const TEST_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// A trial begins only if the node has reached the hub this recently.
const CONTACT_AGE_MAX: Duration = Duration::from_secs(60);

/// The longest time that a proven release must run before it is confirmed.
const PROBATION_MAX: Duration = Duration::from_secs(60);

/// How long a node runs its last resort before it repairs and tries its confirmed releases again.
const LAST_RESORT_TIME: Duration = Duration::from_secs(3600);

/// The releases of the bundle that the node's servers have applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignment {
    /// The applied revision.
    pub revision: RevisionId,
    /// How long a new release may hang, or leave the node without its hub.
    pub timeout: Duration,
    /// The releases.
    pub releases: AssignedReleases,
}

/// What the agent must do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Wait until this time, or until the assignment changes.
    Wait(Option<Instant>),
    /// Download, install and check the files. Then call [`Updater::record_staging`], unless the assignment has changed.
    Stage(Box<Candidate>),
    /// Ask the hub about a revision, through the site's leader. Then call [`Updater::record_test`].
    Test {
        /// The applied revision, or zero if it is unknown.
        revision: RevisionId,
        /// Whether to test also if this server can open its own connection to the hub.
        opens_connection: bool,
    },
    /// Try to take this server's turn to restart. Then call [`Updater::record_turn`].
    TakeTurn,
    /// End this server's turn, if it has the turn. Then call [`Updater::record_end_of_turn`].
    EndTurn,
    /// Store the record durably. Then call [`Updater::record_storing`].
    Store(Box<Record>),
    /// Stop the agent without leaving, and let the supervisor start it from the stored record.
    Restart,
}

/// The hub's response to [`Action::Test`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HubContact {
    /// Whether the revision is the fleet's stable revision, so that no gate can undo it any more.
    pub is_stable: bool,
    /// Whether this server has opened its own connection to the hub.
    pub has_own_connection: bool,
}

/// Why [`Action::Stage`] has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StageError {
    /// The download was interrupted. It continues where it has stopped.
    #[error("could not be downloaded: {0}")]
    Interrupted(String),
    /// The node lacks disk space, or cannot write its files.
    #[error("could not be installed: {0}")]
    Shortage(String),
    /// The files do not work on this node. The text continues a sentence about the release.
    #[error("{0}")]
    Unusable(String),
}

/// The result of [`Action::TakeTurn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TurnResult {
    /// This server has the turn.
    Taken,
    /// Another server has the turn, or the site has no leader.
    Busy,
    /// A restart would cost the quorum, because these servers are down.
    Unsafe(Vec<String>),
}

/// What a node reports about its releases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UpdateStatus {
    /// The revision that the status is about.
    pub revision: RevisionId,
    /// Whether the node has proven the assigned releases, or has a problem with them.
    pub is_settled: bool,
    /// The name and the detail of the problem.
    pub problem: Option<(String, String)>,
}

impl UpdateStatus {
    /// Adds the status to the node's progress with its definitions. A status about another revision is outdated.
    pub fn add_to(&self, progress: &mut NodeProgress) {
        let is_current = self.revision == progress.revision;
        progress.settled &= is_current && self.is_settled;
        if let Some((name, detail)) = self.problem.clone().filter(|_| is_current) {
            let (kind, node, service) = (ProblemKind::Definition, String::new(), String::new());
            progress.problems.insert(0, Problem { kind, node, service, name, detail });
        }
    }
}

/// Something that delays the update, and becomes a problem if it lasts.
#[derive(Clone, Debug)]
struct Obstacle {
    detail: String,
    reported_from: Instant,
}

/// Whether this server has the turn to restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TurnState {
    NotHeld,
    /// An earlier process may have taken the turn, or a request for it had no clear result.
    Unknown,
    Held,
}

/// The results of this process's tests.
#[derive(Clone, Copy, Debug, Default)]
struct Contact {
    /// The time and the result of the last test, if it succeeded.
    last: Option<(Instant, HubContact)>,
    /// Since when the tests have succeeded, or failed. The start of the process counts as a failure.
    since: Instant,
    failures: u32,
    next_test: Instant,
}

/// Updates one node. Each agent process has its own updater.
#[derive(Clone, Debug)]
pub struct Updater {
    node: NodeFacts,
    launch: Launch,
    record: Record,
    /// The record on the disk.
    stored: Record,
    /// `None` until a server has confirmed the applied bundle.
    assignment: Option<Assignment>,
    target: Result<Candidate, Rejection>,
    is_staged: bool,
    turn: TurnState,
    contact: Contact,
    obstacle: Option<Obstacle>,
    /// The start of the process, or the last failure in this process.
    failed_at: Instant,
    /// The next action other than a test waits until this time.
    retry_at: Instant,
    backoff: Backoff,
    must_restart: bool,
}

impl Updater {
    /// Creates the updater of an agent that was started with `launch`, and has found `stored` on its disk.
    pub fn new(node: NodeFacts, launch: Launch, stored: Record, now: Instant) -> Updater {
        let mut record = stored.clone();
        record.yield_to_installed(&node.installed_version);
        if record.trial.as_ref().is_some_and(|trial| trial.selection != launch.selection) {
            record.fail_trial(FailureCause::Uncertain, "was not started, because the data directory was not writable");
        }
        Updater {
            turn: if node.is_server { TurnState::Unknown } else { TurnState::NotHeld },
            target: Ok(Candidate::default()),
            contact: Contact { since: now, next_test: now, ..Contact::default() },
            node,
            launch,
            record,
            stored,
            assignment: None,
            is_staged: false,
            obstacle: None,
            failed_at: now,
            retry_at: now,
            backoff: RETRY_BACKOFF,
            must_restart: false,
        }
    }

    /// The record on the disk. The agent must stay within the compatibility of its trial.
    pub fn stored_record(&self) -> &Record {
        &self.stored
    }

    /// The releases whose files the node must keep.
    pub fn releases_in_use(&self) -> Vec<Digest> {
        let records = [&self.record, &self.stored].into_iter();
        let recorded = records.flat_map(|it| it.trial.iter().map(|trial| &trial.selection).chain([&it.confirmed]));
        let selections = recorded.chain([&self.launch.selection, self.wanted()]);
        selections.flat_map(Selection::releases).map(|release| release.id).collect()
    }

    /// Sets the releases that the node should run.
    pub fn assign(&mut self, assignment: Assignment, now: Instant) {
        if self.assignment.as_ref().is_none_or(|old| old.releases != assignment.releases) {
            self.target = self.record.accept(&assignment.releases, &self.node);
            (self.is_staged, self.obstacle, self.retry_at, self.backoff) = (false, None, now, RETRY_BACKOFF);
            self.expire_turn();
        }
        if self.assignment.as_ref().is_none_or(|old| old.revision != assignment.revision) {
            self.contact.last = self.contact.last.map(|(at, last)| (at, HubContact { is_stable: false, ..last }));
        }
        let revision = assignment.revision;
        self.assignment = Some(assignment);
        let wanted = self.wanted().clone();
        self.record.failure.take_if(|failure| failure.selection != wanted);
        if let Some(failure) = &mut self.record.failure
            && failure.revision.replace(revision).is_some_and(|earlier| earlier != revision)
        {
            (failure.attempts, failure.faults) = (1, 0);
        }
    }

    /// Makes a server that has not used its turn at once check the quorum again.
    fn expire_turn(&mut self) {
        if self.turn == TurnState::Held {
            self.turn = TurnState::Unknown;
        }
    }

    /// The releases that the node should run. A node that rejects its assignment leaves an unconfirmed trial.
    fn wanted(&self) -> &Selection {
        match (&self.assignment, &self.target) {
            (None, _) => self.record.trial.as_ref().map_or(&self.record.confirmed, |trial| &trial.selection),
            (Some(_), Ok(candidate)) => &candidate.selection,
            (Some(_), Err(_)) => &self.record.confirmed,
        }
    }

    fn timeout(&self) -> Duration {
        let assigned = self.assignment.as_ref().map(|assignment| assignment.timeout);
        self.record.trial.as_ref().map(Trial::timeout).or(assigned).unwrap_or_default()
    }

    fn test_interval(&self) -> Duration {
        (self.timeout() / 10).min(TEST_INTERVAL_MAX)
    }

    /// Decides the next action.
    pub fn step(&mut self, now: Instant) -> Action {
        if !self.must_restart {
            self.advance_trial(now);
        }
        if self.record != self.stored && (self.must_restart || now >= self.retry_at) {
            return Action::Store(Box::new(self.record.clone()));
        }
        if self.must_restart {
            return Action::Restart;
        }
        if self.record.trial.is_some() && now >= self.contact.next_test {
            return self.test_action();
        }
        let action = if now < self.retry_at { Action::Wait(Some(self.retry_at)) } else { self.pursue_target(now) };
        let Action::Wait(until) = action else { return action };
        if self.must_restart {
            return self.step(now);
        }
        let next_test = self.record.trial.as_ref().map(|_| self.contact.next_test);
        let report = self.obstacle.as_ref().map(|obstacle| obstacle.reported_from).filter(|at| *at > now);
        Action::Wait([until, next_test, report].into_iter().flatten().min())
    }

    fn test_action(&self) -> Action {
        let needs_own_connection = |trial: &Trial| trial.needs_own_connection && !trial.is_proven;
        Action::Test {
            revision: self.assignment.as_ref().map_or(0, |assignment| assignment.revision),
            opens_connection: self.node.is_server && self.record.trial.as_ref().is_none_or(needs_own_connection),
        }
    }

    /// Whether the tests have failed for the trial's timeout, times `factor`.
    fn is_cut_off(&self, now: Instant, factor: u32) -> bool {
        self.record.trial.is_some() && self.contact.failures > 1 && now >= self.contact.since + factor * self.timeout()
    }

    /// Proves, confirms or abandons the trial.
    fn advance_trial(&mut self, now: Instant) {
        let Some(trial) = &self.record.trial else { return };
        // A proven server first tries to get its turn, so that an outage of the uplink does not stop all servers at once.
        if self.is_cut_off(now, if trial.is_proven && self.node.is_server { 2 } else { 1 }) {
            return self.abandon_trial();
        }
        let is_assigned = self.assignment.is_some() && *self.wanted() == trial.selection;
        let Some((tested_at, contact)) = self.contact.last.filter(|_| is_assigned) else { return };
        let contact_time = tested_at.saturating_since(self.contact.since);
        if !trial.is_proven && contact_time >= self.test_interval() {
            self.record.trial.iter_mut().for_each(|trial| trial.is_proven = true);
            self.record.failure = None;
        } else if trial.is_proven && contact.is_stable && contact_time >= self.probation() {
            self.record.confirm_trial(&self.node.configured_keys);
        }
    }

    fn probation(&self) -> Duration {
        (self.timeout() / 2).min(PROBATION_MAX)
    }

    fn abandon_trial(&mut self) {
        let reason = format!("did not reach the hub for {}", format_ms(self.timeout().as_secs() * 1000));
        self.record.fail_trial(FailureCause::Uncertain, &reason);
        self.must_restart = true;
    }

    /// Takes the next step toward the wanted releases. Sets `must_restart` when nothing else is missing.
    fn pursue_target(&mut self, now: Instant) -> Action {
        let is_cut_off = self.is_cut_off(now, 1);
        if !is_cut_off {
            if self.assignment.is_none() || *self.wanted() == self.launch.selection && !self.must_end_trial() {
                return self.rest(None);
            }
            if let Some(action) = self.prepare(now) {
                return action;
            }
        }
        if self.node.is_server && self.turn != TurnState::Held {
            return Action::TakeTurn;
        }
        match is_cut_off {
            true => self.abandon_trial(),
            false => self.switch_to_wanted(),
        }
        Action::Wait(None)
    }

    fn must_end_trial(&self) -> bool {
        self.record.trial.is_some() && *self.wanted() == self.record.confirmed
    }

    /// Returns what must happen before the node may restart with the wanted releases.
    fn prepare(&mut self, now: Instant) -> Option<Action> {
        if self.must_end_trial() {
            return None;
        }
        match self.next_attempt() {
            Some(at) if at <= now => {}
            later => return Some(self.rest(later)),
        }
        if let (Ok(candidate), false) = (&self.target, self.is_staged) {
            return Some(Action::Stage(Box::new(candidate.clone())));
        }
        let has_contact = self.contact.last.is_some_and(|(at, _)| now < at + CONTACT_AGE_MAX);
        if has_contact || *self.wanted() == self.record.confirmed {
            None
        } else if now < self.contact.next_test && self.contact.last.is_none() {
            Some(self.rest(Some(self.contact.next_test)))
        } else {
            Some(self.test_action())
        }
    }

    /// When the node may try the wanted releases. `None` if it has given up.
    fn next_attempt(&self) -> Option<Instant> {
        match &self.record.failure {
            Some(Failure { attempts, faults, .. }) if *faults >= FAULTS_MAX || *attempts >= ATTEMPTS_MAX => None,
            _ if *self.wanted() == self.record.confirmed => Some(self.failed_at + LAST_RESORT_TIME),
            Some(Failure { attempts, .. }) => {
                let backoff = Backoff::new(2 * self.timeout(), ATTEMPT_DELAY_MAX);
                Some(self.failed_at + backoff.delay_after_doublings(2 * attempts.saturating_sub(1)))
            }
            None => Some(self.failed_at),
        }
    }

    /// Waits, but first ends this server's turn unless an unproven trial still needs it.
    fn rest(&self, until: Option<Instant>) -> Action {
        let is_unproven = self.stored.trial.as_ref().is_some_and(|trial| !trial.is_proven);
        match self.turn != TurnState::NotHeld && self.assignment.is_some() && !is_unproven {
            true => Action::EndTurn,
            false => Action::Wait(until),
        }
    }

    fn switch_to_wanted(&mut self) {
        let (selection, earlier) = (self.wanted().clone(), self.record.trial.take());
        let has_own_connection = self.contact.last.is_some_and(|(_, contact)| contact.has_own_connection);
        self.record.trial = (selection != self.record.confirmed).then(|| Trial {
            selection,
            compatibility: earlier.as_ref().map_or(self.node.compatibility, |trial| trial.compatibility),
            timeout_seconds: self.timeout().as_secs(),
            needs_own_connection: earlier.as_ref().map_or(has_own_connection, |trial| trial.needs_own_connection),
            is_proven: false,
            starts: 0,
        });
        self.must_restart = true;
    }

    fn note_obstacle(&mut self, detail: String, reported_from: Instant) {
        let reported_from = self.obstacle.take().map_or(reported_from, |known| known.reported_from.min(reported_from));
        self.obstacle = Some(Obstacle { detail, reported_from });
    }

    /// Records the result of [`Action::Stage`].
    pub fn record_staging(&mut self, result: Result<(), StageError>, now: Instant) {
        match result {
            Ok(()) => (self.is_staged, self.obstacle, self.backoff) = (true, None, RETRY_BACKOFF),
            Err(StageError::Unusable(reason)) => {
                self.record.add_failure(self.wanted().clone(), FailureCause::Fault, &reason);
                (self.failed_at, self.obstacle) = (now, None);
            }
            Err(error) => {
                let delay = if matches!(error, StageError::Interrupted(_)) { self.timeout() } else { Duration::ZERO };
                self.note_obstacle(error.to_string(), now + delay);
                self.retry_at = now + self.backoff.next_delay();
            }
        }
    }

    /// Records the result of [`Action::Test`]. `None` means that the hub did not respond.
    pub fn record_test(&mut self, result: Option<HubContact>, now: Instant) {
        let trial = self.record.trial.as_ref();
        let needs_own_connection = trial.is_some_and(|trial| trial.needs_own_connection && !trial.is_proven);
        let result = result.filter(|contact| contact.has_own_connection || !needs_own_connection);
        if result.is_some() != self.contact.last.is_some() {
            self.contact.since = now;
        }
        // A rollout can take days, so a node that only waits for its end asks rarely.
        let is_waiting = trial.is_some_and(Trial::is_proven) && result.is_some_and(|contact| !contact.is_stable);
        self.contact.next_test = now + if is_waiting { self.timeout() / 2 } else { self.test_interval() };
        self.contact.failures = if result.is_some() { 0 } else { self.contact.failures.saturating_add(1) };
        self.contact.last = result.map(|contact| (now, contact));
    }

    /// Records the result of [`Action::TakeTurn`].
    pub fn record_turn(&mut self, result: TurnResult, now: Instant) {
        self.turn = if result == TurnResult::Taken { TurnState::Held } else { TurnState::Unknown };
        match result {
            TurnResult::Taken => return self.obstacle = None,
            TurnResult::Busy => self.obstacle = None,
            TurnResult::Unsafe(down) => {
                let detail =
                    format!("waits for the servers {}, without which a restart would cost the quorum", down.join(", "));
                self.note_obstacle(detail, now + self.timeout() / 2);
            }
        }
        self.retry_at = now + TURN_POLL_INTERVAL;
    }

    /// Records whether [`Action::EndTurn`] has succeeded.
    pub fn record_end_of_turn(&mut self, has_ended: bool, now: Instant) {
        match has_ended {
            true => self.turn = TurnState::NotHeld,
            false => (self.turn, self.retry_at) = (TurnState::Unknown, now + TURN_POLL_INTERVAL),
        }
    }

    /// Records the result of [`Action::Store`].
    pub fn record_storing(&mut self, result: Result<(), String>, now: Instant) {
        match result {
            Ok(()) => (self.stored, self.obstacle, self.backoff) = (self.record.clone(), None, RETRY_BACKOFF),
            // The supervisor starts a trial only if it can write, so a restart still ends this one.
            Err(_) if self.must_restart && self.record.trial.is_none() => self.stored = self.record.clone(),
            Err(error) => {
                if std::mem::take(&mut self.must_restart) {
                    self.record.trial.clone_from(&self.stored.trial);
                    self.record.trial.take_if(|trial| trial.selection != self.launch.selection);
                    self.expire_turn();
                }
                self.note_obstacle(StageError::Shortage(error).to_string(), now);
                self.retry_at = now + self.backoff.next_delay();
            }
        }
    }

    /// What the node reports to the site's leader.
    pub fn status(&self, now: Instant) -> UpdateStatus {
        let Some(Assignment { revision, releases, .. }) = &self.assignment else { return UpdateStatus::default() };
        let runs_wanted = *self.wanted() == self.launch.selection && !self.must_restart;
        let detail = self.problem_detail(now);
        let is_settled = detail.is_some() || runs_wanted && self.stored.trial.as_ref().is_none_or(Trial::is_proven);
        // Other releases make another problem, so that a rollout does not mistake it for an old one.
        let name = || {
            let texts = releases.agent.iter().chain(&releases.config).map(String::as_bytes);
            format!("{PROBLEM_PREFIX}{}", &Digest::of_chunks(texts).hex()[..8])
        };
        UpdateStatus { revision: *revision, is_settled, problem: detail.map(|detail| (name(), detail)) }
    }

    fn problem_detail(&self, now: Instant) -> Option<String> {
        let (wanted, running) = (self.wanted(), &self.launch.selection);
        let obstacle = self.obstacle.as_ref().filter(|obstacle| obstacle.reported_from <= now);
        let (subject, predicate) = match (&self.target, obstacle, &self.record.failure, &self.launch.mode) {
            (Err(rejection), ..) => return Some(rejection.to_string()),
            (_, Some(Obstacle { detail, .. }), ..) => return Some(format!("{} {detail}", wanted.title())),
            (_, _, Some(failure), _) => (wanted, &failure.reason),
            (_, _, _, LaunchMode::LastResort(reason)) if *wanted == self.record.confirmed => (wanted, reason),
            _ => return None,
        };
        let outlook = match (wanted == running, self.next_attempt()) {
            (true, _) => "is trying it again".to_owned(),
            (false, Some(_)) => format!("runs {}", running.title()),
            (false, None) => format!("runs {} until the next revision", running.title()),
        };
        Some(format!("{} {predicate}; the node {outlook}", subject.title()))
    }
}
