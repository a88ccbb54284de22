//! The state machine for plugin upgrades: load the candidate, run it in a trial, then activate it.
//!
//! A candidate is rejected if it fails to load, fails in the trial, or reports a worse check status than the active
//! version in the same trial. After a rejection, the active version keeps running. A version that has been active before
//! needs no trial, because its worse status may be the truth. Versions are opaque values that are compared only for
//! equality.

use std::fmt::Display;

use agent_core::state::tables::Status;

/// An event in a rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RolloutEvent<V> {
    /// The plugin's source (for example a path or the servers) offers this version, so the agent should run it.
    Wanted(V),
    /// A version is ready to run.
    Loaded(V),
    /// A version could not be loaded.
    LoadFailed {
        /// The version that could not be loaded.
        version: V,
        /// Why loading failed, as shown to operators.
        reason: String,
    },
    /// One trial run of a new version ended. The trial was requested by `RolloutAction::Try`.
    Tried {
        /// The version.
        version: V,
        /// The reason to reject the version; `None` if the trial passed.
        fault: Option<String>,
    },
    /// The operator asked to retry the rejected version. It is loaded again the next time that the plugin's source
    /// offers it (`RolloutEvent::Wanted`).
    Retry {
        /// Whether to activate the version without comparing it with the active version.
        force: bool,
    },
}

/// An action for the driver to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RolloutAction<V> {
    /// Load the version.
    Load(V),
    /// Run every check once with this version and with the active version, without reporting the results.
    Try(V),
    /// Activate the version.
    Serve(V),
    /// Reject the new version. The active version keeps running.
    Reject {
        /// The version.
        version: V,
        /// Why the version is rejected, as shown to operators.
        reason: String,
    },
}

/// A version that is being loaded or tested.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CandidateVersion<V> {
    version: V,
    trials_passed: u32,
}

/// The versions of one plugin on one agent.
#[derive(Clone, Debug)]
pub struct Rollout<V> {
    trials: u32,
    serving: Option<V>,
    candidate: Option<CandidateVersion<V>>,
    refused: Option<(V, String)>,
    /// The version, if any, that is activated without trial runs.
    forced: Option<V>,
    /// The versions that have been active before.
    earlier: Vec<V>,
}

impl<V: Clone + PartialEq> Rollout<V> {
    /// Creates a rollout in which `serving` is the active version, if any. A new version must pass `trials` trial runs
    /// before it replaces an active version.
    pub fn new(serving: Option<V>, trials: u32) -> Self {
        Rollout { trials, serving, candidate: None, refused: None, forced: None, earlier: Vec::new() }
    }

    /// Restores the rejected version and the reason for its rejection, as saved before a restart.
    #[must_use]
    pub fn with_rejected_version(self, refused: Option<(V, String)>) -> Self {
        Rollout { refused, ..self }
    }

    /// Sets the versions that have been active before.
    pub fn set_earlier_versions(&mut self, earlier: Vec<V>) {
        self.earlier = earlier;
    }

    /// Whether `version` needs trial runs before it is activated. Trial runs compare it with the active version.
    pub fn needs_trial_runs(&self, version: &V) -> bool {
        self.serving.is_some() && self.forced.as_ref() != Some(version) && !self.earlier.contains(version)
    }

    /// The active version.
    pub fn active_version(&self) -> Option<&V> {
        self.serving.as_ref()
    }

    /// The candidate, and how many trials it has passed.
    pub fn candidate(&self) -> Option<(&V, u32)> {
        self.candidate.as_ref().map(|candidate| (&candidate.version, candidate.trials_passed))
    }

    /// Returns the last rejected version and the reason for the rejection. The rejection is remembered as long as the
    /// plugin's source still selects that version.
    pub fn last_rejection(&self) -> Option<(&V, &str)> {
        self.refused.as_ref().map(|(version, reason)| (version, reason.as_str()))
    }

    /// Processes an event. Events about a version that is no longer the candidate are ignored.
    pub fn step(&mut self, input: RolloutEvent<V>) -> Option<RolloutAction<V>> {
        match input {
            RolloutEvent::Wanted(version) => self.handle_wanted_version(version),
            RolloutEvent::Loaded(version) => {
                self.candidate_is(&version).then_some(())?;
                match self.needs_trial_runs(&version) && self.trials > 0 {
                    true => Some(RolloutAction::Try(version)),
                    false => self.activate_candidate(),
                }
            }
            RolloutEvent::Retry { force } => {
                self.forced = self.refused.take().map(|(version, _)| version).filter(|_| force);
                None
            }
            RolloutEvent::LoadFailed { version, reason } => self.reject_version(&version, reason),
            RolloutEvent::Tried { version, fault: Some(fault) } => self.reject_version(&version, fault),
            RolloutEvent::Tried { version, fault: None } => {
                let candidate = self.candidate.as_mut().filter(|candidate| candidate.version == version)?;
                candidate.trials_passed += 1;
                match candidate.trials_passed < self.trials {
                    true => Some(RolloutAction::Try(version)),
                    false => self.activate_candidate(),
                }
            }
        }
    }

    /// Handles `RolloutEvent::Wanted`: the plugin's source offers `version`.
    ///
    /// If that version was rejected, nothing happens. The rejection is forgotten when the source offers a different
    /// version, or when the operator requests a retry.
    fn handle_wanted_version(&mut self, version: V) -> Option<RolloutAction<V>> {
        self.forced.take_if(|forced| *forced != version);
        if self.serving.as_ref() == Some(&version) {
            (self.candidate, self.refused) = (None, None);
            return None;
        }
        if self.candidate_is(&version) || self.refused.as_ref().is_some_and(|(refused, _)| *refused == version) {
            return None;
        }
        self.refused = None;
        self.candidate = Some(CandidateVersion { version: version.clone(), trials_passed: 0 });
        Some(RolloutAction::Load(version))
    }

    fn candidate_is(&self, version: &V) -> bool {
        self.candidate.as_ref().is_some_and(|candidate| candidate.version == *version)
    }

    fn activate_candidate(&mut self) -> Option<RolloutAction<V>> {
        let version = self.candidate.take()?.version;
        self.serving = Some(version.clone());
        Some(RolloutAction::Serve(version))
    }

    fn reject_version(&mut self, version: &V, reason: String) -> Option<RolloutAction<V>> {
        self.candidate.take_if(|candidate| candidate.version == *version)?;
        self.refused = Some((version.clone(), reason.clone()));
        Some(RolloutAction::Reject { version: version.clone(), reason })
    }
}

/// Compares the results of one check under the active version and the candidate. Returns the reason to reject the
/// candidate, if any. The candidate is rejected if it failed while the active version did not, or if it reported a
/// worse status. An `Err` argument means that the run failed and returned no status.
pub fn reason_to_reject_check_plugin<E: Display>(
    check: &str,
    serving: Result<Status, E>,
    candidate: Result<Status, E>,
) -> Option<String> {
    match (serving, candidate) {
        (Err(_), _) => None,
        (Ok(_), Err(reason)) => Some(format!("a trial run of check {check:?} failed: {reason}")),
        (Ok(before), Ok(after)) if after > before => Some(format!(
            "a trial run of check {check:?} reported {}, but the active version reports {}",
            after.as_str(),
            before.as_str()
        )),
        (Ok(_), Ok(_)) => None,
    }
}

/// Returns a warning if a check that fails with the active version passes with the candidate. The candidate may have
/// repaired a false alarm, or may be blind to a true one.
pub fn warning_about_ended_alarm(check: &str, serving: Status, candidate: Status) -> Option<String> {
    (serving != Status::Passing && candidate == Status::Passing).then(|| {
        format!("check {check:?} passes with this version, but was {} with the previous one", serving.as_str())
    })
}

/// Returns the reason to reject a new version of a discoverer, if any. `serving` and `candidate` are the numbers of
/// services that the active and the new version found.
///
/// Discovery protocols lose packets, so different numbers are normal. The new version is rejected only if it fails
/// while the active version succeeds, or if it finds nothing while the active version finds services.
pub fn reason_to_reject_discoverer<E: Display>(
    block: &str,
    serving: Result<usize, E>,
    candidate: Result<usize, E>,
) -> Option<String> {
    match (serving, candidate) {
        (Ok(_), Err(reason)) => Some(format!("a trial run of the discover block {block:?} failed: {reason}")),
        (Ok(found @ 1..), Ok(0)) => Some(format!(
            "a trial run of the discover block {block:?} found no services, but the active version found {found}"
        )),
        _ => None,
    }
}

/// Returns the reason to reject a new version of a notifier, if any. `serving` and `candidate` are the results of a dry
/// run with the active and the new version.
pub fn reason_to_reject_notifier<E: Display>(
    block: &str,
    serving: Result<(), E>,
    candidate: Result<(), E>,
) -> Option<String> {
    serving
        .ok()
        .and(candidate.err())
        .map(|reason| format!("a trial run of the notify block {block:?} failed: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_discoverer_or_notifier_upgrade_that_stops_working_is_rejected() {
        fn crashed_result<T>() -> Result<T, String> {
            Err("crashed".to_owned())
        }
        for (serving, candidate, is_rejected) in [
            (Ok(3), Ok(2), false),
            (Ok(0), Ok(0), false),
            (crashed_result(), crashed_result(), false),
            (Ok(3), Ok(0), true),
            (Ok(0), crashed_result(), true),
        ] {
            assert_eq!(reason_to_reject_discoverer("lan", serving, candidate).is_some(), is_rejected);
        }
        assert_eq!(
            (
                reason_to_reject_notifier::<String>("ops", Ok(()), Ok(())),
                reason_to_reject_notifier("ops", crashed_result(), crashed_result())
            ),
            (None, None)
        );
        assert!(reason_to_reject_notifier("ops", Ok(()), crashed_result()).is_some());
    }

    fn rollout_with_active_version(version: u32, trials: u32) -> Rollout<u32> {
        let mut rollout = Rollout::new(None, trials);
        assert_eq!(rollout.step(RolloutEvent::Wanted(version)), Some(RolloutAction::Load(version)));
        assert_eq!(rollout.step(RolloutEvent::Loaded(version)), Some(RolloutAction::Serve(version)));
        rollout
    }

    fn trial_ended_event(version: u32, fault: Option<&str>) -> RolloutEvent<u32> {
        RolloutEvent::Tried { version, fault: fault.map(str::to_owned) }
    }

    #[test]
    fn a_plugin_version_is_activated_without_trial_runs_if_no_version_is_active() {
        assert_eq!(rollout_with_active_version(1, 3).active_version(), Some(&1));
    }

    #[test]
    fn a_new_version_is_activated_after_the_required_trial_runs_succeed() {
        let mut rollout = rollout_with_active_version(1, 2);
        assert_eq!(rollout.step(RolloutEvent::Wanted(2)), Some(RolloutAction::Load(2)));
        assert_eq!(rollout.step(RolloutEvent::Loaded(2)), Some(RolloutAction::Try(2)));
        assert_eq!(rollout.step(trial_ended_event(2, None)), Some(RolloutAction::Try(2)));
        assert_eq!(rollout.active_version(), Some(&1), "still the old one");
        assert_eq!(rollout.candidate(), Some((&2, 1)));
        assert_eq!(rollout.step(trial_ended_event(2, None)), Some(RolloutAction::Serve(2)));
        assert_eq!((rollout.active_version(), rollout.candidate()), (Some(&2), None));
    }

    #[test]
    fn a_new_version_is_activated_immediately_if_no_trial_runs_are_required() {
        let mut rollout = rollout_with_active_version(1, 0);
        rollout.step(RolloutEvent::Wanted(2));
        assert_eq!(rollout.step(RolloutEvent::Loaded(2)), Some(RolloutAction::Serve(2)));
    }

    #[test]
    fn a_version_that_has_been_active_needs_no_trial_runs() {
        for (version, expected) in [(1, RolloutAction::Serve(1)), (2, RolloutAction::Try(2))] {
            let mut rollout = rollout_with_active_version(3, 2);
            rollout.set_earlier_versions(vec![1]);
            rollout.step(RolloutEvent::Wanted(version));
            assert_eq!(rollout.step(RolloutEvent::Loaded(version)), Some(expected));
        }
    }

    #[test]
    fn a_failing_version_is_not_retried_and_the_old_version_stays_active() {
        for failure in
            [RolloutEvent::LoadFailed { version: 2, reason: "torn".to_owned() }, trial_ended_event(2, Some("torn"))]
        {
            let mut rollout = rollout_with_active_version(1, 2);
            rollout.step(RolloutEvent::Wanted(2));
            assert_eq!(rollout.step(failure), Some(RolloutAction::Reject { version: 2, reason: "torn".to_owned() }));
            assert_eq!((rollout.active_version(), rollout.last_rejection()), (Some(&1), Some((&2, "torn"))));
            assert_eq!(rollout.step(RolloutEvent::Wanted(2)), None, "the same version would fail again");
            assert_eq!(rollout.step(RolloutEvent::Wanted(3)), Some(RolloutAction::Load(3)));
            assert_eq!(rollout.last_rejection(), None);
        }
    }

    #[test]
    fn a_rejected_version_stays_rejected_after_a_restart_until_the_operator_retries_it() {
        for (force, expected) in [(false, RolloutAction::Try(2)), (true, RolloutAction::Serve(2))] {
            let mut rollout = Rollout::new(Some(1), 2).with_rejected_version(Some((2, "worse".to_owned())));
            assert_eq!(rollout.step(RolloutEvent::Wanted(2)), None);
            rollout.step(RolloutEvent::Retry { force });
            assert_eq!(rollout.step(RolloutEvent::Wanted(2)), Some(RolloutAction::Load(2)));
            assert_eq!(rollout.step(RolloutEvent::Loaded(2)), Some(expected));
            rollout.step(RolloutEvent::Wanted(3));
            assert_eq!(
                rollout.step(RolloutEvent::Loaded(3)),
                Some(RolloutAction::Try(3)),
                "force applies to one version"
            );
        }
    }

    #[test]
    fn requesting_another_version_abandons_the_version_being_loaded() {
        let mut rollout = rollout_with_active_version(1, 1);
        rollout.step(RolloutEvent::Wanted(2));
        assert_eq!(rollout.step(RolloutEvent::Wanted(3)), Some(RolloutAction::Load(3)));
        assert_eq!(rollout.step(RolloutEvent::Loaded(2)), None);
        assert_eq!(rollout.step(trial_ended_event(2, Some("late"))), None);
        assert_eq!(rollout.step(RolloutEvent::Loaded(3)), Some(RolloutAction::Try(3)));
    }

    #[test]
    fn requesting_the_active_version_again_cancels_a_pending_upgrade() {
        let mut rollout = rollout_with_active_version(1, 1);
        rollout.step(RolloutEvent::Wanted(2));
        assert_eq!(rollout.step(RolloutEvent::Wanted(1)), None);
        assert_eq!(rollout.candidate(), None);
        assert_eq!(rollout.step(RolloutEvent::Wanted(2)), Some(RolloutAction::Load(2)), "and it may come again");
    }

    #[test]
    fn a_plugin_upgrade_that_worsens_a_check_result_is_rejected() {
        use Status::{Critical, Passing, Warning};
        let failed = || Err("trapped".to_owned());
        for (serving, candidate, faulty) in [
            (Ok(Passing), Ok(Passing), false),
            (Ok(Passing), Ok(Warning), true),
            (Ok(Warning), Ok(Critical), true),
            (Ok(Critical), Ok(Passing), false),
            (Ok(Critical), failed(), true),
            (failed(), failed(), false),
            (failed(), Ok(Critical), false),
        ] {
            assert_eq!(
                reason_to_reject_check_plugin("web", serving.clone(), candidate.clone()).is_some(),
                faulty,
                "{serving:?} {candidate:?}"
            );
        }
    }
}
