//! The invariants. They compare the keys, services and files of the shops with what the simulator and its operator did.
//! From the hub they take only its decisions: which revision is stable, and which gates have passed.

use std::collections::BTreeMap;
use std::ops::Range;

use agent_core::fleet::desired::RevisionId;
use agent_core::fleet::rollout::{Phase, Rollout};

use super::content::{FILE_NAME, Version};
use super::{Flaw, SITES, STAGE_WAIT, Stages};
use crate::trace::Trace;

/// The tolerance for recorded times, in microseconds. It covers a message in flight and a step of the simulation.
const TOLERANCE_US: u64 = 2_000_000;

/// The maximum number of crashes of one agent in an episode. An agent tries a revision 4 times in each of 3 attempts.
const CRASHES_MAX: u32 = 20;

/// The keys from the hub in a site's store.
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

/// How far the operator has got with a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RestoreStep {
    #[default]
    None,
    /// The hub is being restored, or was restored at this time. An update of the old hub may arrive until then.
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
    /// The first and the last time at which the till of a site ran a version.
    till_runs_us: BTreeMap<(Version, usize), Range<u64>>,
    /// The latest rollout's revision, phase and number of passed gates.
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
    pub fn has_keys_of_label(&self, site: usize) -> bool {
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

    /// Checks that a shop may change now.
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
        // An undo, a revert and a site without any revision do not wait for the window.
        let is_exempt = (goes_back || before.version.is_none()) && self.restore == RestoreStep::None;
        if self.closed_window.as_ref().is_some_and(is_closed) && !is_exempt {
            return Err(format!("window: site {site} changed from {before:?} to {after:?} outside its window"));
        }
        Ok(())
    }

    /// Checks that the template of a flawed revision has not rendered the key of a harmless one.
    pub fn observe_extra_file(&self, site: usize, content: &str) -> Result<(), String> {
        match self.flaw_of(content.parse().ok()) {
            Some(_) => Ok(()),
            None => Err(format!("mixing: a template of site {site} has rendered {content:?}, from another revision")),
        }
    }

    /// Checks that a gate passes only a harmless revision that a till has tested.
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
