//! Raft between this build and the binary in `LICTOR_PEER`, which defaults to this build.

use real::agent::{AGENT_TIMEOUT, Binary};
use real::pool::{Pool, PoolOptions, poll_until};

fn raft_index(pool: &Pool, place: usize, name: &str) -> u64 {
    let own = pool.get_json(place, "/v1/agent/self").expect("the agent responds");
    own["Stats"]["raft"][name].as_str().and_then(|index| index.parse().ok()).expect("an index")
}

#[test]
fn each_version_wins_an_election_and_sends_a_snapshot_to_the_other() {
    for (first, second) in [(Binary::Lictor, Binary::Peer), (Binary::Peer, Binary::Lictor)] {
        let config = "autopilot { cleanup_dead_servers = false }";
        let mut pool = Pool::start(&PoolOptions {
            servers: 3,
            binaries: &[first, second, second],
            config,
            ..PoolOptions::default()
        });
        let id = pool.get_json(0, "/v1/agent/self").unwrap()["Config"]["NodeID"].as_str().unwrap().to_owned();
        let transfer = |query: &str| {
            pool.request(1, "POST", &format!("/v1/operator/raft/transfer-leader{query}"), b"").unwrap().status == 200
        };
        for query in ["", &format!("?id={id}")] {
            poll_until(AGENT_TIMEOUT, "leadership transfer", || transfer(query).then_some(()));
        }

        let behind = raft_index(&pool, 0, "last_log_index");
        pool.kill(2);
        let value = "x".repeat(100_000);
        poll_until(4 * AGENT_TIMEOUT, "snapshot", || {
            (pool.put(1, "key", &value) && raft_index(&pool, 0, "last_snapshot_index") > behind + 1).then_some(())
        });
        poll_until(AGENT_TIMEOUT, "write", || pool.put(1, "key", "last").then_some(()));

        // Only the first server can win now, and it has purged the entries that the third one lacks.
        (0..2).for_each(|place| pool.kill(place));
        [0, 2].into_iter().for_each(|place| pool.start_agent(place));
        assert_eq!(poll_until(AGENT_TIMEOUT, "read", || pool.read_kv_value(2, "key", "")), "last");
        assert!(raft_index(&pool, 2, "last_snapshot_index") > behind);
    }
}
