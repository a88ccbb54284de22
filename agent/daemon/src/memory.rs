//! Monitors the process's memory against `limits.memory`, to shed load before the kernel kills the process.
//!
//! If a limit is set, memory is measured every second and after large inputs. [`agent_node_rules::pressure`] decides what to
//! shed; this module evicts caches and sets the load shedding level.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use agent_endpoints::Api;
use agent_node_rules::pressure::{CommitBudget, Level, MemoryPressure, ResidentMemory};
use agent_node_rules::shortage::Resource;
use agent_runtime::host_memory;
use tokio::time::{MissedTickBehavior, interval};

/// How often memory is measured.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the agent's memory usage below its limit.
pub struct MemoryMonitor {
    limit_bytes: u64,
    status: File,
    /// Open only if the kernel limits committed memory.
    meminfo: Option<File>,
    pressure: MemoryPressure,
    budget: CommitBudget,
}

impl MemoryMonitor {
    /// Takes the first measurement, so that the limit applies as soon as this returns. Returns `None`, and logs an
    /// error, if memory cannot be measured.
    pub fn start(limit_bytes: u64, api: &Api) -> Option<MemoryMonitor> {
        let status = File::open("/proc/self/status")
            .inspect_err(
                |error| tracing::error!(%error, "limits.memory has no effect: could not read /proc/self/status"),
            )
            .ok()?;
        let meminfo = host_memory::read().commit_limit.and_then(|_| File::open("/proc/meminfo").ok());
        let pressure = MemoryPressure::new(limit_bytes);
        let budget = CommitBudget::default();
        let mut monitor = MemoryMonitor { limit_bytes, status, meminfo, pressure, budget };
        monitor.measure(api);
        Some(monitor)
    }

    /// Repeats the measurement, and evicts caches while memory is short. Runs until the future is dropped.
    pub async fn run(mut self, api: Arc<Api>, forget_dns: impl Fn()) {
        let mut ticks = interval(MEASUREMENT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                () = api.shedding.wait_for_input_burst() => {}
            }
            self.measure(&api);
            if self.pressure.level() >= Level::Caches {
                api.evict_caches();
                forget_dns();
            }
        }
    }

    /// Measures memory and sets the load shedding level.
    fn measure(&mut self, api: &Api) {
        let (used_bytes, heap_bytes) = match read_text(&self.status).and_then(|text| parse_memory_use(&text)) {
            Ok(resident) => (
                resident.bytes_counted_toward_limit(self.limit_bytes),
                resident.total_bytes.saturating_sub(resident.file_bytes),
            ),
            Err(error) => {
                tracing::error!(%error, "could not measure the agent's memory usage for limits.memory");
                return;
            }
        };
        let charge = self.meminfo.as_ref().and_then(|meminfo| read_commit_charge(&self.status, meminfo));
        let heap_limit = charge.map(|(mapped, left)| self.budget.heap_limit(heap_bytes, mapped, left));
        // Mapped files are not charged, so the limit is as far away as that of the heap, in percent.
        let scaled = heap_limit.and_then(|limit| limit.saturating_mul(used_bytes).checked_div(heap_bytes));
        let limit_bytes = scaled.map_or(self.limit_bytes, |scaled| scaled.min(self.limit_bytes));
        self.pressure.set_limit(limit_bytes);
        // Responses have their own budget. Readers that stay within it must not make the agent reject writes.
        let responses = api.shedding.responses.used_bytes() as u64;
        let used_bytes = used_bytes.saturating_sub(responses.min(limit_bytes / 4));
        api.shedding.data.record_memory_use(used_bytes, limit_bytes);
        let Some(level) = self.pressure.record_memory_use(used_bytes) else { return };
        api.shedding.set_shedding_level(level);
        report_memory_shortage(api, level, limit_bytes);
        match level {
            Level::None => tracing::info!(
                used_bytes,
                limit_bytes,
                "memory usage has dropped well below limits.memory; no longer shedding load"
            ),
            Level::Caches | Level::BlockingQueries | Level::Requests => {
                tracing::warn!(used_bytes, limit_bytes, given_up = ?level, "memory usage is near limits.memory; shedding load");
            }
        }
    }
}

fn report_memory_shortage(api: &Api, level: Level, limit_bytes: u64) {
    if let Api::Server(server) = api {
        server.consensus.set_memory_shortage(level.rejects_state_growth());
    }
    let effect = match level {
        Level::None => None,
        Level::Caches => matches!(api, Api::Server(_)).then_some("new data"),
        Level::BlockingQueries => Some("new data and blocking queries"),
        Level::Requests => Some("most requests"),
    };
    let describe =
        |effect| format!("the agent is near its memory limit of {} MiB, and rejects {effect}", limit_bytes >> 20);
    api.shortages.set(Resource::Memory, effect.map(describe));
}

/// Reading from procfs does no disk I/O, so it does not block.
fn read_text(file: &File) -> io::Result<String> {
    let mut text = [0; 4096];
    let length = file.read_at(&mut text, 0)?;
    Ok(String::from_utf8_lossy(&text[..length]).into_owned())
}

/// Returns the size of this process's writable mappings, and how much more the kernel can commit.
fn read_commit_charge(status: &File, meminfo: &File) -> Option<(u64, u64)> {
    let text = read_text(status).ok()? + read_text(meminfo).ok()?.as_str();
    let bytes = |field| host_memory::field_bytes(&text, field);
    Some((bytes("VmData:")?, bytes("CommitLimit:")?.saturating_sub(bytes("Committed_AS:")?)))
}

/// Counts swapped pages as resident, because they return whenever the agent reads its state.
fn parse_memory_use(text: &str) -> io::Result<ResidentMemory> {
    let bytes = |field| host_memory::field_bytes(text, field);
    let total_bytes =
        bytes("VmRSS:").ok_or_else(|| io::Error::other("/proc/self/status does not report memory usage (VmRSS)"))?;
    // Linux has reported this field since version 4.5.
    Ok(ResidentMemory {
        total_bytes: total_bytes + bytes("VmSwap:").unwrap_or(0),
        file_bytes: bytes("RssFile:").unwrap_or(0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swapped_pages_count_toward_the_limit() {
        assert_eq!(parse_memory_use("VmRSS:\t 3 kB\nVmSwap:\t 4 kB\n").unwrap().total_bytes, 7 << 10);
    }

    #[test]
    fn resident_memory_is_read_from_procfs() {
        let resident = parse_memory_use(&read_text(&File::open("/proc/self/status").unwrap()).unwrap()).unwrap();
        assert!(resident.total_bytes > 100 << 10);
        assert!(resident.file_bytes > 0 && resident.file_bytes < resident.total_bytes, "{resident:?}");
    }
}
