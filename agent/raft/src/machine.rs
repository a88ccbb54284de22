//! openraft's state machine over `agent_core::state::apply`.
//!
//! The state machine owns the writable copy of the state. Each batch is applied, published once, and only then
//! acknowledged, so an acknowledged write is always visible in the [`Store`].

use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use agent_core::level::Level;
use agent_core::state::growth::StateGrowth;
use agent_core::state::{ApplyResult, Command, Proposal, State, apply};
use agent_core::store::Store;
use agent_core::watch::Topic;
use futures_util::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use parking_lot::{Mutex, MutexGuard};

use crate::disk::open::{BASE_FORMAT_VERSION, format_for_level};
use crate::disk::{Op, SnapshotData, WriteCompletion, snapshot_data};
use crate::locks::LockDelayClock;
use crate::restore_thread::RestoreThread;
use crate::snapshot::{SnapshotBuilder, SnapshotStore, run_blocking};
use crate::trace::TraceId;
use crate::types::{
    ApplyResponse, Entry, LogId, Payload, SharedProposal, Snapshot, SnapshotMeta, StoredMembership, TypeConfig,
};

/// Snapshots are paused during a restore, but must resume if the restore is abandoned. A restore counts as stalled once
/// this many other log entries have been applied since the last restore command.
const ENTRIES_UNTIL_RESTORE_STALLED: u64 = 10_000;

/// The state machine, which is the only writer of the replicated state.
pub struct StateMachine {
    store: Arc<Store>,
    state: State,
    reached: Arc<Mutex<SnapshotMeta>>,
    snapshots: SnapshotStore,
    pub(crate) lock_delays: Arc<LockDelayClock>,
    /// Whether the store is recording health check transitions. Recording starts with the first write after startup or
    /// a restore, even if that write changes no check.
    is_recording_transitions: bool,
    /// Whether one of the entries that are now being applied has deleted data while the disk was nearly full. Once the
    /// new state is published, the deletion is reported to the `CompactionMeter`, because a new snapshot may free
    /// space.
    has_shrunk: bool,
    restore_thread: RestoreThread,
    /// The log index of the most recent restore command.
    restore_index: u64,
    /// The highest disk format version that this state machine has submitted in an `Op::Format` since startup.
    format: u8,
}

impl StateMachine {
    pub(crate) fn new(store: Arc<Store>, snapshots: SnapshotStore) -> Self {
        StateMachine {
            store,
            state: State::default(),
            reached: Arc::default(),
            snapshots,
            lock_delays: Arc::new(LockDelayClock::new()),
            is_recording_transitions: false,
            has_shrunk: false,
            restore_thread: RestoreThread::default(),
            restore_index: 0,
            format: BASE_FORMAT_VERSION,
        }
    }

    /// The last applied log ID and membership, shared with the code that starts the machine.
    pub(crate) fn last_applied_handle(&self) -> Arc<Mutex<SnapshotMeta>> {
        self.reached.clone()
    }

    fn lock_last_applied(&self) -> MutexGuard<'_, SnapshotMeta> {
        self.reached.lock()
    }

    fn pause_or_resume_snapshots(&self) {
        let idle = self.lock_last_applied().last_log_id.map_or(0, |id| id.index.saturating_sub(self.restore_index));
        self.snapshots
            .meter
            .set_snapshots_paused(self.state.restoring.is_some() && idle < ENTRIES_UNTIL_RESTORE_STALLED);
    }

    /// Raises the disk format, so that versions of lictor that do not support `level` refuse the disk. Does not wait
    /// for the write, because a full disk must not stop reads. The disk stores the format before any later entry or
    /// snapshot.
    async fn raise_disk_format(&mut self, level: Level) {
        let format = format_for_level(level);
        if format > self.format {
            self.format = format;
            self.snapshots.disk.submit(Op::Format(format), WriteCompletion::ignore_result()).await;
        }
    }

    async fn apply_entry(&mut self, entry: Entry, touched: &mut BTreeSet<Topic>) -> io::Result<ApplyResponse> {
        self.lock_last_applied().last_log_id = Some(entry.log_id);
        match entry.payload {
            Payload::Blank => Ok(ApplyResponse(None)),
            Payload::Membership(membership) => {
                self.lock_last_applied().last_membership = StoredMembership::new(Some(entry.log_id), membership);
                Ok(ApplyResponse(None))
            }
            Payload::Normal(SharedProposal(proposal)) => {
                let index = entry.log_id.index;
                let now_ms = proposal.now_ms;
                let trace = TraceId(proposal.id);
                let is_restore = matches!(proposal.command, Command::Restore(_) | Command::Recover(_));
                if is_restore {
                    self.restore_index = index;
                }
                self.has_shrunk |= self.snapshots.meter.is_disk_nearly_full()
                    && proposal.command.state_growth(&self.state) == StateGrowth::Shrinks;
                let applied = match is_restore || self.state.restoring.is_some() {
                    true => self.apply_on_restore_thread(index, Arc::clone(&proposal)).await?,
                    false => apply(&mut self.state, index, &proposal),
                };
                self.lock_delays.with(|delays, now| delays.observe(now, &self.state, &proposal));
                tracing::debug!(request_id = trace.request_id(), index = applied.index, "applied a log entry");
                // Only count the changes, because they name keys, and the IDs of sessions and prepared queries.
                agent_core::trace!(trace_id = %trace, index = applied.index, changes = applied.changes.len(), "Raft write applied");
                touched.extend(applied.changes);
                if !applied.turns.is_empty() || !std::mem::replace(&mut self.is_recording_transitions, true) {
                    self.store.record_check_transitions(now_ms, applied.turns);
                }
                Ok(ApplyResponse(Some((applied.index, applied.reply))))
            }
        }
    }

    /// Applies a proposal off the async runtime, because the last chunk of a restore decodes a whole state.
    async fn apply_on_restore_thread(&mut self, index: u64, proposal: Arc<Proposal>) -> io::Result<ApplyResult> {
        let mut state = std::mem::take(&mut self.state);
        let work = move || {
            let applied = apply(&mut state, index, &proposal);
            (state, applied)
        };
        let (state, applied) = self.restore_thread.run(work).await?;
        if state.restoring.is_none() {
            self.restore_thread = RestoreThread::default();
        }
        self.state = state;
        Ok(applied)
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let SnapshotMeta { last_log_id, last_membership } = self.lock_last_applied().clone();
        Ok((last_log_id, last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut touched = BTreeSet::new();
        let mut answers: Vec<(ApplyResponder<TypeConfig>, ApplyResponse)> = Vec::new();
        while let Some(next) = Pin::new(&mut entries).next().await {
            let (entry, responder) = next?;
            let answer = self.apply_entry(entry, &mut touched).await?;
            answers.extend(responder.map(|responder| (responder, answer)));
        }
        let level = self.state.level();
        self.raise_disk_format(level).await;
        // Publishing a restored state (`Topic::Everything`) erases the store's history of health check transitions.
        // Clear the flag, so that the next write starts a new history.
        self.is_recording_transitions &= !touched.contains(&Topic::Everything);
        self.pause_or_resume_snapshots();
        self.store.publish(self.state.clone(), &Vec::from_iter(touched));
        if std::mem::take(&mut self.has_shrunk) {
            self.snapshots.meter.record_data_deletion();
        }
        answers.into_iter().for_each(|(responder, answer)| responder.send(answer));
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let meta = self.lock_last_applied().clone();
        self.snapshots.builder(meta, self.state.clone())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: SnapshotData) -> Result<(), io::Error> {
        let decoded = run_blocking({
            let data = data.clone();
            move || snapshot_data::decode(&*data)
        });
        let state = decoded.await??;
        self.raise_disk_format(state.level()).await;
        // Store the snapshot only after it has been decoded successfully.
        self.snapshots.store_received_snapshot(meta, &data).await?;
        self.state = state;
        self.lock_delays.with(|delays, now| delays.observe_snapshot(now, &self.state));
        *self.lock_last_applied() = meta.clone();
        self.pause_or_resume_snapshots();
        self.store.replace(self.state.clone());
        self.is_recording_transitions = false;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        self.snapshots.current().await
    }
}
