//! Replaces damaged files: with an empty log that the cluster refills, or with the intact prefix of the log.
//!
//! Both kinds of repair keep the vote and set the damaged files aside. If the cluster has other voters, the log is
//! marked [`Integrity::Damaged`], which stops the server from voting until it has caught up.

use std::io;

use openraft::impls::leader_id_std::LeaderId;

use super::directory::{Dir, prefixed_directory};
use super::legacy::LegacyDirectory;
use super::manifest::{Manifest, ManifestContents};
use super::open::{OpenError, WithFileContext};
use super::rebuild::{DAMAGED_FILE_PREFIX, Phase, Rebuild};
use super::remains::SalvageableLog;
use super::{Bytes, DurableRoleState, Integrity, Op, StoredSnapshot};
use crate::record::{decode_entry, decode_snapshot_head, decode_vote, encode_log_id, encode_vote};
use crate::types::{LogId, Payload, SharedProposal, Vote};

/// A report of the log entries that salvage keeps and loses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SalvageReport {
    /// The term and index of the last entry that is kept; `None` if nothing can be kept.
    pub kept: Option<(u64, u64)>,
    /// The time of the last kept write, in milliseconds since the Unix epoch; `None` if that write is in the snapshot.
    pub kept_until_ms: Option<u64>,
    /// The first and last index of the entries that are known to be lost. Later entries may have left no trace.
    pub lost: Option<(u64, u64)>,
    /// Whether the cluster has other voters. If so, the server does not vote until it has caught up or is recovered.
    pub has_other_voters: bool,
}

impl SalvageReport {
    fn starting_at_snapshot(snapshot: Option<&(u64, StoredSnapshot)>) -> io::Result<SalvageReport> {
        let Some((_, snapshot)) = snapshot else { return Ok(SalvageReport::default()) };
        let meta = decode_snapshot_head(&snapshot.record)?.meta;
        let has_other_voters = meta.last_membership.voter_ids().count() > 1;
        Ok(SalvageReport { kept: meta.last_log_id.map(term_and_index), has_other_voters, ..SalvageReport::default() })
    }

    fn next_index(&self) -> u64 {
        self.kept.map_or(0, |(_, index)| index + 1)
    }

    /// Counts an entry as kept if it directly follows the intact prefix. An entry also counts as kept if it has a later
    /// term and replaces the last entries of the prefix.
    fn add(&mut self, bytes: &[u8]) -> io::Result<()> {
        let entry = decode_entry(bytes)?;
        if entry.log_id.index <= self.next_index() && Some(term_and_index(entry.log_id)) > self.kept {
            self.kept = Some(term_and_index(entry.log_id));
            if let Payload::Normal(SharedProposal(proposal)) = &entry.payload {
                self.kept_until_ms = Some(proposal.now_ms);
            }
        }
        if let Payload::Membership(membership) = &entry.payload {
            self.has_other_voters = membership.voter_ids().count() > 1;
        }
        Ok(())
    }

    fn with_entries_lost_up_to(self, newest_index: Option<u64>) -> SalvageReport {
        let first = self.next_index();
        SalvageReport { lost: newest_index.filter(|last| *last >= first).map(|last| (first, last)), ..self }
    }

    fn role_state_after_salvage(&self, before: DurableRoleState) -> DurableRoleState {
        DurableRoleState {
            integrity: if self.has_other_voters { Integrity::Damaged } else { Integrity::Intact },
            ..before
        }
    }
}

fn term_and_index(id: LogId) -> (u64, u64) {
    (id.leader_id.term, id.index)
}

/// Replaces the log with an empty log. `old` is the previous manifest; `None` if that manifest is lost.
pub(super) fn reset(dir: &Dir, old: Option<&ManifestContents>) -> Result<Manifest, OpenError> {
    let standing =
        DurableRoleState { integrity: Integrity::Damaged, ..old.map(|old| old.standing).unwrap_or_default() };
    commit(dir, Rebuild::begin(dir)?, old, standing)
}

/// Finds the intact prefix of the log. If `apply` is set and a prefix exists, replaces the log with that prefix.
pub(super) fn salvage(dir: &Dir, old: Option<&ManifestContents>, apply: bool) -> Result<SalvageReport, OpenError> {
    let standing = old.map(|old| old.standing).unwrap_or_default();
    let (mut plan, remains) = find_longest_intact_prefix(dir, old).at(dir.path(""))?;
    plan.has_other_voters = standing.has_other_voters.unwrap_or(plan.has_other_voters);
    if apply && plan.kept.is_some() {
        let mut rebuild = Rebuild::begin(dir)?;
        copy_salvaged_log(&remains, plan.next_index(), &mut rebuild).at(dir.path(""))?;
        commit(dir, rebuild, old, plan.role_state_after_salvage(standing))?;
    }
    Ok(plan)
}

/// Finds the longest intact prefix of the log. Searches the current files and, if a repair is in progress, also the
/// files that were set aside.
fn find_longest_intact_prefix(
    dir: &Dir,
    old: Option<&ManifestContents>,
) -> io::Result<(SalvageReport, SalvageableLog)> {
    let search = |dir: &Dir, lineage| {
        let remains = SalvageableLog::search(dir, lineage)?;
        let mut plan = SalvageReport::starting_at_snapshot(remains.snapshot.as_ref())?;
        remains.entries().try_for_each(|entry| plan.add(&entry?.1))?;
        io::Result::Ok((plan, remains))
    };
    let (mut plan, mut remains) = search(dir, old.map(|old| &old.lineage))?;
    let mut newest_index = remains.newest_index;
    if let Some(old) = old.filter(|old| old.standing.integrity == Integrity::Damaged) {
        let (earlier_plan, earlier) = search(&prefixed_directory(dir, DAMAGED_FILE_PREFIX), old.set_aside.as_ref())?;
        newest_index = newest_index.max(earlier.newest_index);
        if earlier_plan.kept > plan.kept {
            (plan, remains) = (earlier_plan, earlier);
        }
    }
    Ok((plan.with_entries_lost_up_to(newest_index), remains))
}

fn copy_salvaged_log(remains: &SalvageableLog, end: u64, rebuild: &mut Rebuild) -> io::Result<()> {
    if let Some((id, snapshot)) = &remains.snapshot {
        rebuild.copy_snapshot(*id, snapshot)?;
        let last = decode_snapshot_head(&snapshot.record)?.meta.last_log_id;
        rebuild.storage.write(last.map(|last| Op::Purge { up_to: last.index, record: encode_log_id(last) }))?;
    }
    rebuild.copy_entries(remains.entries().take_while(|entry| !matches!(entry, Ok((index, _)) if *index >= end)))
}

fn commit(
    dir: &Dir,
    mut rebuild: Rebuild,
    old: Option<&ManifestContents>,
    standing: DurableRoleState,
) -> Result<Manifest, OpenError> {
    let vote = recover_vote(dir, old).at(dir.path(""))?.map(Op::Vote);
    rebuild.storage.write(vote.into_iter().chain([Op::Standing(standing)])).at(dir.path(""))?;
    match old {
        // An earlier repair is unfinished. Keep the files that were set aside by that repair, because they may be the
        // last copy of the data. Discard the current files, whose contents came from a leader.
        Some(old) if old.standing.integrity == Integrity::Damaged => {
            rebuild.commit(Phase::Discard, old.set_aside.clone())
        }
        _ => rebuild.commit(Phase::SetAside, old.map(|old| old.lineage.clone())),
    }
}

/// Returns the stored vote. If that vote is lost, returns a vote in the newest term found in the files, so that the
/// server rejects deposed leaders.
fn recover_vote(dir: &Dir, old: Option<&ManifestContents>) -> io::Result<Option<Bytes>> {
    let leader_id = match old {
        Some(old) => old.vote.as_deref().map(decode_vote).transpose()?.map(|vote| vote.leader_id),
        None => {
            let remains = SalvageableLog::search(dir, None)?;
            let mut newest = SalvageReport::starting_at_snapshot(remains.snapshot.as_ref())?.kept;
            for entry in remains.entries() {
                newest = newest.max(Some(term_and_index(decode_entry(&entry?.1)?.log_id)));
            }
            newest.map(|(term, _)| LeaderId { term, voted_for: 0 })
        }
    };
    // Store the vote as uncommitted. With a committed vote for itself, the server would report itself as the leader.
    Ok(leader_id.map(|leader_id| encode_vote(&Vote { leader_id, committed: false })))
}

/// Salvages a directory of format 3 with a damaged journal, as [`salvage`] does for the current format. Applying the
/// salvage also migrates the directory.
pub(super) fn salvage_legacy(dir: &Dir, apply: bool) -> Result<SalvageReport, OpenError> {
    let legacy = LegacyDirectory::open(dir)?;
    let plan = find_legacy_intact_prefix(&legacy).at(dir.path(""))?;
    if apply && plan.kept.is_some() {
        let mut rebuild = Rebuild::begin(dir)?;
        legacy.copy_to(&mut rebuild).at(dir.path(""))?;
        rebuild
            .storage
            .write([Op::Standing(plan.role_state_after_salvage(DurableRoleState::default()))])
            .at(dir.path(""))?;
        rebuild.commit_migration(Phase::SetAside)?;
    }
    Ok(plan)
}

fn find_legacy_intact_prefix(legacy: &LegacyDirectory) -> io::Result<SalvageReport> {
    fn entries(ops: &[Op]) -> impl Iterator<Item = &(u64, Bytes)> {
        ops.iter().flat_map(|op| if let Op::Append(entries) = op { entries.as_slice() } else { &[] })
    }
    let mut plan = SalvageReport::starting_at_snapshot(legacy.snapshot.as_ref())?;
    legacy.entries()?.try_for_each(|entry| plan.add(&entry?.1))?;
    entries(&legacy.journaled).try_for_each(|(_, bytes)| plan.add(bytes))?;
    let lost = || legacy.gap.iter().flat_map(|(_, ops)| entries(ops));
    // Take `has_other_voters` from all entries, including the lost ones, because voters may have been added after the
    // gap in the journal.
    let mut whole = plan.clone();
    lost().try_for_each(|(_, bytes)| whole.add(bytes))?;
    plan.has_other_voters = whole.has_other_voters;
    Ok(plan.with_entries_lost_up_to(lost().map(|(index, _)| *index).max()))
}
