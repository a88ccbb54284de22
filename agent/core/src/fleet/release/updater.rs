//! The agent's rules for when to stage, try, confirm or abandon a release.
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

use super::action::{Action, Assignment, HubContact, PROBLEM_PREFIX, StageError, TurnResult, UpdateStatus};
use super::record::{Failure, FailureCause, Record, Selection, Trial};
use super::{AssignedReleases, Candidate, Launch, LaunchMode, NodeFacts, Part, Rejection};
use crate::Instant;
use crate::backoff::Backoff;
use crate::digest::Digest;
use crate::fleet::window::RestartPermission;

/// A node stops retrying a release and waits for another revision after `FAULTS_MAX` failures that the release has
/// certainly caused, or after `ATTEMPTS_MAX` failures of any kind.
const FAULTS_MAX: u32 = 3;
const ATTEMPTS_MAX: u32 = 8;
const ATTEMPT_DELAY_MAX: Duration = Duration::from_secs(4 * 3600);

/// The delay after staging or storing has failed.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

const TURN_POLL_INTERVAL: Duration = Duration::from_secs(1);
const HUB_TEST_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// A trial begins only if the node has reached the hub within this time.
const CONTACT_AGE_MAX: Duration = Duration::from_secs(60);

/// For this long after startup, a client agent may restart outside the maintenance window to run releases that were
/// assigned before the startup. Otherwise, a node that is switched off during every window would never be updated.
const STARTUP_CATCH_UP_PERIOD: Duration = Duration::from_secs(300);

/// The time that [`rolling_restart_timeout_min`] allows a server to restart and to rejoin its site.
const SERVER_RESTART_ALLOWANCE: Duration = Duration::from_secs(15);

/// The maximum probation time. A proven release must run for the probation time before it is confirmed.
const PROBATION_MAX: Duration = Duration::from_secs(60);

/// How long a node runs its last-resort fallback before it repairs its confirmed releases and tries them again.
const LAST_RESORT_RUN_DURATION: Duration = Duration::from_secs(3600);

fn connection_test_interval(timeout: Duration) -> Duration {
    (timeout / 10).min(HUB_TEST_INTERVAL_MAX)
}

/// The shortest timeout, in whole minutes, that allows a rolling restart of `servers` servers. Each server must restart
/// and then prove the release by reaching the hub, which takes up to two test intervals. The download time is not
/// included.
pub fn rolling_restart_timeout_min(servers: u32) -> Duration {
    let mut timeout = Duration::from_secs(60);
    while servers * (SERVER_RESTART_ALLOWANCE + 2 * connection_test_interval(timeout)) > timeout {
        timeout += Duration::from_secs(60);
    }
    timeout
}

/// Something that delays the update, and becomes a problem if it lasts.
#[derive(Clone, Debug)]
struct Obstacle {
    detail: String,
    reported_from: Instant,
}

/// The retry schedule of a failed action.
#[derive(Clone, Copy, Debug)]
struct Retry {
    at: Instant,
    backoff: Backoff,
}

impl Retry {
    const AT_ONCE: Retry = Retry { at: Instant::START, backoff: RETRY_BACKOFF };

    fn postpone(&mut self, now: Instant) {
        self.at = now + self.backoff.next_delay();
    }
}

/// Whether this server has the turn to restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TurnState {
    NotHeld,
    /// The server may have the turn: an earlier process may have taken it, or the result of a request for the turn is
    /// unknown.
    Unknown,
    /// The server has the turn, and has just checked the quorum. The server must restart before it does anything slow.
    Held,
}

/// The results of the tests in which this process has tried to reach the hub.
#[derive(Clone, Copy, Debug, Default)]
struct Contact {
    /// The time and the result of the last test, if it succeeded.
    last: Option<(Instant, HubContact)>,
    /// When the tests last switched between succeeding and failing. The start of the process counts as a failed test.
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
    staging: Retry,
    storing: Retry,
    /// Why the last attempt to store the record has failed.
    store_error: Option<StageError>,
    turn: TurnState,
    /// The earliest time for the next request to take or end the turn.
    turn_at: Instant,
    contact: Contact,
    /// The node ignores the maintenance window before this time. See [`STARTUP_CATCH_UP_PERIOD`].
    catch_up_until: Instant,
    obstacle: Option<Obstacle>,
    /// The time of the last failure in this process, or the start of the process if there was no failure.
    failed_at: Instant,
    /// The trial that is currently running. Set while a restart into a new trial is pending. If the record with the new
    /// trial cannot be stored, the running trial continues.
    replaced_trial: Option<Trial>,
    must_restart: bool,
}

impl Updater {
    /// Creates the updater of an agent that was started with `launch`, and has found `stored` on its disk.
    pub fn new(node: NodeFacts, launch: Launch, stored: Record, now: Instant) -> Updater {
        let mut record = stored.clone();
        record.drop_superseded_binaries(&node.installed_version);
        if record.trial.as_ref().is_some_and(|trial| trial.selection != launch.selection) {
            record.fail_trial(FailureCause::Uncertain, "was not started, because the data directory was not writable");
        }
        Updater {
            turn: if node.is_server { TurnState::Unknown } else { TurnState::NotHeld },
            target: Ok(Candidate::default()),
            contact: Contact { since: now, next_test: now, ..Contact::default() },
            catch_up_until: if node.is_server || record.failure.is_some() {
                now
            } else {
                now + STARTUP_CATCH_UP_PERIOD
            },
            node,
            launch,
            record,
            stored,
            assignment: None,
            is_staged: false,
            obstacle: None,
            failed_at: now,
            staging: Retry::AT_ONCE,
            storing: Retry::AT_ONCE,
            store_error: None,
            turn_at: now,
            replaced_trial: None,
            must_restart: false,
        }
    }

    /// The record on the disk. If the record has a trial, the agent must write no data that is newer than the trial's
    /// `compatibility` allows.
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
            (self.is_staged, self.obstacle, self.staging) = (false, None, Retry::AT_ONCE);
            (self.store_error, self.storing, self.turn_at) = (None, Retry::AT_ONCE, now);
            self.expire_turn();
            if self.assignment.is_some() {
                self.catch_up_until = now;
            }
        }
        if self.assignment.as_ref().is_none_or(|old| old.revision != assignment.revision) {
            self.contact.last = self.contact.last.map(|(at, last)| (at, HubContact { is_stable: false, ..last }));
        }
        self.assignment = Some(assignment);
        self.update_failure();
    }

    /// Clears the recorded failure once it is irrelevant. Otherwise, resets the failure's counts if the revision has
    /// changed.
    fn update_failure(&mut self) {
        let Some(Assignment { revision, .. }) = self.assignment else { return };
        let wanted = self.wanted().clone();
        let has_recovered = wanted == self.record.confirmed && wanted == self.launch.selection;
        self.record.failure.take_if(|failure| failure.selection != wanted || has_recovered);
        if let Some(failure) = &mut self.record.failure
            && failure.revision.replace(revision).is_some_and(|earlier| earlier != revision)
        {
            (failure.attempts, failure.faults) = (1, 0);
        }
    }

    /// Marks a held turn as unknown, so that a server that does not restart at once checks the quorum again.
    fn expire_turn(&mut self) {
        if self.turn == TurnState::Held {
            self.turn = TurnState::Unknown;
        }
    }

    /// The releases that the node should run. If the node rejects its assignment, these are the confirmed releases, so
    /// any trial ends.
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

    /// Decides the next action.
    pub fn step(&mut self, now: Instant) -> Action {
        if !self.must_restart {
            self.advance_trial(now);
        }
        let next_store = (self.record != self.stored).then_some(self.storing.at);
        if next_store.is_some_and(|at| self.must_restart || at <= now) {
            return Action::Store(Box::new(self.record.clone()));
        }
        if self.must_restart {
            return Action::Restart;
        }
        let next_test = self.record.trial.as_ref().map(|_| self.contact.next_test);
        if next_test.is_some_and(|at| at <= now) && self.turn != TurnState::Held {
            return self.hub_test_action();
        }
        let Some(action) = self.pursue_target(now) else { return self.step(now) };
        self.expire_turn();
        let Action::Wait(until) = action else { return action };
        let report = self.obstacle.as_ref().map(|obstacle| obstacle.reported_from).filter(|at| *at > now);
        Action::Wait([until, next_store, next_test, report].into_iter().flatten().min())
    }

    fn hub_test_action(&self) -> Action {
        let needs_own_connection = |trial: &Trial| trial.needs_own_connection && !trial.is_proven;
        Action::Test {
            revision: self.assignment.as_ref().map_or(0, |assignment| assignment.revision),
            opens_connection: self.node.is_server
                && self.record.trial.as_ref().map_or(!self.is_outside_window(), needs_own_connection),
        }
    }

    /// Whether the last test has found that the maintenance window forbids a restart.
    fn is_outside_window(&self) -> bool {
        self.contact.last.is_some_and(|(_, contact)| match contact.restarts {
            RestartPermission::All => false,
            RestartPermission::UndoOnly => self.record.trial.is_none(),
            RestartPermission::Nobody => true,
        })
    }

    /// Whether the node has staged the wanted releases, and waits for its maintenance window to restart.
    pub fn waits_for_window(&self, now: Instant) -> bool {
        self.is_staged
            && *self.wanted() != self.launch.selection
            && self.next_maintenance_window_query_at(now).is_some()
    }

    /// If the node is waiting for its maintenance window, returns when to query the hub again. A rollback to the
    /// confirmed releases never waits for the window.
    fn next_maintenance_window_query_at(&self, now: Instant) -> Option<Instant> {
        let waits = self.is_outside_window() && now >= self.catch_up_until && *self.wanted() != self.record.confirmed;
        self.contact.last.filter(|_| waits).map(|(tested_at, _)| tested_at + self.timeout() / 10)
    }

    /// Whether the attempts to reach the hub have been failing for at least `factor` times the trial's timeout.
    fn is_cut_off(&self, now: Instant, factor: u32) -> bool {
        self.record.trial.is_some() && self.contact.failures > 1 && now >= self.contact.since + factor * self.timeout()
    }

    /// Proves, confirms or abandons the trial.
    fn advance_trial(&mut self, now: Instant) {
        let Some(trial) = &self.record.trial else { return };
        // Double the timeout for a server with a proven trial. During the extra time, the server tries to get its turn
        // to restart, so that an uplink outage does not stop all servers at once.
        if self.is_cut_off(now, if trial.is_proven && self.node.is_server { 2 } else { 1 }) {
            return self.abandon_trial();
        }
        let is_assigned = self.assignment.is_some() && *self.wanted() == trial.selection;
        let Some((tested_at, contact)) = self.contact.last.filter(|_| is_assigned) else { return };
        let contact_time = tested_at.saturating_since(self.contact.since);
        if trial.is_proven && contact.is_stable && contact_time >= self.probation_period() {
            self.record.confirm_trial(&self.node.configured_keys);
            // Discard the test results, because the tests during a proven trial do not show whether this server can
            // open its own connection.
            self.contact = Contact { since: now, next_test: now, ..Contact::default() };
        } else if contact_time >= connection_test_interval(self.timeout()) {
            self.record.trial.iter_mut().for_each(|trial| (trial.is_proven, trial.starts) = (true, 0));
        }
    }

    fn probation_period(&self) -> Duration {
        (self.timeout() / 2).min(PROBATION_MAX)
    }

    fn abandon_trial(&mut self) {
        let reason = format!("did not reach the hub for {}", format_ms(self.timeout().as_secs() * 1000));
        self.record.fail_trial(FailureCause::Uncertain, &reason);
        self.must_restart = true;
    }

    /// Takes the next step toward the wanted releases. Returns `None` once the updater has decided to restart the
    /// agent.
    fn pursue_target(&mut self, now: Instant) -> Option<Action> {
        let (is_cut_off, must_end_trial) = (self.is_cut_off(now, 1), self.must_end_trial());
        if !is_cut_off && !must_end_trial {
            if self.assignment.is_none() || *self.wanted() == self.launch.selection {
                self.obstacle = None;
                return Some(self.wait_or_end_turn(None, now));
            }
            if let Some(action) = self.next_action_before_restart(now) {
                return Some(action);
            }
        }
        if self.node.is_server && self.turn != TurnState::Held {
            return Some(if now < self.turn_at { Action::Wait(Some(self.turn_at)) } else { Action::TakeTurn });
        }
        if is_cut_off {
            self.abandon_trial();
        } else {
            self.switch_to(if must_end_trial { &self.record.confirmed } else { self.wanted() }.clone());
        }
        None
    }

    /// Whether the trial is no longer assigned, and no other release is about to replace it.
    fn must_end_trial(&self) -> bool {
        let has_successor = *self.wanted() != self.record.confirmed && self.record.failure.is_none();
        self.record.trial.as_ref().is_some_and(|trial| trial.selection != *self.wanted() && !has_successor)
    }

    /// Returns the next action that is required before the node may restart with the wanted releases, or `None` if no
    /// action remains.
    fn next_action_before_restart(&self, now: Instant) -> Option<Action> {
        match self.next_attempt_at().map(|at| at.max(self.staging.at).max(self.storing.at)) {
            Some(at) if at <= now => {}
            later => return Some(self.wait_or_end_turn(later, now)),
        }
        if let (Ok(candidate), false) = (&self.target, self.is_staged) {
            // End the turn before staging, because a download can take hours and the other servers need the turn
            // meanwhile.
            let ends_turn = self.may_hold_unneeded_turn() && self.turn_at <= now;
            return Some(if ends_turn { Action::EndTurn } else { Action::Stage(Box::new(candidate.clone())) });
        }
        if let Some(at) = self.next_maintenance_window_query_at(now) {
            return Some(if now < at { self.wait_or_end_turn(Some(at), now) } else { self.hub_test_action() });
        }
        let has_contact = self.contact.last.is_some_and(|(at, _)| now < at + CONTACT_AGE_MAX);
        if has_contact || self.turn == TurnState::Held || *self.wanted() == self.record.confirmed {
            None
        } else if now < self.contact.next_test && self.contact.last.is_none() {
            Some(self.wait_or_end_turn(Some(self.contact.next_test), now))
        } else {
            Some(self.hub_test_action())
        }
    }

    /// When the node may try the wanted releases. `None` if it has given up.
    fn next_attempt_at(&self) -> Option<Instant> {
        match &self.record.failure {
            Some(Failure { attempts, faults, .. }) if *faults >= FAULTS_MAX || *attempts >= ATTEMPTS_MAX => None,
            _ if *self.wanted() == self.record.confirmed => Some(self.failed_at + LAST_RESORT_RUN_DURATION),
            Some(Failure { attempts, .. }) => {
                let backoff = Backoff::new(2 * self.timeout(), ATTEMPT_DELAY_MAX);
                Some(self.failed_at + backoff.delay_after_doublings(2 * attempts.saturating_sub(1)))
            }
            None => Some(self.failed_at),
        }
    }

    /// Whether this server might hold the turn without needing it. A server needs the turn while it runs an unproven
    /// trial.
    fn may_hold_unneeded_turn(&self) -> bool {
        let is_unproven = self.record.trial.is_some() && !self.stored.trial.as_ref().is_some_and(Trial::is_proven);
        self.turn != TurnState::NotHeld && self.assignment.is_some() && !is_unproven
    }

    /// Returns the action that waits until `until`. If this server might hold a turn that it does not need, the server
    /// ends the turn first.
    fn wait_or_end_turn(&self, until: Option<Instant>, now: Instant) -> Action {
        match self.may_hold_unneeded_turn().then_some(self.turn_at) {
            Some(at) if at <= now => Action::EndTurn,
            retry => Action::Wait(until.into_iter().chain(retry).min()),
        }
    }

    fn switch_to(&mut self, selection: Selection) {
        let earlier = self.record.trial.take();
        let has_own_connection = self.contact.last.is_some_and(|(_, contact)| contact.has_own_connection);
        self.record.trial = (selection != self.record.confirmed).then(|| Trial {
            selection,
            compatibility: earlier.as_ref().map_or(self.node.compatibility, |trial| trial.compatibility),
            timeout_seconds: self.timeout().as_secs(),
            needs_own_connection: earlier.as_ref().map_or(has_own_connection, |trial| trial.needs_own_connection),
            is_proven: false,
            starts: 0,
        });
        (self.replaced_trial, self.must_restart) = (earlier, true);
    }

    fn note_obstacle(&mut self, detail: String, reported_from: Instant) {
        let reported_from = self.obstacle.take().map_or(reported_from, |known| known.reported_from.min(reported_from));
        self.obstacle = Some(Obstacle { detail, reported_from });
    }

    /// Records the result of [`Action::Stage`].
    pub fn record_staging(&mut self, result: Result<(), StageError>, now: Instant) {
        match result {
            Ok(()) => (self.is_staged, self.obstacle, self.staging) = (true, None, Retry::AT_ONCE),
            Err(StageError::Unusable(reason)) => {
                self.record.add_failure(self.wanted().clone(), FailureCause::Fault, &reason);
                self.update_failure();
                (self.failed_at, self.obstacle) = (now, None);
            }
            Err(error) => {
                let delay = if matches!(error, StageError::Interrupted(_)) { self.timeout() } else { Duration::ZERO };
                self.note_obstacle(error.to_string(), now + delay);
                self.staging.postpone(now);
            }
        }
    }

    /// Records the result of [`Action::Test`]. `None` means that the hub did not respond.
    pub fn record_test(&mut self, result: Option<HubContact>, now: Instant) {
        let trial = self.record.trial.as_ref();
        // While a server waits for the maintenance window, it tests the hub without opening its own connection. Once a
        // test finds that the window has started, repeat the test so that the server opens its own connection.
        let is_open = result.is_some_and(|contact| contact.restarts == RestartPermission::All);
        if is_open && self.node.is_server && trial.is_none() && self.is_outside_window() {
            self.contact = Contact { since: now, next_test: now, ..Contact::default() };
            return;
        }
        let needs_own_connection = trial.is_some_and(|trial| trial.needs_own_connection && !trial.is_proven);
        let result = result.filter(|contact| contact.has_own_connection || !needs_own_connection);
        if result.is_some() != self.contact.last.is_some() {
            self.contact.since = now;
        }
        // A rollout can take days, so test less often while the node is only waiting for the rollout to end.
        let is_assigned = trial.is_some_and(|trial| trial.selection == *self.wanted());
        let is_waiting = trial.is_some_and(Trial::is_proven) && result.is_some_and(|it| !it.is_stable || !is_assigned);
        self.contact.next_test =
            now + if is_waiting { self.timeout() / 2 } else { connection_test_interval(self.timeout()) };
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
        self.turn_at = now + TURN_POLL_INTERVAL;
    }

    /// Records whether [`Action::EndTurn`] has succeeded.
    pub fn record_end_of_turn(&mut self, has_ended: bool, now: Instant) {
        match has_ended {
            true => self.turn = TurnState::NotHeld,
            false => (self.turn, self.turn_at) = (TurnState::Unknown, now + TURN_POLL_INTERVAL),
        }
    }

    /// Records the result of [`Action::Store`].
    pub fn record_storing(&mut self, result: Result<(), String>, now: Instant) {
        match result {
            Ok(()) => (self.stored, self.store_error, self.storing) = (self.record.clone(), None, Retry::AT_ONCE),
            // Carry out a pending restart despite the error, unless the failed write contained a new trial. The restart
            // ends the old trial even if the record on the disk still lists it, because the supervisor starts a trial
            // only if it can write the record.
            Err(_) if self.must_restart && (self.record.trial.is_none() || self.record.trial == self.stored.trial) => {
                self.stored = self.record.clone();
            }
            Err(error) => {
                if std::mem::take(&mut self.must_restart) {
                    self.record.trial = self.replaced_trial.take();
                }
                self.expire_turn();
                self.store_error = Some(StageError::Shortage(error));
                self.storing.postpone(now);
            }
        }
    }

    /// What the node reports to the site's leader.
    pub fn status(&self, now: Instant) -> UpdateStatus {
        let Some(Assignment { revision, releases, .. }) = &self.assignment else { return UpdateStatus::default() };
        let runs_wanted = *self.wanted() == self.launch.selection && !self.must_restart;
        let detail = self.problem_detail(now);
        let is_settled = detail.is_some() || runs_wanted && self.stored.trial.as_ref().is_none_or(Trial::is_proven);
        let detail = detail.or_else(|| self.describe_withdrawal(releases));
        // Include a digest of the assigned releases in the problem name, so that a rollout does not mistake a problem
        // with new releases for an old problem.
        let name = || {
            let texts = releases.agent.iter().chain(&releases.config).map(String::as_bytes);
            format!("{PROBLEM_PREFIX}{}", &Digest::of_chunks(texts).hex()[..8])
        };
        UpdateStatus { revision: *revision, is_settled, problem: detail.map(|detail| (name(), detail)) }
    }

    /// Describes a release that this node has confirmed but the hub has withdrawn. This node keeps the release, whereas
    /// nodes that have not confirmed it drop it. Unless the withdrawal is reported as a problem, a site could look
    /// healthy while its nodes run different releases.
    fn describe_withdrawal(&self, assigned: &AssignedReleases) -> Option<String> {
        let mut withdrawn = Part::ALL.into_iter().filter(|part| assigned.get(*part).is_none());
        let release = withdrawn.find_map(|part| self.record.confirmed.get(part).as_ref())?;
        Some(format!("release {} is confirmed and cannot be withdrawn: assign it again, or a newer one", release.name))
    }

    fn problem_detail(&self, now: Instant) -> Option<String> {
        let (wanted, running) = (self.wanted(), &self.launch.selection);
        let obstacle = self.obstacle.as_ref().filter(|obstacle| obstacle.reported_from <= now);
        let obstacle = self.store_error.as_ref().map(ToString::to_string).or(obstacle.map(|it| it.detail.clone()));
        let is_proven = wanted == running && self.record.trial.as_ref().is_some_and(Trial::is_proven);
        let reason = match (&self.target, obstacle, &self.record.failure, &self.launch.mode) {
            (Err(rejection), ..) => return Some(rejection.to_string()),
            (_, Some(detail), ..) => return Some(format!("{} {detail}", wanted.title())),
            (_, _, Some(failure), _) if !is_proven => &failure.reason,
            (_, _, _, LaunchMode::LastResort(reason)) if *wanted == self.record.confirmed => reason,
            _ => return None,
        };
        let outlook = match (wanted == running, self.next_attempt_at()) {
            (true, _) => "is trying it again".to_owned(),
            (false, Some(_)) => format!("runs {}", running.title()),
            (false, None) => format!("runs {} until the next revision", running.title()),
        };
        Some(format!("{} {reason}; the node {outlook}", wanted.title()))
    }
}
