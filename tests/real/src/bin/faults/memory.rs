//! Each agent's peak memory across restarts, as reported by Linux.

use std::fmt;
use std::fs;

use real::pool::Pool;

/// The limit on a server's peak anonymous memory, in KiB. During 30 minutes of load and faults, a server uses 18 MiB.
/// That memory holds its data, the log tail, requests in flight, and the batch and snapshot that it is writing. The
/// mapped part of the binary is excluded, because its size depends on the build.
const SERVER_MEMORY_MAX_KIB: u64 = 20 * 1024;

/// The limit on a client agent's peak anonymous memory, in KiB. A client agent uses 6.4 MiB.
const CLIENT_MEMORY_MAX_KIB: u64 = 7 * 1024;

/// The peak memory of each agent.
pub struct PeakMemoryTracker {
    servers: usize,
    most: Vec<MemoryUsage>,
}

/// Memory usage in KiB.
#[derive(Clone, Copy, Debug, Default)]
struct MemoryUsage {
    resident: u64,
    anonymous: u64,
}

impl PeakMemoryTracker {
    /// Creates a tracker with no samples.
    pub fn new(servers: usize, clients: usize) -> PeakMemoryTracker {
        PeakMemoryTracker { servers, most: vec![MemoryUsage::default(); servers + clients] }
    }

    /// Samples all running agents.
    pub fn sample_agents(&mut self, pool: &mut Pool) {
        for (place, most) in self.most.iter_mut().enumerate() {
            if !pool.is_up(place) {
                continue;
            }
            // An agent that has just exited has no status file.
            let status = fs::read_to_string(format!("/proc/{}/status", pool.agent(place).id())).unwrap_or_default();
            // Agents start through `ip netns exec`, so the process runs `ip` until it execs lictor.
            if status.starts_with("Name:\tlictor") {
                most.resident = most.resident.max(parse_proc_status_kib(&status, "VmHWM:"));
                most.anonymous = most.anonymous.max(parse_proc_status_kib(&status, "RssAnon:"));
            }
        }
    }

    fn budget_kib(&self, place: usize) -> u64 {
        if place < self.servers { SERVER_MEMORY_MAX_KIB } else { CLIENT_MEMORY_MAX_KIB }
    }

    fn agent_name(&self, place: usize) -> String {
        if place < self.servers { format!("s{}", place + 1) } else { format!("c{}", place + 1 - self.servers) }
    }

    /// Returns a message for each agent that exceeded its budget.
    pub fn budget_violations(&self) -> Vec<String> {
        let over = |(place, most): (usize, &MemoryUsage)| {
            let most = most.anonymous;
            let budget = self.budget_kib(place);
            (most > budget)
                .then(|| format!("{} had {most} KiB of its own, and {budget} are allowed", self.agent_name(place)))
        };
        self.most.iter().enumerate().filter_map(over).collect()
    }

    /// Returns a report with one line per agent.
    pub fn report(&self) -> String {
        let line = |(place, most): (usize, &MemoryUsage)| {
            let name = self.agent_name(place);
            let budget = self.budget_kib(place);
            let MemoryUsage { resident, anonymous } = most;
            format!("{name}: at most {resident} KiB resident, {anonymous} KiB of that its own, of {budget}\n")
        };
        self.most.iter().enumerate().map(line).collect()
    }
}

impl fmt::Display for PeakMemoryTracker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown: Vec<String> =
            self.most.iter().map(|most| format!("{:.1}", most.anonymous as f64 / 1024.0)).collect();
        write!(f, "MiB of their own at most: {}", shown.join(" "))
    }
}

fn parse_proc_status_kib(status: &str, name: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|line| line.trim().trim_end_matches(" kB").parse().ok()).unwrap_or(0)
}
