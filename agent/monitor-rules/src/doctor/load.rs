//! Checks of what slows an agent down or wears out its disk.

use std::time::Duration;

use super::Severity::Warning;
use super::kind::FindingKind;
use super::{Facts, Findings};

/// A healthy SD card needs a tenth of this.
const SLOW_FLUSH: Duration = Duration::from_millis(250);

/// Returns the bytes an hour that wear out a disk within about a year: 4 TB for a card, and 175 TB for an SSD.
pub fn write_rate_max(is_card: bool) -> u64 {
    if is_card { 500_000_000 } else { 20_000_000_000 }
}

pub(super) fn check_slowness(facts: &Facts, findings: &mut Findings<'_>) {
    if let Some(ratio) = facts.rates.cpu_wait_ratio {
        // Flushes seem slow too, because their thread waits as well.
        return findings.of(FindingKind::CpuStarvation).add(
            Warning,
            format!("The agent is starved of CPU: it waits {ratio} times as long for a CPU as it runs."),
            "Raise its CPU quota or weight (CPUQuota, CPUWeight, Nice), or stop the processes that fill this host.",
        );
    }
    if let Some(time) = facts.flush_time.filter(|time| *time >= SLOW_FLUSH) {
        findings.of(FindingKind::SlowDisk).add(
            Warning,
            format!(
                "The disk of the data directory is slow: a flush takes {} ms, and writes wait for it.",
                time.as_millis()
            ),
            "Stop other heavy I/O on that disk, and check the kernel log. A card that has become slow is often worn \
             out: replace it, or move data_dir.",
        );
    }
}

pub(super) fn check_wear(facts: &Facts, findings: &mut Findings<'_>) {
    let Some(bytes) = facts.rates.excessive_write_rate else { return };
    let source = match &facts.busiest_writer {
        Some(writer) => format!("Their main source: {writer}."),
        None => "The requests arrive at another server.".to_owned(),
    };
    findings.of(FindingKind::DiskWear).add(
        Warning,
        format!("Writes of {:.1} GB an hour wear out the disk. {source}", bytes as f64 / 1e9),
        "Make the caller write only when its data changes, or set limits.request_limits.write_rate. `lictor top` on each \
         server lists the callers.",
    );
}
