//! Elections, leases and writes when messages take long.

use openraft::raft::VoteResponse;
use tokio::time::sleep;

use super::*;
use crate::types::Vote;
use crate::wire::{VoteMessage, decode_message};

#[tokio::test(start_paused = true)]
async fn a_cluster_keeps_and_replaces_its_leader_when_a_round_trip_exceeds_the_lease() {
    let (wires, servers) = start_with_delay(1_500).await;
    let term = servers[0].stats().term;
    for server in servers.iter().cycle().take(9) {
        server.write(put_command("k", 1)).await.unwrap();
        server.barrier(ReadMode::Lease).await.unwrap();
    }
    assert_eq!(servers[0].stats().term, term);

    wires.cut.lock().unwrap().insert(id_of(&servers[0]));
    sleep(Duration::from_secs(30)).await;

    servers[1].write(put_command("k", 2)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_slow_link_does_not_extend_the_lease_of_reads() {
    let (wires, servers) = start_with_delay(300).await;
    wires.cut.lock().unwrap().insert(id_of(&servers[0]));

    sleep(RaftTiming::default().election_max * 3 / 4).await;

    assert!(servers[0].inner.has_current_contact());
    assert_eq!(servers[0].barrier(ReadMode::Lease).await, Err(crate::ReadError::NoLeader));
}

#[tokio::test(start_paused = true)]
async fn a_follower_votes_for_another_server_only_after_the_lease() {
    let (wires, servers) = start_with_delay(0).await;
    wires.cut.lock().unwrap().extend(servers.iter().map(id_of));
    let voter = &servers[1];
    let from = servers[2].inner.raft_id;
    let is_granted_after = async |ms| {
        sleep(Duration::from_millis(10)).await;
        sleep(Duration::from_millis(ms) - voter.last_contact().unwrap()).await;
        let request =
            VoteMessage { vote: Vote::new(99, from), last_log_id: voter.inner.log.newest_log_id(), is_transfer: false };
        let envelope = Envelope { cluster: 0, from, to: voter.inner.raft_id };
        let response = voter.handle(Rpc::Vote, &encode_with_envelope(envelope, &request)).await.unwrap();
        decode_message::<VoteResponse<TypeConfig>>(&response).unwrap().vote_granted
    };

    assert!(!is_granted_after(590).await);
    assert!(is_granted_after(610).await);
}

#[tokio::test(start_paused = true)]
async fn failover_on_a_fast_network_takes_one_lease_and_one_election_timeout() {
    for seed in 0..20 {
        crate::runtime::set_random_seed(seed << 32);
        let (wires, servers) = start_with_delay(0).await;
        wires.cut.lock().unwrap().insert(id_of(&servers[0]));

        sleep(2 * RaftTiming::default().election_max).await;

        assert!(servers[1..].iter().any(|server| server.leader_term().is_some()), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_ends_with_an_unknown_outcome_if_only_heartbeats_get_through() {
    let (wires, servers) = start_with_delay(0).await;
    wires.loses_entries.store(true, Ordering::Relaxed);

    let report = async {
        sleep(Duration::from_secs(2)).await;
        let links = servers[0].followers().into_iter().map(|follower| follower.link);
        links.filter(|link| link.error.is_some() && link.pending.unwrap().waited.as_secs() >= 1).count()
    };
    let (written, reported) = tokio::join!(servers[1].write(put_command("k", 1)), report);

    assert_eq!((written.unwrap_err(), reported), (WriteError::Unknown, 2));
}

#[tokio::test(start_paused = true)]
async fn the_condition_of_a_write_is_checked_again_only_after_an_election() {
    let (_wires, servers) = start_with_delay(0).await;
    let term = servers[0].current_term();
    let write = |holds| Consensus::with_write_condition(term, move || holds, servers[0].write(put_command("k", 1)));
    write(false).await.unwrap();

    servers[0].step_down().await.unwrap();

    assert_eq!(write(false).await.unwrap_err(), WriteError::NoLeader);
    write(true).await.unwrap();
}

/// Starts three servers, and lets them adapt to the delay. The leader is returned first.
async fn start_with_delay(ms: u64) -> (Arc<TestNetwork>, Vec<Consensus>) {
    let wires = Arc::<TestNetwork>::default();
    let mut servers: Vec<_> = wires.start_three_servers().await.into_iter().map(|(server, _)| server).collect();
    wires.delay_ms.store(ms, Ordering::Relaxed);
    sleep(Duration::from_secs(30)).await;
    servers.sort_by_key(|server| !server.leadership().is_self);
    (wires, servers)
}
