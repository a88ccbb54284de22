//! Runs the long faults of [`real::long_faults`] in an order and with durations that a seed selects.

use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use real::agent::Binary;
use real::long_faults::{Cluster, Fault, Target};

/// Injects faults for `length`, and returns the violations.
pub fn run(binary: Binary, length: Duration, seed: u64) -> Vec<String> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut violations = Vec::new();
    let targets = [Target::Leader, Target::Follower, Target::AllServers];
    let mut faults =
        [Fault::Pause, Fault::Isolation, Fault::HungDisk].map(|fault| targets.map(|target| (fault, target))).concat();
    faults.shuffle(&mut random);
    let mut cluster = Cluster::start(binary, true);
    let began = Instant::now();
    for (fault, target) in faults.into_iter().cycle().take_while(|_| began.elapsed() < length) {
        for range_ms in [1..4_000, 25_000..100_000] {
            let time = Duration::from_millis(random.random_range(range_ms));
            let what = format!("{binary:?}: {fault:?} of {target:?} for {time:.1?}");
            let found = cluster.run(fault, target, time);
            println!("{:>5} s  {what}, violations: {found:?}", began.elapsed().as_secs());
            violations.extend(found.iter().map(|violation| format!("{what}: {violation}")));
        }
    }
    cluster.write_logs(&std::env::temp_dir().join(format!("lictor-faults-logs/{binary:?}-{seed}")));
    violations
}
