//! The agent's rules for when to download, try, confirm or abandon a release.
//!
//! ```text
//! confirmed ──(1)──▶ trial ──(2)──▶ proven ──(3)──▶ confirmed
//!     ▲                │               │
//!     └──────(4)───────┴───────────────┘
//! ```
//!
//! - (1) The node *stages* the new release: it downloads, installs and checks the files. It then checks that it can
//!   reach the hub, and restarts with the new release. Servers restart one at a time, so a server first acquires the
//!   *restart lock*.
//! - (2) While the node runs the new release, two connection tests in a row reach the hub.
//! - (3) The hub reports that the revision is stable.
//! - (4) The node rolls back if the release is no longer assigned, or if it is not proven in time
//!   (`ReleaseTrial::timeout`). As with a revision, a later outage is not blamed on the change, but each start must
//!   prove it again.
//!
//! `supervisor.rs` handles crashes and hangs.
//!
//! The caller performs one [`UpdateAction`] at a time, and passes its result to the method that the action names.

mod status;

use std::time::Duration;

use agent_compat::duration::format_ms;
use agent_core::Instant;
use agent_core::backoff::Backoff;
use agent_core::digest::Digest;
use agent_fleet_records::applied::confirmation::ConfirmationTimeout;
use agent_fleet_records::release::{PerReleasePart, SelectedReleases};
use agent_fleet_records::window::RestartPermission;

use super::action::{ConnectionTestResponse, ReleaseAssignment, RestartLockResult, StagingError, UpdateAction};
use super::record::{ReleaseFailure, ReleaseRecord, ReleaseTrial, UpdateFailureCause};
use super::{AcceptedReleases, LaunchParameters, NodeProperties, Rejection};

/// A node stops retrying a release after `RELEASE_FAULTS_MAX` failures of type `UpdateFailureCause::Fault`, or after
/// `RELEASE_ATTEMPTS_MAX` failures of any type. It then waits for another revision.
const RELEASE_FAULTS_MAX: u32 = 3;
const RELEASE_ATTEMPTS_MAX: u32 = 8;

/// The delay before a failed `UpdateAction::Stage` or `UpdateAction::Store` is retried.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

const RESTART_LOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A node starts a new release only if its last successful contact with the hub is more recent than this.
const HUB_CONTACT_AGE_MAX: Duration = Duration::from_secs(60);

/// For this long after startup, a client agent may restart for an update outside the maintenance window. This applies
/// only to the releases that were already assigned at startup. Without this exception, a node that is switched off
/// during every window would never be updated.
const CATCH_UP_PERIOD_AFTER_STARTUP: Duration = Duration::from_secs(300);

/// How long a server is assumed to need to restart and rejoin its site. Used by [`shortest_rolling_restart_timeout`].
const SERVER_RESTART_TIME_BUDGET: Duration = Duration::from_secs(15);

/// If the agent keeps failing with its confirmed releases, the supervisor starts the installed binary instead
/// (`LaunchMode::LastResort`). After this much time in that mode, the node repairs the files of the confirmed releases
/// and tries them again.
const LAST_RESORT_MODE_DURATION: Duration = Duration::from_secs(3600);

fn connection_test_interval(timeout: Duration) -> Duration {
    ConfirmationTimeout::from(timeout).connection_test_interval()
}

/// The shortest `ReleaseAssignment::timeout` that allows a rolling restart of `servers` servers, rounded up to whole
/// minutes. Each server must restart and then reach the hub with the new release, which takes up to twice
/// `connection_test_interval`. The download time is not included.
pub fn shortest_rolling_restart_timeout(servers: u32) -> Duration {
    let mut timeout = Duration::from_secs(60);
    while servers * (SERVER_RESTART_TIME_BUDGET + 2 * connection_test_interval(timeout)) > timeout {
        timeout += Duration::from_secs(60);
    }
    timeout
}

/// A condition that delays the update, such as a failed download. The node does not report it as a problem until the
/// time `reported_from`.
#[derive(Clone, Debug)]
struct UpdateBlocker {
    detail: String,
    reported_from: Instant,
}

/// The retry schedule of a failed action.
#[derive(Clone, Copy, Debug)]
struct RetrySchedule {
    at: Instant,
    backoff: Backoff,
}

impl RetrySchedule {
    const AT_ONCE: RetrySchedule = RetrySchedule { at: Instant::START, backoff: RETRY_BACKOFF };

    fn postpone(&mut self, now: Instant) {
        self.at = now + self.backoff.next_delay();
    }
}

/// Whether this server holds the restart lock, which lets only one server restart at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RestartLockState {
    NotHeld,
    /// The server may or may not hold the lock. It may have acquired the lock before its last restart, or a request for
    /// the lock had no clear result.
    Unknown,
    /// The server holds the lock, and has just checked that the quorum survives a restart. The server must now restart
    /// without delay, because that check soon becomes outdated.
    Held,
}

/// The results of this process's attempts to reach the hub (`UpdateAction::TestConnection`).
#[derive(Clone, Copy, Debug, Default)]
struct HubReachability {
    /// When the hub last responded, and its response. Reset to `None` when an attempt to reach the hub fails.
    last: Option<(Instant, ConnectionTestResponse)>,
    /// When the hub last changed between reachable and unreachable. The hub counts as unreachable when the process
    /// starts.
    since: Instant,
    failures: u32,
    next_test: Instant,
}

/// Updates one node. Each agent process has its own updater.
#[derive(Clone, Debug)]
pub struct Updater {
    node: NodeProperties,
    launch: LaunchParameters,
    record: ReleaseRecord,
    /// The record on the disk.
    stored: ReleaseRecord,
    /// The releases that the node should run. `None` until one of the site's servers has told the node which bundle is
    /// applied.
    assignment: Option<ReleaseAssignment>,
    target: Result<AcceptedReleases, Rejection>,
    /// The verified form of [`ReleaseAssignment::announced`].
    announced: Option<AcceptedReleases>,
    is_staged: bool,
    staging: RetrySchedule,
    storing: RetrySchedule,
    /// Why the last attempt to write `record` to the disk has failed.
    store_error: Option<StagingError>,
    turn: RestartLockState,
    /// The earliest time for the next request to acquire or free the restart lock.
    next_lock_request_at: Instant,
    contact: HubReachability,
    /// Until this time, the node may restart outside the maintenance window, to install an update that it missed while
    /// it was off. See [`CATCH_UP_PERIOD_AFTER_STARTUP`].
    catch_up_until: Instant,
    obstacle: Option<UpdateBlocker>,
    /// When a release last failed in this process. Initially, the start time of the process.
    failed_at: Instant,
    /// The value that `record.trial` had before the updater decided to restart with different releases.
    ///
    /// That decision must be written to disk first. If the write fails, the updater puts this value back and cancels
    /// the restart.
    replaced_trial: Option<ReleaseTrial>,
    must_restart: bool,
}

impl Updater {
    /// Creates an agent's updater. `launch` holds the launch parameters from the supervisor. `stored` is the release
    /// record that the agent found on its disk.
    pub fn new(node: NodeProperties, launch: LaunchParameters, stored: ReleaseRecord, now: Instant) -> Updater {
        let mut record = stored.clone();
        record.drop_superseded_binaries(&node.installed_version);
        if record.trial.as_ref().is_some_and(|trial| trial.selection != launch.selection) {
            record.mark_trial_failed(
                UpdateFailureCause::Uncertain,
                "was not started, because the data directory was not writable",
            );
        }
        record.trial.iter_mut().for_each(|trial| trial.is_proven = false);
        Updater {
            turn: if node.is_server { RestartLockState::Unknown } else { RestartLockState::NotHeld },
            target: Ok(AcceptedReleases::default()),
            contact: HubReachability { since: now, next_test: now, ..HubReachability::default() },
            catch_up_until: if node.is_server || record.failure.is_some() {
                now
            } else {
                now + CATCH_UP_PERIOD_AFTER_STARTUP
            },
            node,
            launch,
            record,
            stored,
            assignment: None,
            announced: None,
            is_staged: false,
            obstacle: None,
            failed_at: now,
            staging: RetrySchedule::AT_ONCE,
            storing: RetrySchedule::AT_ONCE,
            store_error: None,
            next_lock_request_at: now,
            replaced_trial: None,
            must_restart: false,
        }
    }

    /// The release record as it is stored on the disk.
    ///
    /// If its `trial` field is set, the node is trying out an update and may still roll back. The caller must then make
    /// sure that the agent writes only the data formats that `ReleaseTrial::compatibility` allows.
    pub fn stored_record(&self) -> &ReleaseRecord {
        &self.stored
    }

    /// The releases whose files the node must keep.
    pub fn releases_in_use(&self) -> Vec<Digest> {
        let records = [&self.record, &self.stored].into_iter();
        let recorded = records.flat_map(|it| it.trial.iter().map(|trial| &trial.selection).chain([&it.confirmed]));
        let selections = recorded.chain([&self.launch.selection, self.desired_releases()]);
        let selections = selections.chain(self.announced.as_ref().map(|it| &it.selection));
        selections.flat_map(SelectedReleases::releases).map(|release| release.id).collect()
    }

    /// The releases whose files the node should have although it need not restart now: those that it runs, and those
    /// that the hub has announced for a later maintenance window.
    pub fn releases_to_fetch(&self) -> Vec<AcceptedReleases> {
        let running = self.target.iter().filter(|target| target.selection == self.launch.selection);
        let wanted = running.chain(&self.announced).filter(|it| it.manifests != PerReleasePart::default());
        wanted.cloned().collect()
    }

    /// Sets the releases that the node should run.
    pub fn set_assignment(&mut self, assignment: ReleaseAssignment, now: Instant) {
        if self.assignment.as_ref().is_none_or(|old| old.releases != assignment.releases) {
            self.target = self.record.verify_assigned_releases(&assignment.releases, &self.node);
            (self.is_staged, self.obstacle, self.staging) = (false, None, RetrySchedule::AT_ONCE);
            (self.store_error, self.storing, self.next_lock_request_at) = (None, RetrySchedule::AT_ONCE, now);
            self.invalidate_restart_lock();
            if self.assignment.is_some() {
                self.catch_up_until = now;
            }
        }
        if self.assignment.as_ref().is_none_or(|old| old.revision != assignment.revision) {
            self.contact.last =
                self.contact.last.map(|(at, last)| (at, ConnectionTestResponse { is_stable: false, ..last }));
        }
        let announced = self.record.verify_assigned_releases(&assignment.announced, &self.node);
        self.announced = announced.ok().filter(|it| it.selection != self.record.confirmed);
        self.assignment = Some(assignment);
        self.clear_obsolete_failure();
    }

    /// Clears or resets the record of a failed update (`record.failure`), so that the failure does not hold up later
    /// updates.
    ///
    /// - If the node should now run other releases, the failure is cleared.
    /// - If the failed releases are confirmed and running again, the node has recovered, and the failure is cleared
    ///   too.
    /// - If a new revision assigns the same failed releases, the failure's counters are reset, so that the node tries
    ///   those releases again.
    fn clear_obsolete_failure(&mut self) {
        let Some(ReleaseAssignment { revision, .. }) = self.assignment else { return };
        let wanted = self.desired_releases().clone();
        let has_recovered = wanted == self.record.confirmed && wanted == self.launch.selection;
        self.record.failure.take_if(|failure| failure.selection != wanted || has_recovered);
        if let Some(failure) = &mut self.record.failure
            && failure.revision.replace(revision).is_some_and(|earlier| earlier != revision)
        {
            (failure.attempts, failure.faults) = (1, 0);
        }
    }

    /// Makes this server request the restart lock again before it restarts.
    ///
    /// Acquiring the lock includes a check that the other servers form a quorum. If the restart is delayed, another
    /// server may go down in the meantime, so that check must be repeated.
    fn invalidate_restart_lock(&mut self) {
        if self.turn == RestartLockState::Held {
            self.turn = RestartLockState::Unknown;
        }
    }

    /// The releases that the node should run. These are normally the ones that the hub has assigned. If the node
    /// rejects those, it should run its confirmed releases, which ends any trial.
    fn desired_releases(&self) -> &SelectedReleases {
        match (&self.assignment, &self.target) {
            (None, _) => self.record.trial.as_ref().map_or(&self.record.confirmed, |trial| &trial.selection),
            (Some(_), Ok(candidate)) => &candidate.selection,
            (Some(_), Err(_)) => &self.record.confirmed,
        }
    }

    fn trial_timeout(&self) -> Duration {
        let assigned = self.assignment.as_ref().map(|assignment| assignment.timeout);
        self.record.trial.as_ref().map(ReleaseTrial::timeout).or(assigned).unwrap_or_default()
    }

    /// Decides the next action.
    pub fn step(&mut self, now: Instant) -> UpdateAction {
        if !self.must_restart {
            self.advance_release_trial(now);
        }
        let next_store = (self.record != self.stored).then_some(self.storing.at);
        if next_store.is_some_and(|at| self.must_restart || at <= now) {
            return UpdateAction::Store(Box::new(self.record.clone()));
        }
        if self.must_restart {
            return UpdateAction::Restart;
        }
        let next_test = self.record.trial.as_ref().map(|_| self.contact.next_test);
        if next_test.is_some_and(|at| at <= now) && self.turn != RestartLockState::Held {
            return self.connection_test_action();
        }
        let Some(action) = self.step_toward_desired_releases(now) else { return self.step(now) };
        self.invalidate_restart_lock();
        let UpdateAction::Wait(until) = action else { return action };
        let report = self.obstacle.as_ref().map(|obstacle| obstacle.reported_from).filter(|at| *at > now);
        UpdateAction::Wait([until, next_store, next_test, report].into_iter().flatten().min())
    }

    fn connection_test_action(&self) -> UpdateAction {
        let needs_own_connection = |trial: &ReleaseTrial| trial.needs_own_connection && !trial.is_proven;
        UpdateAction::TestConnection {
            revision: self.assignment.as_ref().map_or(0, |assignment| assignment.revision),
            opens_connection: self.node.is_server
                && self.record.trial.as_ref().map_or(!self.is_outside_maintenance_window(), needs_own_connection),
        }
    }

    /// Whether the maintenance window forbids a restart, according to the hub's latest response.
    fn is_outside_maintenance_window(&self) -> bool {
        self.contact.last.is_some_and(|(_, contact)| match contact.restarts {
            RestartPermission::All => false,
            RestartPermission::UndoOnly => self.record.trial.is_none(),
            RestartPermission::Nobody => true,
        })
    }

    /// Whether the node is ready to restart into new releases, and is only waiting for its maintenance window.
    pub fn waits_for_maintenance_window(&self, now: Instant) -> bool {
        self.is_staged && *self.desired_releases() != self.launch.selection && self.next_window_check_at(now).is_some()
    }

    /// Returns when to ask the hub again whether the maintenance window has started. Returns `None` if the node is not
    /// waiting for the window. For example, a rollback to the confirmed releases never waits for it.
    fn next_window_check_at(&self, now: Instant) -> Option<Instant> {
        let waits = self.is_outside_maintenance_window()
            && now >= self.catch_up_until
            && *self.desired_releases() != self.record.confirmed;
        self.contact.last.filter(|_| waits).map(|(tested_at, _)| tested_at + self.trial_timeout() / 10)
    }

    /// Updates the trial of a new release from the results of the connection tests. There are three possible steps:
    ///
    /// - The node has reached the hub with the new release. The trial becomes *proven*, but the node can still roll
    ///   back.
    /// - The node has kept reaching the hub, and the hub says that the revision is stable. The release becomes
    ///   *confirmed*, which ends the trial.
    /// - The release has not reached the hub in time. The node rolls back.
    fn advance_release_trial(&mut self, now: Instant) {
        let Some(trial) = &self.record.trial else { return };
        let is_cut_off = self.contact.failures > 1;
        if is_cut_off && !trial.is_proven && now >= self.contact.since + trial.timeout() {
            return self.abandon_trial_and_roll_back();
        }
        let is_assigned = self.assignment.is_some() && *self.desired_releases() == trial.selection;
        let Some((tested_at, contact)) = self.contact.last.filter(|_| is_assigned) else { return };
        let contact_time = tested_at.saturating_since(self.contact.since);
        if trial.is_proven && contact.is_stable && contact_time >= self.probation_period() {
            self.record.confirm_trial(&self.node.configured_keys);
            // Discard the results of the connection tests, and test again. Before its next update, a server must know
            // whether it can connect to the hub directly. The latest tests did not check that: after the new release
            // first reached the hub, they all went through the site's leader.
            self.contact = HubReachability { since: now, next_test: now, ..HubReachability::default() };
        } else if contact_time >= connection_test_interval(self.trial_timeout()) {
            self.record.trial.iter_mut().for_each(|trial| (trial.is_proven, trial.starts) = (true, 0));
        }
    }

    fn probation_period(&self) -> Duration {
        ConfirmationTimeout::from(self.trial_timeout()).confirmation_delay()
    }

    fn abandon_trial_and_roll_back(&mut self) {
        let reason = format!("did not reach the hub for {}", format_ms(self.trial_timeout().as_secs() * 1000));
        self.record.mark_trial_failed(UpdateFailureCause::Uncertain, &reason);
        self.must_restart = true;
    }

    /// Takes the next step toward the desired releases. Returns `None` once the updater has decided to restart the
    /// agent.
    fn step_toward_desired_releases(&mut self, now: Instant) -> Option<UpdateAction> {
        let must_end_trial = self.must_roll_back();
        if !must_end_trial {
            if self.assignment.is_none() || *self.desired_releases() == self.launch.selection {
                self.obstacle = None;
                return Some(self.next_idle_action(None, now));
            }
            if let Some(action) = self.next_preparation_step(now) {
                return Some(action);
            }
        }
        if self.node.is_server && self.turn != RestartLockState::Held {
            return Some(if now < self.next_lock_request_at {
                UpdateAction::Wait(Some(self.next_lock_request_at))
            } else {
                UpdateAction::AcquireRestartLock
            });
        }
        self.switch_to(if must_end_trial { &self.record.confirmed } else { self.desired_releases() }.clone());
        None
    }

    /// Whether the node must roll back, because the hub no longer assigns the releases that the node is trying out.
    /// Returns `false` if the node is about to try out other new releases instead.
    fn must_roll_back(&self) -> bool {
        let has_successor = *self.desired_releases() != self.record.confirmed && self.record.failure.is_none();
        self.record.trial.as_ref().is_some_and(|trial| trial.selection != *self.desired_releases() && !has_successor)
    }

    /// Returns the next action that prepares the restart for an update, such as a download. Returns `None` if the node
    /// is ready to restart.
    fn next_preparation_step(&self, now: Instant) -> Option<UpdateAction> {
        match self.next_attempt_at().map(|at| at.max(self.staging.at).max(self.storing.at)) {
            Some(at) if at <= now => {}
            later => return Some(self.next_idle_action(later, now)),
        }
        if let (Ok(candidate), false) = (&self.target, self.is_staged) {
            // Free the restart lock before downloading the files. A download can take hours, and the other servers need
            // to restart meanwhile.
            let ends_turn = self.should_free_restart_lock() && self.next_lock_request_at <= now;
            return Some(if ends_turn {
                UpdateAction::FreeRestartLock
            } else {
                UpdateAction::Stage(Box::new(candidate.clone()))
            });
        }
        if let Some(at) = self.next_window_check_at(now) {
            return Some(if now < at { self.next_idle_action(Some(at), now) } else { self.connection_test_action() });
        }
        let has_contact = self.contact.last.is_some_and(|(at, _)| now < at + HUB_CONTACT_AGE_MAX);
        if has_contact || self.turn == RestartLockState::Held || *self.desired_releases() == self.record.confirmed {
            None
        } else if now < self.contact.next_test && self.contact.last.is_none() {
            Some(self.next_idle_action(Some(self.contact.next_test), now))
        } else {
            Some(self.connection_test_action())
        }
    }

    /// The earliest time for the next attempt to update the node. `None` if the node has given up after repeated
    /// failures.
    fn next_attempt_at(&self) -> Option<Instant> {
        match &self.record.failure {
            Some(ReleaseFailure { attempts, faults, .. })
                if *faults >= RELEASE_FAULTS_MAX || *attempts >= RELEASE_ATTEMPTS_MAX =>
            {
                None
            }
            None if self.launch.has_damaged_files => Some(self.failed_at),
            _ if *self.desired_releases() == self.record.confirmed => Some(self.failed_at + LAST_RESORT_MODE_DURATION),
            Some(ReleaseFailure { attempts, .. }) => {
                Some(self.failed_at + ConfirmationTimeout::from(self.trial_timeout()).bundle_retry_delay(*attempts))
            }
            None => Some(self.failed_at),
        }
    }

    /// Whether this server should free the restart lock now.
    ///
    /// A server takes the lock before it restarts for an update, and keeps it until the updated agent has reached the
    /// hub. After that, the server frees the lock unless it is sure that it does not hold it.
    fn should_free_restart_lock(&self) -> bool {
        let is_unproven =
            self.record.trial.is_some() && !self.stored.trial.as_ref().is_some_and(ReleaseTrial::has_reached_hub);
        self.turn != RestartLockState::NotHeld && self.assignment.is_some() && !is_unproven
    }

    /// Returns `UpdateAction::FreeRestartLock` if this server should free the restart lock now. Otherwise, returns
    /// `UpdateAction::Wait` with the deadline `until`, or with the time of the next attempt to free the lock if that is
    /// earlier.
    fn next_idle_action(&self, until: Option<Instant>, now: Instant) -> UpdateAction {
        match self.should_free_restart_lock().then_some(self.next_lock_request_at) {
            Some(at) if at <= now => UpdateAction::FreeRestartLock,
            retry => UpdateAction::Wait(until.into_iter().chain(retry).min()),
        }
    }

    fn switch_to(&mut self, selection: SelectedReleases) {
        let earlier = self.record.trial.take();
        let has_own_connection = self.contact.last.is_some_and(|(_, contact)| contact.has_own_connection);
        self.record.trial = (selection != self.record.confirmed).then(|| ReleaseTrial {
            selection,
            compatibility: earlier.as_ref().map_or(self.node.compatibility, |trial| trial.compatibility),
            timeout_seconds: self.trial_timeout().as_secs(),
            needs_own_connection: earlier.as_ref().map_or(has_own_connection, |trial| trial.needs_own_connection),
            is_proven: false,
            starts: 0,
        });
        (self.replaced_trial, self.must_restart) = (earlier, true);
    }

    fn record_blocker(&mut self, detail: String, reported_from: Instant) {
        let reported_from = self.obstacle.take().map_or(reported_from, |known| known.reported_from.min(reported_from));
        self.obstacle = Some(UpdateBlocker { detail, reported_from });
    }

    /// Records the result of [`UpdateAction::Stage`].
    pub fn record_staging_result(&mut self, result: Result<(), StagingError>, now: Instant) {
        match result {
            Ok(()) => (self.is_staged, self.obstacle, self.staging) = (true, None, RetrySchedule::AT_ONCE),
            Err(StagingError::Unusable(reason)) => {
                self.record.add_failure(self.desired_releases().clone(), UpdateFailureCause::Fault, &reason);
                self.clear_obsolete_failure();
                (self.failed_at, self.obstacle) = (now, None);
            }
            Err(error) => {
                let delay =
                    if matches!(error, StagingError::Interrupted(_)) { self.trial_timeout() } else { Duration::ZERO };
                self.record_blocker(error.to_string(), now + delay);
                self.staging.postpone(now);
            }
        }
    }

    /// Records the result of an attempt to reach the hub ([`UpdateAction::TestConnection`]). `None` means that the hub
    /// did not respond.
    pub fn record_connection_test(&mut self, result: Option<ConnectionTestResponse>, now: Instant) {
        let trial = self.record.trial.as_ref();
        // A server that waits for its maintenance window tests the connection to the hub only through the site's
        // leader. Before it updates, it must also know whether it can connect directly. So when the window has just
        // opened, discard this result and test again.
        let is_open = result.is_some_and(|contact| contact.restarts == RestartPermission::All);
        if is_open && self.node.is_server && trial.is_none() && self.is_outside_maintenance_window() {
            self.contact = HubReachability { since: now, next_test: now, ..HubReachability::default() };
            return;
        }
        let needs_own_connection = trial.is_some_and(|trial| trial.needs_own_connection && !trial.is_proven);
        let result = result.filter(|contact| contact.has_own_connection || !needs_own_connection);
        if result.is_some() != self.contact.last.is_some() {
            self.contact.since = now;
        }
        // The next lines choose the time of the next connection test. A node that has reached the hub with its new
        // release may have to wait for the rollout to end. That can take days, so the node tests less often meanwhile.
        let is_assigned = trial.is_some_and(|trial| trial.selection == *self.desired_releases());
        let is_waiting =
            trial.is_some_and(ReleaseTrial::has_reached_hub) && result.is_some_and(|it| !it.is_stable || !is_assigned);
        self.contact.next_test =
            now + if is_waiting { self.trial_timeout() / 2 } else { connection_test_interval(self.trial_timeout()) };
        self.contact.failures = if result.is_some() { 0 } else { self.contact.failures.saturating_add(1) };
        self.contact.last = result.map(|contact| (now, contact));
    }

    /// Records the result of this server's attempt to acquire the restart lock ([`UpdateAction::AcquireRestartLock`]).
    pub fn record_lock_result(&mut self, result: RestartLockResult, now: Instant) {
        self.turn =
            if result == RestartLockResult::Acquired { RestartLockState::Held } else { RestartLockState::Unknown };
        match result {
            RestartLockResult::Acquired => return self.obstacle = None,
            RestartLockResult::Busy => self.obstacle = None,
            RestartLockResult::Unsafe(down) => {
                let detail =
                    format!("waits for the servers {}, without which a restart would cost the quorum", down.join(", "));
                self.record_blocker(detail, now + self.trial_timeout() / 2);
            }
        }
        self.next_lock_request_at = now + RESTART_LOCK_POLL_INTERVAL;
    }

    /// Records the result of this server's attempt to free the restart lock ([`UpdateAction::FreeRestartLock`]).
    /// `has_ended` is true if the server's hold on the lock has ended, and false if the attempt has failed.
    pub fn record_unlock_result(&mut self, has_ended: bool, now: Instant) {
        match has_ended {
            true => self.turn = RestartLockState::NotHeld,
            false => {
                (self.turn, self.next_lock_request_at) = (RestartLockState::Unknown, now + RESTART_LOCK_POLL_INTERVAL)
            }
        }
    }

    /// Records the result of [`UpdateAction::Store`].
    pub fn record_disk_write_result(&mut self, result: Result<(), String>, now: Instant) {
        match result {
            Ok(()) => {
                (self.stored, self.store_error, self.storing) = (self.record.clone(), None, RetrySchedule::AT_ONCE)
            }
            // The write has failed, but the node can restart without it in two cases: it is going back to its confirmed
            // releases, or the new releases were already saved by an earlier write.
            //
            // In the first case, the record on disk may still name the releases that the node has just abandoned. The
            // supervisor will not start them while writes keep failing, because it must write the record before it
            // starts any unconfirmed release.
            Err(_) if self.must_restart && (self.record.trial.is_none() || self.record.trial == self.stored.trial) => {
                self.stored = self.record.clone();
            }
            Err(error) => {
                if std::mem::take(&mut self.must_restart) {
                    self.record.trial = self.replaced_trial.take();
                }
                self.invalidate_restart_lock();
                self.store_error = Some(StagingError::Shortage(error));
                self.storing.postpone(now);
            }
        }
    }
}
