//! The single path by which this agent proposes commands.
//!
//! This module holds back commands that older agents cannot read, records metrics, and generates proposal IDs and
//! timestamps.

use std::sync::Arc;
use std::time::Duration;

use agent_core::level::Level;
use agent_core::state::proposal_time::ProposalTime;
use agent_core::state::{ApplyResult, Command, Refusal, Reply};
use agent_core::store::Store;
use agent_raft::Consensus;
use agent_raft::consensus::WriteError;
use agent_raft::start::ProposalStampFn;
use agent_runtime::env::Env;
use agent_runtime::telemetry::{Counter, Metrics, RequestId, Timer};
use parking_lot::Mutex;

use crate::leader::levels::FeatureLevels;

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
    write(consensus, metrics, command).await
}

/// Proposes the command that raises the feature level. This is the only command that may exceed the current level.
///
/// # Errors
/// [`WriteError`].
pub async fn raise_feature_level(
    consensus: &Consensus,
    store: &Store,
    metrics: &Metrics,
    level: Level,
) -> Result<ApplyResult, WriteError> {
    write(consensus, metrics, agent_core::level::raise_level_command(&store.snapshot(), level)).await
}

async fn write(consensus: &Consensus, metrics: &Metrics, command: Command) -> Result<ApplyResult, WriteError> {
    let family = timer_metric_for(&command);
    let started = tokio::time::Instant::now();
    metrics.increment(Counter::Rpc);
    metrics.increment(Counter::RaftApply);
    let applied = consensus.write(command).await;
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

/// Returns a function that generates the ID and timestamp of each proposal. While a lock delay is active, the timestamp
/// ignores jumps of the wall clock.
pub fn id_and_timestamp_generator(env: Env, store: Arc<Store>) -> ProposalStampFn {
    let time = Mutex::new(ProposalTime::default());
    Arc::new(move || {
        // Put the request ID in the upper 64 bits of the proposal ID, because every server logs those bits as the
        // request ID.
        let request = RequestId::current().unwrap_or(RequestId(env.random.u64()));
        let id = (u128::from(request.0) << 64) | u128::from(env.random.u64());
        let matters = |now_ms| store.read(|state| state.has_any_lock_delay(now_ms));
        let mut time = time.lock();
        (id, time.timestamp(env.now(), env.clock.wall_ms(), matters))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use agent_core::state::State;
    use agent_core::state::tables::UnixMs;

    use super::*;
    use agent_runtime::env::Clock;

    struct SettableClock(AtomicU64);

    impl Clock for SettableClock {
        fn wall_ms(&self) -> UnixMs {
            self.0.load(Ordering::Relaxed)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_wall_clock_jump_does_not_end_a_lock_delay_early() {
        const TODAY_MS: UnixMs = 1_790_000_000_000;
        let clock = Arc::new(SettableClock(AtomicU64::new(5_000)));
        let real = Env::real();
        let env = Env::new(clock.clone(), real.random, real.network);
        let mut state = State::default();
        state.lock_delays.insert("key".to_owned(), 20_000);
        let stamp = id_and_timestamp_generator(env, Arc::new(Store::new(state)));
        assert_eq!(stamp().1, 5_000);

        clock.0.store(TODAY_MS, Ordering::Relaxed);
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(stamp().1, 15_000);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(stamp().1, TODAY_MS);
    }
}
