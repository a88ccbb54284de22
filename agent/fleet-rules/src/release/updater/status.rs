//! What a node reports about its update.

use agent_core::Instant;
use agent_core::digest::Digest;
use agent_fleet_records::release::{AssignedReleases, RELEASE_PROBLEM_NAME_PREFIX, ReleasePart};

use super::Updater;
use crate::release::record::ReleaseTrial;
use crate::release::{LaunchMode, ReleaseAssignment, ReleaseUpdateStatus};

impl Updater {
    /// What the node reports to the site's leader.
    pub fn status(&self, now: Instant) -> ReleaseUpdateStatus {
        let Some(ReleaseAssignment { revision, ahead_of, releases, .. }) = &self.assignment else {
            return ReleaseUpdateStatus::default();
        };
        let runs_wanted = *self.desired_releases() == self.launch.selection && !self.must_restart;
        let detail = self.describe_release_problem(now);
        let is_settled =
            detail.is_some() || runs_wanted && self.stored.trial.as_ref().is_none_or(ReleaseTrial::has_reached_hub);
        let detail = detail.or_else(|| self.describe_withdrawn_release(releases));
        // A rollout looks for problems that a site did not have before, and compares them by name. Put a digest of the
        // assigned releases into the name, so that the failure of a new release is not mistaken for the failure of an
        // earlier one.
        let name = || {
            let texts = releases.agent.iter().chain(&releases.config).map(String::as_bytes);
            format!("{RELEASE_PROBLEM_NAME_PREFIX}{}", &Digest::of_chunks(texts).hex()[..8])
        };
        ReleaseUpdateStatus {
            revision: ahead_of.unwrap_or(*revision),
            is_settled,
            problem: detail.map(|detail| (name(), detail)),
        }
    }

    /// Returns the text of a problem if the hub has withdrawn a release that this node has already confirmed.
    ///
    /// This node keeps running that release, while other nodes may roll back. Without the reported problem, the site
    /// would look healthy although its nodes run different releases.
    fn describe_withdrawn_release(&self, assigned: &AssignedReleases) -> Option<String> {
        let mut withdrawn = ReleasePart::ALL.into_iter().filter(|part| assigned.get(*part).is_none());
        let release = withdrawn.find_map(|part| self.record.confirmed.get(part).as_ref())?;
        Some(format!("release {} is confirmed and cannot be withdrawn: assign it again, or a newer one", release.name))
    }

    fn describe_release_problem(&self, now: Instant) -> Option<String> {
        let wanted = self.desired_releases();
        let running = &self.launch.selection;
        let obstacle = self.obstacle.as_ref().filter(|obstacle| obstacle.reported_from <= now);
        let obstacle = self.store_error.as_ref().map(ToString::to_string).or(obstacle.map(|it| it.detail.clone()));
        let is_proven = wanted == running && self.record.trial.as_ref().is_some_and(ReleaseTrial::has_reached_hub);
        let reason = match (&self.target, obstacle, &self.record.failure, &self.launch.mode) {
            (Err(rejection), ..) => return Some(rejection.to_string()),
            (_, Some(detail), ..) => return Some(format!("{} {detail}", wanted.description())),
            (_, _, Some(failure), _) if !is_proven => &failure.reason,
            (_, _, _, LaunchMode::LastResort(reason)) if *wanted == self.record.confirmed => reason,
            _ => return None,
        };
        let outlook = match (wanted == running, self.next_attempt_at()) {
            (true, _) => "is trying it again".to_owned(),
            (false, Some(_)) if running.name() == wanted.name() => "runs only a part of it".to_owned(),
            (false, Some(_)) => format!("runs {}", running.description()),
            (false, None) => format!("runs {} until the next revision", running.description()),
        };
        Some(format!("{} {reason}; the node {outlook}", wanted.description()))
    }
}
