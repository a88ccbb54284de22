//! Elections and leases when the leader differs from its followers.

use tokio::time::sleep;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Starts three servers, and makes `a` the leader. The servers are returned in the order of their names.
async fn start_with_leader_a(wires: &Arc<TestNetwork>) -> Vec<Consensus> {
    let mut servers: Vec<_> = wires.start_three_servers().await.into_iter().map(|(server, _)| server).collect();
    servers.sort_by_key(id_of);
    servers[0].change_membership(&Change::Transfer(Some("a".into()))).await.unwrap();
    sleep(5 * SECOND).await;
    assert!(servers[0].leader_term().is_some());
    servers
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_gradually_gets_slow_is_replaced() {
    let wires = Arc::<TestNetwork>::default();
    let servers = start_with_leader_a(&wires).await;
    for ms in (1..=40).map(|step| 100 * step) {
        *wires.server_delay_ms.lock().unwrap() = ("a".into(), ms);
        sleep(5 * SECOND).await;
    }

    assert!(servers[1..].iter().any(|server| server.leader_term().is_some()));
    tokio::time::timeout(SECOND / 10, servers[1].write(put_command("k", 1))).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_death_of_a_slow_leader_is_noticed_as_soon_as_that_of_a_fast_one() {
    let wires = Arc::<TestNetwork>::default();
    let servers = start_with_leader_a(&wires).await;
    *wires.server_delay_ms.lock().unwrap() = ("a".into(), 500);
    sleep(30 * SECOND).await;
    assert!(servers[0].leader_term().is_some());

    wires.cut.lock().unwrap().insert("a".into());
    sleep(2 * SECOND).await;

    assert!(servers[1..].iter().any(|server| server.leader_term().is_some()));
}

#[tokio::test(start_paused = true)]
async fn a_fast_cluster_sends_no_probes() {
    let wires = Arc::<TestNetwork>::default();
    let _servers = start_with_leader_a(&wires).await;
    let before = wires.sent_count(Rpc::PreVote);

    sleep(60 * SECOND).await;

    assert_eq!(wires.sent_count(Rpc::PreVote), before);
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_entries_are_lost_steps_down() {
    let wires = Arc::<TestNetwork>::default();
    let servers = start_with_leader_a(&wires).await;
    *wires.black_hole.lock().unwrap() = "a".into();

    let stuck = tokio::time::timeout(8 * SECOND, servers[1].write(put_command("k", 1))).await.unwrap();

    assert_eq!(stuck.unwrap_err(), WriteError::Unknown);
    servers[1].write(put_command("k", 2)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_leader_trusts_only_the_lease_that_its_followers_grant() {
    let scaled = |percent: u64| {
        let [heartbeat, election_min, election_max] = [1, 3, 6].map(|ms| Duration::from_millis(ms * percent));
        RaftTiming { heartbeat, election_min, election_max }
    };
    for (follower_percent, has_lease) in [(50, false), (200, true)] {
        let wires = Arc::<TestNetwork>::default();
        let follower = scaled(follower_percent);
        wires.timings.lock().unwrap().extend([("a", scaled(200)), ("b", follower), ("c", follower)]);
        let servers = start_with_leader_a(&wires).await;
        wires.cut.lock().unwrap().insert("a".into());

        sleep(Duration::from_millis(300)).await;

        assert_eq!(servers[0].barrier(ReadMode::Lease).await.is_ok(), has_lease, "{follower_percent}");
    }
}
