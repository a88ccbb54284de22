//! Decides when a problem becomes a finding, when the finding ends, and when the history is saved.
//!
//! A problem must last before it counts, so that a rolling restart causes none. A finding that returns needs longer to
//! end each time, which bounds its log lines, alerts and reports.
//!
//! A problem can list several names, such as those of the failed members. The names that begin together share a finding,
//! and later ones get another, so that an open finding hides no new failure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_compat::sort::CompactSort;
use agent_core::Instant;
use agent_core::backoff::Backoff;
use agent_core::state::tables::UnixMs;
use agent_core::token_bucket::{Rate, TokenBucket};
use serde::{Deserialize, Serialize};

use super::{Problem, ProblemIdentity, Severity};

/// The time between evaluations.
const INTERVAL: Duration = Duration::from_secs(60);

/// The time until the first evaluation, and between evaluations while a finding may be beginning or ending.
pub const SHORT_INTERVAL: Duration = Duration::from_secs(15);

const BEGIN_DELAY: Duration = Duration::from_secs(60);

/// How long a problem must be absent for its finding to end. It doubles with each return.
const END_DELAY: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(3600));

/// A finding that ended less than this long ago returns, instead of beginning anew.
const RETURN_WINDOW_MS: u64 = 6 * 3_600_000;

/// How long an ended finding is listed.
const HISTORY_MS: u64 = 7 * 24 * 3_600_000;

/// How often other agents learn a new message of a finding. Most messages contain a count or an age.
const REPORTED_MESSAGE_AGE_MAX: Duration = Duration::from_secs(3600);

const SAVE_RATE: Rate = Rate { per_second: 1.0 / 3600.0, burst: 6.0 };

const CURRENT_MAX: usize = 64;
/// The most findings of one list. The newest of them takes all further names.
const FINDINGS_PER_LIST_MAX: usize = 4;
/// A finding with more names begins anew after a restart.
const SAVED_NAMES_MAX: usize = 1000;
const ENDED_MAX: usize = 32;
const REPORTED_MAX: usize = 8;
const TEXT_BYTES_MAX: usize = 512;

/// A problem that has lasted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Finding {
    /// See [`Problem::finding_id`].
    #[serde(rename = "ID")]
    pub id: String,
    /// The problem, as it was last seen.
    #[serde(flatten)]
    pub problem: Problem,
    /// When the problem was first seen.
    pub since_ms: UnixMs,
    /// When the problem was first found absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<UnixMs>,
    /// How often it has begun since `since_ms`.
    pub count: u32,
}

/// The findings of one agent, as the data directory stores them.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SavedFindings {
    #[serde(flatten)]
    list: FindingList,
    /// The identity of each current finding that lists names, by its ID.
    #[serde(default)]
    identities: BTreeMap<String, ProblemIdentity>,
}

/// The findings of one agent, as `/v1/agent/findings` returns them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FindingList {
    /// False until the agent's first evaluation. `current` is then what its previous run has left.
    pub is_evaluated: bool,
    /// Critical findings come first.
    pub current: Vec<Finding>,
    /// The newest comes first.
    pub ended: Vec<Finding>,
}

/// A current finding, as a node sends it to its leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedFinding {
    /// The same on all nodes that have the finding.
    pub id: String,
    /// The problem.
    pub problem: Problem,
}

/// Bounds the findings that a node has sent.
pub fn limit_reported_findings(findings: &mut Vec<ReportedFinding>) {
    findings.truncate(REPORTED_MAX);
    for ReportedFinding { id, problem } in findings {
        limit_texts(problem);
        [id, &mut problem.check].into_iter().for_each(|name| name.truncate(name.floor_char_boundary(32)));
    }
}

fn limit_texts(problem: &mut Problem) {
    for text in [&mut problem.check, &mut problem.message, &mut problem.remedy] {
        *text = text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, " ");
    }
}

/// An event for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FindingChange {
    /// A finding has begun, or has become critical.
    Began(Problem),
    /// A finding has ended.
    Ended(Problem),
}

#[derive(Debug)]
struct CurrentFinding {
    finding: Finding,
    /// When the problem was first found absent.
    absent_since: Option<(Instant, UnixMs)>,
    /// The problem as other agents know it. `None` if the finding is from the previous run, and was not seen since.
    reported: Option<(Problem, Instant)>,
}

/// The findings of one agent.
#[derive(Debug, Default)]
pub struct FindingTracker {
    /// When each problem that is not a finding yet was first seen.
    candidates: BTreeMap<String, (Instant, UnixMs)>,
    /// The same for each listed name that no finding covers, by the ID of its list without any names.
    new_names: BTreeMap<String, BTreeMap<String, (Instant, UnixMs)>>,
    current: BTreeMap<String, CurrentFinding>,
    ended: Vec<Finding>,
    first_evaluation: Option<Instant>,
    has_unsaved_change: bool,
    /// Whether a change would be lost in a power cut. A problem that the agent has had from its start is found again.
    needs_save: bool,
    saves: TokenBucket,
}

impl FindingTracker {
    /// Continues from the list that the previous run has saved.
    pub fn resume(SavedFindings { list, mut identities }: SavedFindings) -> FindingTracker {
        let FindingList { current, mut ended, .. } = list;
        ended.truncate(ENDED_MAX);
        let entry = |mut finding: Finding| {
            finding.problem.identity = identities.remove(&finding.id).unwrap_or_default();
            (finding.id.clone(), CurrentFinding { finding, absent_since: None, reported: None })
        };
        FindingTracker { current: current.into_iter().take(CURRENT_MAX).map(entry).collect(), ended, ..Self::default() }
    }

    /// Takes the problems of one evaluation, of which the critical ones come first.
    pub fn update(&mut self, now: Instant, wall_ms: UnixMs, problems: Vec<Problem>) -> Vec<FindingChange> {
        self.first_evaluation.get_or_insert(now);
        let mut present = BTreeMap::new();
        let mut new_names = std::mem::take(&mut self.new_names);
        for problem in problems.into_iter().take(CURRENT_MAX) {
            let parts = match problem.identity.listed.is_empty() {
                true => vec![(problem.finding_id(), problem)],
                false => self.split_list(now, wall_ms, &problem, &mut new_names),
            };
            for (id, mut problem) in parts {
                limit_texts(&mut problem);
                present.entry(id).or_insert(problem);
            }
        }
        self.candidates.retain(|id, _| present.contains_key(id));
        let mut changes = self.end_absent_findings(now, wall_ms, &present);
        changes.extend(present.into_iter().filter_map(|(id, problem)| self.observe(now, wall_ms, id, problem)));
        self.ended.retain(|it| it.ended_ms.is_some_and(|at| wall_ms.saturating_sub(at) < HISTORY_MS));
        self.ended.truncate(ENDED_MAX);
        changes
    }

    /// Divides the names that `problem` lists among its findings, and returns each part with its finding's ID.
    /// `known_names` is the previous value of `new_names`.
    fn split_list(
        &mut self,
        now: Instant,
        wall_ms: UnixMs,
        problem: &Problem,
        known_names: &mut BTreeMap<String, BTreeMap<String, (Instant, UnixMs)>>,
    ) -> Vec<(String, Problem)> {
        let is_of_list = |it: &&Finding| it.problem.identity.is_same_list(&problem.identity);
        let mut findings = Vec::from_iter(self.current.values().map(|entry| &entry.finding).filter(is_of_list));
        findings.compact_sort_by_key(|finding| finding.since_ms);
        let mut uncovered: BTreeSet<&String> = problem.identity.listed.iter().collect();
        let mut parts: Vec<(String, Vec<String>)> = Vec::new();
        for Finding { id, problem, .. } in findings {
            let names = problem.identity.listed.iter().filter(|name| uncovered.remove(name));
            parts.push((id.clone(), names.cloned().collect()));
        }
        let id_of = |names: &[String]| problem.listing_only(names.to_vec()).finding_id();
        let known = known_names.remove(&id_of(&[])).unwrap_or_default();
        let first_seen = |name: &String| (name.clone(), known.get(name).copied().unwrap_or((now, wall_ms)));
        let (lasting, recent): (BTreeMap<_, _>, BTreeMap<_, _>) =
            uncovered.into_iter().map(first_seen).partition(|(_, (since, _))| now >= *since + BEGIN_DELAY);
        if !recent.is_empty() {
            self.new_names.insert(id_of(&[]), recent);
        }
        if let Some(earliest) = lasting.values().min().copied() {
            let names: Vec<String> = lasting.into_keys().collect();
            match parts.get_mut(FINDINGS_PER_LIST_MAX - 1) {
                Some((_, newest)) => newest.extend(names),
                None => {
                    self.candidates.insert(id_of(&names), earliest);
                    parts.push((id_of(&names), names));
                }
            }
        }
        parts.retain(|(_, names)| !names.is_empty());
        parts.into_iter().map(|(id, names)| (id, problem.listing_only(names))).collect()
    }

    fn end_absent_findings(
        &mut self,
        now: Instant,
        wall_ms: UnixMs,
        present: &BTreeMap<String, Problem>,
    ) -> Vec<FindingChange> {
        let has_ended = |id: &String, entry: &mut CurrentFinding| {
            entry.absent_since = entry.absent_since.or(Some((now, wall_ms))).filter(|_| !present.contains_key(id));
            let delay = END_DELAY.delay_after_doublings(entry.finding.count.saturating_sub(1));
            entry.absent_since.is_some_and(|(since, _)| entry.reported.is_none() || now >= since + delay)
        };
        let mut changes = Vec::new();
        for (_, CurrentFinding { finding, absent_since, .. }) in self.current.extract_if(.., has_ended) {
            changes.push(FindingChange::Ended(finding.problem.clone()));
            self.ended.insert(0, Finding { ended_ms: absent_since.map(|(_, at_ms)| at_ms), ..finding });
            (self.has_unsaved_change, self.needs_save) = (true, true);
        }
        changes
    }

    fn observe(&mut self, now: Instant, wall_ms: UnixMs, id: String, problem: Problem) -> Option<FindingChange> {
        if let Some(CurrentFinding { finding, reported, .. }) = self.current.get_mut(&id) {
            let known_names: BTreeSet<&String> = finding.problem.identity.listed.iter().collect();
            let has_new_name = problem.identity.listed.iter().any(|name| !known_names.contains(name));
            let is_news = has_new_name || reported.as_ref().is_none_or(|(known, _)| problem.severity > known.severity);
            finding.problem = problem.clone();
            if is_news || reported.as_ref().is_some_and(|(_, at)| now >= *at + REPORTED_MESSAGE_AGE_MAX) {
                *reported = Some((problem.clone(), now));
            }
            return is_news.then_some(FindingChange::Began(problem));
        }
        let (since, since_ms) = *self.candidates.entry(id.clone()).or_insert((now, wall_ms));
        if now < since + BEGIN_DELAY || self.current.len() >= CURRENT_MAX {
            return None;
        }
        self.candidates.remove(&id);
        let is_earlier = |it: &mut Finding| {
            it.id == id && it.ended_ms.is_some_and(|at| wall_ms.saturating_sub(at) < RETURN_WINDOW_MS)
        };
        let earlier = self.ended.extract_if(.., is_earlier).next();
        let (since_ms, count) = earlier.map_or((since_ms, 1), |it| (it.since_ms, it.count.saturating_add(1)));
        let finding = Finding { id: id.clone(), problem: problem.clone(), since_ms, ended_ms: None, count };
        self.current.insert(id, CurrentFinding { finding, absent_since: None, reported: Some((problem.clone(), now)) });
        self.has_unsaved_change = true;
        self.needs_save |= Some(since) != self.first_evaluation;
        Some(FindingChange::Began(problem))
    }

    /// The time until the next evaluation.
    pub fn interval(&self) -> Duration {
        let has_candidates = !self.candidates.is_empty() || !self.new_names.is_empty();
        let is_changing = has_candidates && self.current.len() < CURRENT_MAX
            || self.current.values().any(|entry| entry.absent_since.is_some());
        if is_changing { SHORT_INTERVAL } else { INTERVAL }
    }

    /// All findings.
    pub fn list(&self) -> FindingList {
        let mut current = Vec::from_iter(self.current.values().map(|entry| entry.finding.clone()));
        current.compact_sort_by_key(|finding| (finding.problem.severity != Severity::Critical, finding.since_ms));
        FindingList { is_evaluated: self.first_evaluation.is_some(), current, ended: self.ended.clone() }
    }

    /// What [`FindingTracker::resume`] needs.
    pub fn saved(&self) -> SavedFindings {
        let all = self.current.iter().map(|(id, entry)| (id.clone(), entry.finding.problem.identity.clone()));
        let identities = all.filter(|(_, identity)| (1..=SAVED_NAMES_MAX).contains(&identity.listed.len())).collect();
        SavedFindings { list: self.list(), identities }
    }

    /// The findings for the leader, critical and then new ones first. They change rarely.
    pub fn reported(&self) -> Vec<ReportedFinding> {
        let mut newest_first = Vec::from_iter(&self.current);
        newest_first.compact_sort_by_key(|(_, entry)| std::cmp::Reverse(entry.finding.since_ms));
        let entries = newest_first.into_iter().filter_map(|(id, entry)| Some((id.clone(), entry.reported.clone()?.0)));
        let mut findings = Vec::from_iter(entries.map(|(id, problem)| ReportedFinding { id, problem }));
        findings.compact_sort_by_key(|finding| finding.problem.severity != Severity::Critical);
        findings.truncate(REPORTED_MAX);
        findings
    }

    /// Whether to save the list now. Report a successful write to [`FindingTracker::record_save`].
    pub fn is_save_due(&mut self, now: Instant) -> bool {
        self.needs_save && self.saves.try_take(SAVE_RATE, now)
    }

    /// Whether to save the list when the agent stops.
    pub fn has_unsaved_change(&self) -> bool {
        self.has_unsaved_change
    }

    /// Records that the list is on disk.
    pub fn record_save(&mut self) {
        (self.has_unsaved_change, self.needs_save) = (false, false);
    }
}

#[cfg(test)]
mod tests;
