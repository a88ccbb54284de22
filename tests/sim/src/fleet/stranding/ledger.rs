//! The invariant checks. They compare the shops' keys, services and files with the actions of the simulator and the
//! simulated operator. The checks rely on the hub only for the hub's own decisions: which revision is stable, and which
//! stage gates a rollout has passed.

use std::collections::BTreeMap;
use std::ops::Range;

use agent_core::fleet::desired::RevisionId;
use agent_core::fleet::rollout::{Phase, Rollout};

use super::content::{FILE_NAME, Version};
use super::{Flaw, SITES, STAGE_WAIT, Stages};
use crate::trace::Trace;

/// The tolerance for recorded times, in microseconds. It covers a message in flight and a step of the simulation.
const TOLERANCE_US: u64 = 2_000_000;

/// The maximum number of crashes of one agent in an episode. A site makes 3 attempts to apply a revision. In each
/// attempt, an agent runs the revision 4 times.
const CRASHES_MAX: u32 = 20;

/// The keys that a site's store has received from the hub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Keys {
    pub version: Option<Version>,
    pub is_large: bool,
}

/// What a shop runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ShopView {
    pub keys: Keys,
    /// The version of the service that each agent has registered; `None` while the agent is down.
    pub server: Option<Version>,
    pub till: Option<Version>,
}

/// The operator's progress in restoring a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RestoreStep {
    #[default]
    None,
    /// The hub is being restored, or the operator has not yet confirmed the restore. The field is the latest time, in
    /// microseconds, at which a site may still receive an update that the hub sent before the restore.
    Unconfirmed(u64),
    Confirmed,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub shops: [ShopView; SITES],
    /// The flaw of each version, starting with version 1.
    flaws: Vec<Option<Flaw>>,
    revisions: BTreeMap<RevisionId, (Version, Stages)>,
    /// Whether each site has the label `size=large`.
    is_large: [bool; SITES],
    /// The first and the last time at which a site's till ran a version, keyed by version and site.
    till_runs_us: BTreeMap<(Version, usize), Range<u64>>,
    /// The revision, the phase and the number of passed gates of the latest rollout.
    progress: (RevisionId, Phase, usize),
    crashes: BTreeMap<String, u32>,
    closed_window: Option<(usize, Range<u64>)>,
    restore: RestoreStep,
}

impl Ledger {
    pub fn start_episode(&mut self) {
        (self.crashes, self.closed_window, self.restore) = Default::default();
    }

    pub fn new_version(&mut self, flaw: Option<Flaw>) -> Version {
        self.flaws.push(flaw);
        self.flaws.len() as Version
    }

    pub fn flaw_of(&self, version: Option<Version>) -> Option<Flaw> {
        self.flaws[usize::from(version?) - 1]
    }

    pub fn record_revision(&mut self, revision: RevisionId, version: Version, stages: Stages) -> Result<(), String> {
        match self.revisions.insert(revision, (version, stages)) {
            Some(_) => Err(format!("numbering: the hub has used the revision number {revision} twice")),
            None => Ok(()),
        }
    }

    /// Whether a site has the keys that its label selects.
    pub fn keys_match_size_label(&self, site: usize) -> bool {
        self.shops[site].keys.is_large == self.is_large[site]
    }

    /// Records a change of a site's label, and returns whether the site is now large.
    pub fn toggle_size(&mut self, site: usize) -> bool {
        self.is_large[site] ^= true;
        self.is_large[site]
    }

    pub fn close_window(&mut self, site: usize, period_us: Range<u64>) {
        self.closed_window = Some((site, period_us));
    }

    pub fn start_restore(&mut self) {
        self.restore = RestoreStep::Unconfirmed(u64::MAX);
    }

    pub fn finish_restore(&mut self, now_us: u64) {
        self.restore = RestoreStep::Unconfirmed(now_us + TOLERANCE_US);
    }

    pub fn confirm_restore(&mut self) {
        self.restore = RestoreStep::Confirmed;
    }

    pub fn record_crash(&mut self, host: String) -> Result<(), String> {
        let crashes = self.crashes.entry(host).or_default();
        *crashes += 1;
        if *crashes > CRASHES_MAX {
            Err(format!("crashes: an agent keeps crashing: {:?}", self.crashes))
        } else {
            Ok(())
        }
    }

    /// Records what a shop runs. If the shop's keys have changed, checks that a change is allowed at this time.
    pub fn observe_shop(&mut self, site: usize, seen: ShopView, now_us: u64) -> Result<(), String> {
        let (before, after) = (std::mem::replace(&mut self.shops[site], seen).keys, seen.keys);
        if let Some(version) = seen.till {
            self.till_runs_us.entry((version, site)).or_insert(now_us..now_us).end = now_us;
        }
        if before == after {
            return Ok(());
        }
        let goes_back = after.version < before.version;
        if matches!(self.restore, RestoreStep::Unconfirmed(since_us) if goes_back || now_us > since_us) {
            return Err(format!("restore: site {site} changed from {before:?} to {after:?} without a confirmation"));
        }
        let is_closed = |(closed, period): &(usize, Range<u64>)| {
            *closed == site && (period.start + TOLERANCE_US..period.end).contains(&now_us)
        };
        // The maintenance window does not apply to an undo, to a revert, or to a site's first revision.
        let is_exempt = (goes_back || before.version.is_none()) && self.restore == RestoreStep::None;
        if self.closed_window.as_ref().is_some_and(is_closed) && !is_exempt {
            return Err(format!("window: site {site} changed from {before:?} to {after:?} outside its window"));
        }
        Ok(())
    }

    /// Checks that `content`, the content of a till's extra file, is the version of a flawed revision. Only flawed
    /// revisions render this file, so any other version means that the till mixed the template of one revision with the
    /// version key of another.
    pub fn observe_extra_file(&self, site: usize, content: &str) -> Result<(), String> {
        match self.flaw_of(content.parse().ok()) {
            Some(_) => Ok(()),
            None => Err(format!("mixing: a template of site {site} has rendered {content:?}, from another revision")),
        }
    }

    /// Checks that a revision passes a gate only if the revision is harmless and a till has tested it.
    pub fn observe_rollout(&mut self, rollout: &Rollout, trace: &Trace) -> Result<(), String> {
        let passed = if rollout.phase == Phase::Complete { rollout.stages.len() } else { rollout.stage };
        let progress = (rollout.to, rollout.phase, passed);
        if std::mem::replace(&mut self.progress, progress) == progress {
            return Ok(());
        }
        trace.note(format_args!("rollout: {progress:?}, failure: {:?}", rollout.failure));
        let Some((version, stages)) = self.revisions.get(&rollout.to).filter(|_| passed > 0) else { return Ok(()) };
        if let Some(flaw) = self.flaw_of(Some(*version)) {
            return Err(format!("outcome: a revision that {flaw:?} passed a gate"));
        }
        let has_tested = |site: usize| {
            let run_us = self.till_runs_us.get(&(*version, site));
            run_us.is_some_and(|run_us| run_us.start + STAGE_WAIT.as_micros() as u64 <= run_us.end + TOLERANCE_US)
        };
        let has_evidence = if let Stages::Site(site) = stages { has_tested(*site) } else { (0..SITES).any(has_tested) };
        if has_evidence {
            return Ok(());
        }
        Err(format!("evidence: a gate passed before a till had tested version {version}: {:?}", self.till_runs_us))
    }

    /// Checks that a shop has the keys, services and `files` of the `stable` revision, and nothing else.
    pub fn check_settled(
        &self,
        site: usize,
        stable: RevisionId,
        files: &BTreeMap<String, String>,
    ) -> Result<(), String> {
        let version = self.revisions.get(&stable).map(|(version, _)| *version);
        let expected =
            ShopView { keys: Keys { version, is_large: self.is_large[site] }, server: version, till: version };
        if self.shops[site] != expected {
            return Err(format!("convergence: site {site} runs {:?} instead of {expected:?}", self.shops[site]));
        }
        let expected: BTreeMap<_, _> =
            version.iter().map(|version| (FILE_NAME.to_owned(), version.to_string())).collect();
        if *files == expected {
            Ok(())
        } else {
            Err(format!("files: site {site} has {files:?} instead of {expected:?}"))
        }
    }
}
