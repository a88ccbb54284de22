//! The invariant checks. They compare each site's KV keys, services and files with what the simulator and the simulated
//! operator have done. The checks rely on the hub only for the hub's own decisions: which revision is stable, and which
//! stages a rollout has passed.

use std::collections::BTreeMap;
use std::ops::Range;

use agent_core::state::bundle::RevisionId;
use agent_fleet_records::rollout::{Phase, Rollout};

use super::revisions::{FILE_NAME, Version};
use super::{FirstRolloutStage, RevisionFlaw, SITE_COUNT, STAGE_WAIT_TIME};
use crate::trace::Trace;

/// The tolerance for recorded times, in microseconds. It covers a message in flight and a step of the simulation.
const TIMING_TOLERANCE_US: u64 = 2_000_000;

/// How often one agent may crash during one `Episode`.
///
/// A site makes 3 attempts to apply a revision, and an agent starts 4 times in each attempt. That makes 12 crashes; the
/// rest of the limit is a margin.
const CRASHES_MAX: u32 = 20;

/// The keys that a site's store has received from the hub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ObservedKeys {
    pub version: Option<Version>,
    pub is_large: bool,
}

/// The observed state of one site: its KV keys from the hub, and the service version of each agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ObservedSite {
    pub keys: ObservedKeys,
    /// The revision that the site's server runs, or `None` while the server is down. The simulator reads it from the
    /// port of the server's registered service. The next field is the same for the site's client agent.
    pub server: Option<Version>,
    pub till: Option<Version>,
}

/// The operator's progress in restoring a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RestoreStep {
    #[default]
    None,
    /// The hub is being restored, or the operator has not yet confirmed the restore.
    ///
    /// Sites must not change in this state, but updates that the hub sent just before the restore may still be in
    /// flight. The value is the time until which such updates may arrive, in microseconds.
    Unconfirmed(u64),
    Confirmed,
}

#[derive(Debug, Default)]
pub(super) struct InvariantTracker {
    pub shops: [ObservedSite; SITE_COUNT],
    /// The flaw of each revision, if any, in the order of their `Version` numbers. The first entry is for version 1.
    flaws: Vec<Option<RevisionFlaw>>,
    revisions: BTreeMap<RevisionId, (Version, FirstRolloutStage)>,
    /// Whether each site has the label `size=large`.
    is_large: [bool; SITE_COUNT],
    /// For each revision (`Version`) and site: from when to when the site's client agent was seen running that
    /// revision.
    client_agent_runs_us: BTreeMap<(Version, usize), Range<u64>>,
    /// The revision, the phase and the number of passed gates of the latest rollout.
    progress: (RevisionId, Phase, usize),
    crashes: BTreeMap<String, u32>,
    closed_window: Option<(usize, Range<u64>)>,
    restore: RestoreStep,
}

impl InvariantTracker {
    pub fn start_episode(&mut self) {
        (self.crashes, self.closed_window, self.restore) = Default::default();
    }

    pub fn new_version(&mut self, flaw: Option<RevisionFlaw>) -> Version {
        self.flaws.push(flaw);
        self.flaws.len() as Version
    }

    pub fn flaw_of(&self, version: Option<Version>) -> Option<RevisionFlaw> {
        self.flaws[usize::from(version?) - 1]
    }

    pub fn record_revision(
        &mut self,
        revision: RevisionId,
        version: Version,
        stages: FirstRolloutStage,
    ) -> Result<(), String> {
        match self.revisions.insert(revision, (version, stages)) {
            Some(_) => Err(format!("numbering: the hub has used the revision number {revision} twice")),
            None => Ok(()),
        }
    }

    /// Whether a site's KV keys match its `size` label. A `large` site must have the key `LARGE_KEY`, and any other
    /// site must not have it.
    pub fn keys_match_size_label(&self, site: usize) -> bool {
        self.shops[site].keys.is_large == self.is_large[site]
    }

    /// Records that a site's `size` label switches between `small` and `large`. Returns whether the label is now
    /// `large`.
    pub fn record_site_label_change(&mut self, site: usize) -> bool {
        self.is_large[site] ^= true;
        self.is_large[site]
    }

    pub fn record_closed_maintenance_window(&mut self, site: usize, period_us: Range<u64>) {
        self.closed_window = Some((site, period_us));
    }

    pub fn record_restore_started(&mut self) {
        self.restore = RestoreStep::Unconfirmed(u64::MAX);
    }

    pub fn record_restore_finished(&mut self, now_us: u64) {
        self.restore = RestoreStep::Unconfirmed(now_us + TIMING_TOLERANCE_US);
    }

    pub fn record_restore_confirmed(&mut self) {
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

    /// Records the observed state of a site.
    ///
    /// Fails if the site's KV keys have changed at a forbidden time:
    /// - after a restore of the hub, before the operator has confirmed a revision
    /// - outside the site's maintenance window
    pub fn observe_site(&mut self, site: usize, seen: ObservedSite, now_us: u64) -> Result<(), String> {
        let before = std::mem::replace(&mut self.shops[site], seen).keys;
        let after = seen.keys;
        if let Some(version) = seen.till {
            self.client_agent_runs_us.entry((version, site)).or_insert(now_us..now_us).end = now_us;
        }
        if before == after {
            return Ok(());
        }
        let goes_back = after.version < before.version;
        if matches!(self.restore, RestoreStep::Unconfirmed(since_us) if goes_back || now_us > since_us) {
            return Err(format!("restore: site {site} changed from {before:?} to {after:?} without a confirmation"));
        }
        let is_closed = |(closed, period): &(usize, Range<u64>)| {
            *closed == site && (period.start + TIMING_TOLERANCE_US..period.end).contains(&now_us)
        };
        // A site normally changes only inside its maintenance window. There are two exemptions: the site gets its first
        // revision, or it goes back to an older revision. Neither applies if the hub was restored from a backup in the
        // current round of the simulation (`Episode`).
        let is_exempt = (goes_back || before.version.is_none()) && self.restore == RestoreStep::None;
        if self.closed_window.as_ref().is_some_and(is_closed) && !is_exempt {
            return Err(format!("window: site {site} changed from {before:?} to {after:?} outside its window"));
        }
        Ok(())
    }

    /// Checks that a client agent has not rendered the template of one revision with the keys of another. `content` is
    /// the content of the agent's file `EXTRA_FILE_NAME`.
    ///
    /// That file contains the value of `VERSION_KEY`, which identifies the revision that supplied the keys. Only
    /// revisions with a `RevisionFlaw` have the file's template. So if the file names a revision without a flaw, the
    /// template and the keys came from different revisions.
    pub fn check_revisions_are_not_mixed(&self, site: usize, content: &str) -> Result<(), String> {
        match self.flaw_of(content.parse().ok()) {
            Some(_) => Ok(()),
            None => Err(format!("mixing: a template of site {site} has rendered {content:?}, from another revision")),
        }
    }

    /// Checks that a rollout passes a stage's gate only if its revision has no flaw, and a client agent has run that
    /// revision for the stage's wait time.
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
            let run_us = self.client_agent_runs_us.get(&(*version, site));
            run_us.is_some_and(|run_us| {
                run_us.start + STAGE_WAIT_TIME.as_micros() as u64 <= run_us.end + TIMING_TOLERANCE_US
            })
        };
        let has_evidence = if let FirstRolloutStage::Site(site) = stages {
            has_tested(*site)
        } else {
            (0..SITE_COUNT).any(has_tested)
        };
        if has_evidence {
            return Ok(());
        }
        Err(format!(
            "evidence: a gate passed before a till had tested version {version}: {:?}",
            self.client_agent_runs_us
        ))
    }

    /// Checks that a site has the keys, services and `files` of the `stable` revision, and nothing else.
    pub fn check_site_runs_stable_revision(
        &self,
        site: usize,
        stable: RevisionId,
        files: &BTreeMap<String, String>,
    ) -> Result<(), String> {
        let version = self.revisions.get(&stable).map(|(version, _)| *version);
        let expected = ObservedSite {
            keys: ObservedKeys { version, is_large: self.is_large[site] },
            server: version,
            till: version,
        };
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
