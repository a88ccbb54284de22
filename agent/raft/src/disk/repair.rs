//! Replaces damaged files: with an empty log that the cluster refills, or with the intact prefix of the log.
//!
//! Both kinds of repair keep the vote and set the damaged files aside. If the cluster has other voters, the log is
//! marked [`LogIntegrity::Damaged`], which stops the server from voting until it has caught up.

use std::io;

use openraft::impls::leader_id_std::LeaderId;

use super::directory::{Dir, prefixed_directory};
use super::legacy::LegacyDirectory;
use super::manifest::{Manifest, ManifestContents};
use super::open::{OpenError, WithFileContext};
use super::rebuild::{DAMAGED_FILE_PREFIX, DirectoryRebuild, RebuildPhase};
use super::salvageable_log::SalvageableLog;
use super::{Bytes, LogIntegrity, LogRecoveryState, Op, StoredSnapshot};
use crate::record::{decode_entry, decode_snapshot_head, decode_vote, encode_log_id, encode_vote};
use crate::types::{LogId, Payload, SharedProposal, Vote};

/// Describes which log entries a salvage keeps, and which are lost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SalvageReport {
    /// The term and index of the last entry that is kept; `None` if nothing can be kept.
    pub kept: Option<(u64, u64)>,
    /// The time of the newest write among the kept entries, in milliseconds since the Unix epoch. `None` if no write
    /// after the snapshot is kept.
    pub kept_until_ms: Option<u64>,
    /// The first and last index of the entries that are known to be lost. Later entries may have left no trace.
    pub lost: Option<(u64, u64)>,
    /// Whether the cluster has other voters. If so, the server does not vote until it has caught up or an operator has
    /// run `operator raft recover`.
    pub has_other_voters: bool,
}

impl SalvageReport {
    fn from_snapshot(snapshot: Option<&(u64, StoredSnapshot)>) -> io::Result<SalvageReport> {
        let Some((_, snapshot)) = snapshot else { return Ok(SalvageReport::default()) };
        let meta = decode_snapshot_head(&snapshot.record)?.meta;
        let has_other_voters = meta.last_membership.voter_ids().count() > 1;
        Ok(SalvageReport { kept: meta.last_log_id.map(term_and_index), has_other_voters, ..SalvageReport::default() })
    }

    fn index_after_kept_entries(&self) -> u64 {
        self.kept.map_or(0, |(_, index)| index + 1)
    }

    /// Updates the report with the next entry that was found. The entry is kept in two cases:
    ///
    /// - It directly follows the last kept entry.
    /// - It overwrites a kept entry: it has an index that is already in use, but a later term than the last kept entry.
    ///   The kept entries from that index on are then dropped.
    fn add_entry(&mut self, bytes: &[u8]) -> io::Result<()> {
        let entry = decode_entry(bytes)?;
        if entry.log_id.index <= self.index_after_kept_entries() && Some(term_and_index(entry.log_id)) > self.kept {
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
        let first = self.index_after_kept_entries();
        SalvageReport { lost: newest_index.filter(|last| *last >= first).map(|last| (first, last)), ..self }
    }

    fn recovery_state_after_salvage(&self, before: LogRecoveryState) -> LogRecoveryState {
        LogRecoveryState {
            integrity: if self.has_other_voters { LogIntegrity::Damaged } else { LogIntegrity::Intact },
            ..before
        }
    }
}

fn term_and_index(id: LogId) -> (u64, u64) {
    (id.leader_id.term, id.index)
}

/// Replaces the log with an empty log. `old` is the previous manifest; `None` if that manifest is lost.
pub(super) fn reset_log(dir: &Dir, old: Option<&ManifestContents>) -> Result<Manifest, OpenError> {
    let standing =
        LogRecoveryState { integrity: LogIntegrity::Damaged, ..old.map(|old| old.standing).unwrap_or_default() };
    commit_repair(dir, DirectoryRebuild::begin(dir)?, old, standing)
}

/// Finds the intact prefix of the log. If `apply` is set and a prefix exists, replaces the log with that prefix.
pub(super) fn salvage(dir: &Dir, old: Option<&ManifestContents>, apply: bool) -> Result<SalvageReport, OpenError> {
    let standing = old.map(|old| old.standing).unwrap_or_default();
    let (mut plan, remains) = find_longest_intact_prefix(dir, old).at(dir.path(""))?;
    plan.has_other_voters = standing.has_other_voters.unwrap_or(plan.has_other_voters);
    if apply && plan.kept.is_some() {
        let mut rebuild = DirectoryRebuild::begin(dir)?;
        copy_salvaged_log(&remains, plan.index_after_kept_entries(), &mut rebuild).at(dir.path(""))?;
        commit_repair(dir, rebuild, old, plan.recovery_state_after_salvage(standing))?;
    }
    Ok(plan)
}

/// Finds the longest intact prefix of the log. Searches the current files. If a repair is in progress, also searches
/// the `damaged.*` files that the repair has kept.
fn find_longest_intact_prefix(
    dir: &Dir,
    old: Option<&ManifestContents>,
) -> io::Result<(SalvageReport, SalvageableLog)> {
    let search = |dir: &Dir, lineage| {
        let remains = SalvageableLog::from_directory(dir, lineage)?;
        let mut plan = SalvageReport::from_snapshot(remains.snapshot.as_ref())?;
        remains.entries().try_for_each(|entry| plan.add_entry(&entry?.1))?;
        io::Result::Ok((plan, remains))
    };
    let (mut plan, mut remains) = search(dir, old.map(|old| &old.lineage))?;
    let mut newest_index = remains.newest_index;
    if let Some(old) = old.filter(|old| old.standing.integrity == LogIntegrity::Damaged) {
        let (earlier_plan, earlier) = search(&prefixed_directory(dir, DAMAGED_FILE_PREFIX), old.set_aside.as_ref())?;
        newest_index = newest_index.max(earlier.newest_index);
        if earlier_plan.kept > plan.kept {
            (plan, remains) = (earlier_plan, earlier);
        }
    }
    Ok((plan.with_entries_lost_up_to(newest_index), remains))
}

fn copy_salvaged_log(remains: &SalvageableLog, end: u64, rebuild: &mut DirectoryRebuild) -> io::Result<()> {
    if let Some((id, snapshot)) = &remains.snapshot {
        rebuild.copy_snapshot(*id, snapshot)?;
        let last = decode_snapshot_head(&snapshot.record)?.meta.last_log_id;
        rebuild.storage.write(last.map(|last| Op::Purge { up_to: last.index, record: encode_log_id(last) }))?;
    }
    rebuild.copy_entries(remains.entries().take_while(|entry| !matches!(entry, Ok((index, _)) if *index >= end)))
}

fn commit_repair(
    dir: &Dir,
    mut rebuild: DirectoryRebuild,
    old: Option<&ManifestContents>,
    standing: LogRecoveryState,
) -> Result<Manifest, OpenError> {
    let vote = recover_vote(dir, old).at(dir.path(""))?.map(Op::Vote);
    rebuild.storage.write(vote.into_iter().chain([Op::RecoveryState(standing)])).at(dir.path(""))?;
    match old {
        // The log was already damaged once, and the server has not caught up since that repair. The `damaged.*` files
        // from then may be the last copy of its data, so keep them. The current files hold only what a leader has sent
        // since, so discard those instead.
        Some(old) if old.standing.integrity == LogIntegrity::Damaged => {
            rebuild.commit(RebuildPhase::Discard, old.set_aside.clone())
        }
        _ => rebuild.commit(RebuildPhase::SetAside, old.map(|old| old.lineage.clone())),
    }
}

/// Returns the stored vote. If that vote is lost, creates a vote for the newest term found in the files. The server
/// then still rejects leaders of earlier terms.
fn recover_vote(dir: &Dir, old: Option<&ManifestContents>) -> io::Result<Option<Bytes>> {
    let leader_id = match old {
        Some(old) => old.vote.as_deref().map(decode_vote).transpose()?.map(|vote| vote.leader_id),
        None => {
            let remains = SalvageableLog::from_directory(dir, None)?;
            let mut newest = SalvageReport::from_snapshot(remains.snapshot.as_ref())?.kept;
            for entry in remains.entries() {
                newest = newest.max(Some(term_and_index(decode_entry(&entry?.1)?.log_id)));
            }
            newest.map(|(term, _)| LeaderId { term, voted_for: 0 })
        }
    };
    // Store the vote as uncommitted. With a committed vote for itself, the server would report itself as the leader.
    Ok(leader_id.map(|leader_id| encode_vote(&Vote { leader_id, committed: false })))
}

/// Like [`salvage`], but for a directory in disk format 3 with a damaged journal. If the log is replaced, the directory
/// is also migrated to the current format.
pub(super) fn salvage_legacy_log(dir: &Dir, apply: bool) -> Result<SalvageReport, OpenError> {
    let legacy = LegacyDirectory::open(dir)?;
    let plan = plan_legacy_salvage(&legacy).at(dir.path(""))?;
    if apply && plan.kept.is_some() {
        let mut rebuild = DirectoryRebuild::begin(dir)?;
        legacy.copy_to(&mut rebuild).at(dir.path(""))?;
        rebuild
            .storage
            .write([Op::RecoveryState(plan.recovery_state_after_salvage(LogRecoveryState::default()))])
            .at(dir.path(""))?;
        rebuild.commit_migration(RebuildPhase::SetAside)?;
    }
    Ok(plan)
}

fn plan_legacy_salvage(legacy: &LegacyDirectory) -> io::Result<SalvageReport> {
    fn entries(ops: &[Op]) -> impl Iterator<Item = &(u64, Bytes)> {
        ops.iter().flat_map(|op| if let Op::Append(entries) = op { entries.as_slice() } else { &[] })
    }
    let mut plan = SalvageReport::from_snapshot(legacy.snapshot.as_ref())?;
    legacy.entries()?.try_for_each(|entry| plan.add_entry(&entry?.1))?;
    entries(&legacy.journaled).try_for_each(|(_, bytes)| plan.add_entry(bytes))?;
    let lost = || legacy.gap.iter().flat_map(|(_, ops)| entries(ops));
    // Entries after the damaged part of the journal may be readable, but they cannot be salvaged, so they count as
    // lost. One of them may have added voters, and `has_other_voters` must reflect that. So add them to a temporary
    // clone of `plan`, and copy only that flag back.
    let mut whole = plan.clone();
    lost().try_for_each(|(_, bytes)| whole.add_entry(bytes))?;
    plan.has_other_voters = whole.has_other_voters;
    Ok(plan.with_entries_lost_up_to(lost().map(|(index, _)| *index).max()))
}
