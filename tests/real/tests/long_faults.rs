//! Faults that outlast a session's TTL, with real processes. The simulator covers the variations.

use std::time::Duration;

use real::agent::Binary;
use real::long_faults::{Cluster, Fault, Target};

#[test]
fn locks_tokens_and_health_survive_a_paused_leader() {
    let violations = Cluster::start(Binary::Lictor, false).run(Fault::Pause, Target::Leader, Duration::from_secs(40));
    assert!(violations.is_empty(), "{violations:?}");
}

mod variations {
    use super::*;

    #[test]
    fn locks_tokens_and_health_survive_hung_disks() {
        let mut cluster = Cluster::start(Binary::Lictor, true);
        for target in [Target::Leader, Target::Follower, Target::AllServers] {
            let violations = cluster.run(Fault::HungDisk, target, Duration::from_secs(30));
            assert!(violations.is_empty(), "{target:?}: {violations:?}");
        }
    }
}
