//! The single path by which this agent proposes commands.
//!
//! This module holds back commands that older agents cannot read, records metrics, and generates proposal IDs and
//! timestamps.

use std::sync::Arc;
use std::time::Duration;

use agent_core::state::catalog::ConditionalWrite;
use agent_core::state::tables::Index;
use agent_core::state::{ApplyResult, Command, Refusal, Reply, State};
use agent_core::store::Store;
use agent_raft::consensus::WriteError;
use agent_raft::start::ProposalStampFn;
use agent_raft::{Consensus, ReadMode};
use agent_runtime::env::{BoxFuture, Env};
use agent_runtime::telemetry::{Counter, Metrics, RequestId, Timer};
use tokio::time::Instant;

use crate::ServerError;
use crate::leader::levels::FeatureLevels;

/// How long a write of the catalog is repeated while concurrent writes change its records.
const CONFLICT_RETRY_TIME: Duration = Duration::from_secs(30);

type WriteFuture<'a> = BoxFuture<'a, Result<ApplyResult, WriteError>>;

/// How long a command waits for the leader to raise the datacenter's feature level to the one that the command needs.
/// This server asks the leader for that level through gossip.
const FEATURE_LEVEL_TIMEOUT: Duration = Duration::from_secs(10);

/// Proposes a command with [`Consensus::write`], and records metrics. Rejects the command if any agent is too old to
/// read it.
///
/// # Errors
/// [`WriteError`].
pub async fn propose(
    consensus: &Consensus,
    levels: &FeatureLevels,
    metrics: &Metrics,
    command: Command,
) -> Result<ApplyResult, WriteError> {
    propose_with(|command| consensus.write(command), levels, metrics, command).await
}

/// Proposes a command as [`propose`] does, with the given `write` function.
pub(crate) async fn propose_with<'a>(
    write: impl FnOnce(Command) -> WriteFuture<'a>,
    levels: &FeatureLevels,
    metrics: &Metrics,
    command: Command,
) -> Result<ApplyResult, WriteError> {
    let level = command.required_feature_level();
    if level > 0 && !levels.has_reached(level) {
        let reached = tokio::time::timeout(FEATURE_LEVEL_TIMEOUT, levels.try_reach_level(level)).await;
        if let Err(older) = reached.map_err(|_| WriteError::NoLeader)? {
            let reply = Reply::Refused(Refusal::Other(older.to_string()));
            return Ok(ApplyResult {
                index: levels.applied_raft_index(),
                reply,
                changes: Vec::new(),
                turns: Vec::new(),
            });
        }
    }
    measure_write(metrics, timer_metric_for(&command), write(command)).await
}

/// Writes to the catalog, on condition that `check` accepts the services and checks that the command replaces. `check`
/// gets the state, and the index of the last change to those records. It runs again if they change before the write is
/// applied. The caller must first pass [`Consensus::barrier`].
///
/// # Errors
/// The outer error is that of the write, and the inner error is that of `check`.
pub async fn propose_checked<E>(
    consensus: &Consensus,
    levels: &FeatureLevels,
    metrics: &Metrics,
    store: &Store,
    command: &Command,
    check: impl Fn(&State, Index) -> Result<(), E>,
) -> Result<Result<Reply, E>, ServerError> {
    let deadline = Instant::now() + CONFLICT_RETRY_TIME;
    let mut refused = None;
    loop {
        let state = store.snapshot();
        let prepared = ConditionalWrite::prepare(&state, command);
        if let Err(error) = check(&state, prepared.as_ref().map_or(0, |write| write.modify_index)) {
            return Ok(Err(error));
        }
        drop(state);
        let write = match (prepared, refused) {
            (Err(reply), _) => return Ok(Ok(reply)),
            // The records are unchanged, so the transaction was refused for a reason of its own.
            (Ok(write), Some((same, reply))) if write == same && matches!(command, Command::Txn(_)) => {
                return Ok(Ok(reply));
            }
            _ if Instant::now() >= deadline => return Err(ServerError::Conflict),
            (Ok(write), _) => write,
        };
        // The original command selects the feature level and the metrics.
        let applied = propose_with(|_| consensus.write(write.command.clone()), levels, metrics, command.clone());
        match write.original_reply(applied.await?.reply) {
            reply @ Reply::TxnRefused(_) if write.command != *command => refused = Some((write, reply)),
            reply => return Ok(Ok(reply)),
        }
        consensus.barrier(ReadMode::Lease).await?;
    }
}

pub(super) async fn measure_write(
    metrics: &Metrics,
    family: Option<Timer>,
    write: WriteFuture<'_>,
) -> Result<ApplyResult, WriteError> {
    let started = Instant::now();
    metrics.increment(Counter::Rpc);
    metrics.increment(Counter::RaftApply);
    let applied = write.await;
    let ms = started.elapsed().as_secs_f64() * 1000.0;
    if applied.is_ok() {
        metrics.record_duration(Timer::RaftCommit, ms);
    }
    if let Some(family) = family {
        metrics.record_duration(family, ms);
    }
    applied
}

fn timer_metric_for(command: &Command) -> Option<Timer> {
    match command {
        Command::Register(_) => Some(Timer::CatalogRegister),
        Command::Deregister { .. } => Some(Timer::CatalogDeregister),
        Command::Kv(_) => Some(Timer::KvsApply),
        Command::SessionCreate(_) | Command::SessionDestroy { .. } => Some(Timer::SessionApply),
        Command::Txn(_) => Some(Timer::TxnApply),
        Command::TombstoneReap { .. }
        | Command::Autopilot { .. }
        | Command::PluginChunk { .. }
        | Command::PluginSet { .. }
        | Command::PluginRemove { .. }
        | Command::Documents(_)
        | Command::ApplyBundle(_)
        | Command::Restore(_)
        | Command::Recover(_) => None,
    }
}

/// Returns a function that generates the ID and timestamp of each proposal.
pub fn id_and_timestamp_generator(env: Env) -> ProposalStampFn {
    Arc::new(move || {
        // Put the request ID in the upper 64 bits of the proposal ID, because every server logs those bits as the
        // request ID.
        let request = RequestId::current().unwrap_or(RequestId(env.random.u64()));
        let id = (u128::from(request.0) << 64) | u128::from(env.random.u64());
        (id, env.clock.wall_ms())
    })
}
