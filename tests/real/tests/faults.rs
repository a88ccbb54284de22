//! Host, network and disk failures in a cluster of real processes. Each test checks one guarantee in one scenario.

#![expect(clippy::disallowed_types, reason = "processes run in real time")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use real::http::Connection;
use real::namespaces::FixedSizeDisk;
use real::pool::{Pool, PoolOptions, poll_until, repeat_for};
use rustix::process::Signal;
use serde_json::Value;

/// The maximum time from losing the leader to accepting writes again, if the first election succeeds.
const FAILOVER_DURATION_MAX: Duration = Duration::from_secs(3);

/// The longest election timeout at default timing. Each split vote adds one election timeout to a failover.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_millis(1200);

/// The timeout for every wait that has no limit of its own.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of writes during packet loss. It is enough for each connection between three servers to lose some
/// packets.
const WRITES_UNDER_PACKET_LOSS: usize = 30;

/// Gossip settings that mark a dead member as failed within a few seconds.
const QUICK_GOSSIP: &str = r#"gossip_lan { probe_interval = "200ms", probe_timeout = "100ms", suspicion_mult = 3 }"#;

/// Starts three servers at default timing.
fn start_three_servers() -> Pool {
    Pool::start(&PoolOptions { servers: 3, ..PoolOptions::default() })
}

/// Returns all servers except `one`.
fn other_servers(pool: &Pool, one: usize) -> Vec<usize> {
    pool.servers().filter(|place| *place != one).collect()
}

#[test]
fn writes_resume_within_3_seconds_of_killing_the_leader() {
    let mut pool = start_three_servers();
    let lost = pool.wait_for_agreed_leader();
    let others = other_servers(&pool, lost);
    assert!(pool.put(others[0], "before", "1"));
    let term = |pool: &Pool| -> u32 {
        let own = pool.get_json(others[0], "/v1/agent/self").expect("the agent responds");
        own["Stats"]["raft"]["term"].as_str().and_then(|term| term.parse().ok()).expect("a term")
    };
    let first_term = term(&pool);

    pool.kill(lost);
    let died = Instant::now();
    poll_until(WAIT_TIMEOUT, "acknowledged write", || pool.put(others[0], "after", "2").then_some(()));
    let took = died.elapsed();

    // Allow for split votes, because both followers sometimes time out at the same moment and vote for themselves.
    let split_votes = term(&pool) - first_term - 1;
    println!("writes were accepted again after {} ms and {split_votes} split votes", took.as_millis());
    assert!(
        split_votes <= 3 && took < FAILOVER_DURATION_MAX + split_votes * ELECTION_TIMEOUT_MAX,
        "{took:?}, {split_votes}"
    );
    assert_eq!(pool.read_kv_value(others[1], "before", "").as_deref(), Some("1"));
    pool.start_agent(lost);
    poll_until(WAIT_TIMEOUT, "leader that caught up", || {
        pool.read_kv_value(lost, "after", "&stale").filter(|value| value == "2")
    });
}

/// When a paused leader resumes, it briefly believes that it is still the leader, so it could serve stale reads.
#[test]
fn a_leader_that_was_paused_serves_no_stale_data_in_the_default_consistency_mode() {
    let mut pool = start_three_servers();
    let sleeper = pool.wait_for_agreed_leader();
    let others = other_servers(&pool, sleeper);
    assert!(pool.put(sleeper, "key", "old"));
    let connect = || pool.host(sleeper).connect().expect("the agent accepts connections");
    let mut asleep: Vec<Connection> = (0..20).map(|_| connect()).collect();

    pool.signal(sleeper, Signal::STOP);
    // These requests are queued, so they are the first that the paused leader handles when it resumes.
    for connection in &mut asleep {
        connection.send(b"GET /v1/kv/key?raw HTTP/1.1\r\nHost: agent\r\n\r\n").expect("the kernel takes it");
    }
    poll_until(WAIT_TIMEOUT, "acknowledged write", || pool.put(others[0], "key", "new").then_some(()));
    pool.signal(sleeper, Signal::CONT);

    let answers: Vec<(u16, String)> = asleep
        .iter_mut()
        .map(|asleep| asleep.read_response().expect("it answers"))
        .map(|it| (it.status, it.text()))
        .collect();
    assert!(answers.iter().all(|(status, text)| *status != 200 || text == "new"), "{answers:?}");
    poll_until(WAIT_TIMEOUT, "answer of the one that slept", || {
        pool.read_kv_value(sleeper, "key", "").filter(|value| value == "new")
    });
    // Poll until the resumed server is listed as alive. If the election was slow, the other servers have marked it as
    // failed. The resumed server refutes that status as soon as it learns of it.
    poll_until(WAIT_TIMEOUT, "member that is alive", || {
        pool.status_of(sleeper, others[0]).filter(|status| *status == "alive")
    });
}

#[test]
fn a_partitioned_follower_is_marked_as_failed_and_catches_up_when_the_network_heals() {
    let pool = Pool::start(&PoolOptions { servers: 3, config: QUICK_GOSSIP, ..PoolOptions::default() });
    let leader = pool.wait_for_agreed_leader();
    let others = other_servers(&pool, leader);
    let lost = others[0];
    let other = others[1];

    pool.network().cut_off(&[lost]);
    poll_until(WAIT_TIMEOUT, "failed member", || pool.status_of(lost, leader).filter(|status| *status == "failed"));
    for number in 0..100 {
        assert!(pool.put(other, &format!("meanwhile/{number}"), "1"), "two of three take writes");
    }
    assert_eq!(pool.read_kv_value(lost, "meanwhile/0", "&stale"), None);
    pool.network().heal();

    poll_until(WAIT_TIMEOUT, "member that is alive", || {
        pool.status_of(lost, leader).filter(|status| *status == "alive")
    });
    poll_until(WAIT_TIMEOUT, "follower that caught up", || pool.read_kv_value(lost, "meanwhile/99", "&stale"));
    assert_eq!(pool.read_kv_value(lost, "meanwhile/50", "").as_deref(), Some("1"), "and it answers default reads");
    assert_eq!(pool.wait_for_agreed_leader(), leader, "who comes back disturbs nobody");
}

#[test]
fn a_partitioned_leader_rejects_writes_and_default_consistency_reads() {
    let pool = start_three_servers();
    let lost = pool.wait_for_agreed_leader();
    let others = other_servers(&pool, lost);
    assert!(pool.put(lost, "key", "old"));

    pool.network().cut_off(&[lost]);
    let cut = Instant::now();
    let is_written =
        poll_until(WAIT_TIMEOUT, "acknowledged write", || pool.put(others[0], "key", "new").then(|| cut.elapsed()));
    println!("writes were accepted again {} ms after the leader was cut off", is_written.as_millis());
    // Send these requests concurrently, because each request waits for a leader until the RPC hold timeout expires.
    let ask = |head: &str, body: &str| {
        let mut connection = pool.host(lost).connect().expect("the agent accepts connections");
        let message = format!("{head} HTTP/1.1\r\nHost: agent\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        connection.send(message.as_bytes()).expect("the agent reads");
        connection
    };
    let reads = ["GET /v1/kv/key?raw", "GET /v1/kv/key?raw&consistent"].map(|head| ask(head, ""));
    let write = ask("PUT /v1/kv/key", "lost");
    for mut asked in reads.into_iter().chain([write]) {
        let answer = asked.read_response().expect("the agent answers");
        assert_eq!(answer.status, 500, "the smaller side knows nothing of the newer value and can't keep another");
    }
    assert_eq!(
        pool.read_kv_value(lost, "key", "&stale").as_deref(),
        Some("old"),
        "what is known to be old is answered"
    );
    pool.network().heal();

    poll_until(WAIT_TIMEOUT, "answer of the old leader", || {
        pool.read_kv_value(lost, "key", "").filter(|value| value == "new")
    });
    assert_eq!(pool.read_kv_value(others[1], "key", "").as_deref(), Some("new"));
}

/// A leader that can send but not receive must not prevent the followers from electing a new leader.
#[test]
fn a_leader_that_receives_no_packets_is_replaced() {
    let pool = start_three_servers();
    let deaf = pool.wait_for_agreed_leader();
    let others = other_servers(&pool, deaf);

    pool.network().drop_inbound(&[deaf]);
    let began = Instant::now();
    poll_until(WAIT_TIMEOUT, "acknowledged write", || pool.put(others[0], "key", "1").then_some(()));
    println!("writes were accepted again {} ms after the leader went deaf", began.elapsed().as_millis());
    pool.network().heal();
    poll_until(WAIT_TIMEOUT, "leader that follows", || pool.read_kv_value(deaf, "key", "&stale"));
}

/// Unanswered UDP probes are retried over TCP, so a firewall that blocks UDP does not make a member fail.
#[test]
fn a_member_without_udp_stays_alive() {
    let pool = Pool::start(&PoolOptions { servers: 3, clients: 2, config: QUICK_GOSSIP, ..PoolOptions::default() });
    let mute = 2;

    pool.network().block_udp(&[mute]);
    // Cut off each client agent in turn, and wait until it is marked as failed. During that wait, no server may be
    // marked as failed, including the one without UDP.
    for dead in pool.clients() {
        pool.network().cut_off(&[dead]);
        poll_until(WAIT_TIMEOUT, "failed member", || {
            for place in pool.servers() {
                let seen: Vec<_> = pool.servers().map(|member| pool.status_of(member, place)).collect();
                assert_eq!(seen, [Some("alive"); 3], "seen by {}", pool.name(place));
            }
            pool.status_of(dead, 0).filter(|status| *status == "failed")
        });
    }
}

/// This test covers only writes. `sim::gossip` tests how packet loss affects member health, because simulated losses
/// are reproducible.
#[test]
fn writes_succeed_with_20_percent_packet_loss() {
    let pool = start_three_servers();
    pool.network().enable_packet_loss();

    let mut slowest = Duration::ZERO;
    for number in 0..WRITES_UNDER_PACKET_LOSS {
        let began = Instant::now();
        poll_until(WAIT_TIMEOUT, "acknowledged write", || pool.put(number % 3, "key", "1").then_some(()));
        slowest = slowest.max(began.elapsed());
    }

    println!("{WRITES_UNDER_PACKET_LOSS} writes, the slowest in {} ms", slowest.as_millis());
}

/// Leases, elections, sessions and gossip use the monotonic clock.
#[test]
fn wall_clock_jumps_do_not_disrupt_the_cluster() {
    let pool = Pool::start(&PoolOptions { servers: 3, clocks: true, ..PoolOptions::default() });
    let leader = pool.wait_for_agreed_leader();
    let other = other_servers(&pool, leader)[0];
    let term = || pool.get_json(other, "/v1/agent/self").map(|about| about["Stats"]["raft"]["term"].clone());
    let before = term();
    // Wait until the node is in the catalog, because a session requires a registered node. A new leader announces
    // itself before it registers the nodes.
    let health = format!("/v1/health/node/{}", pool.name(other));
    poll_until(WAIT_TIMEOUT, "node in the catalog", || {
        pool.get_json(other, &health).filter(|it| it[0]["Status"] == "passing")
    });
    let created = pool.request(other, "PUT", "/v1/session/create", br#"{"TTL": "10s"}"#).expect("it answers").text();
    let session = serde_json::from_str::<Value>(&created).expect("JSON")["ID"].as_str().expect("an id").to_owned();
    assert!(pool.put(other, &format!("lock?acquire={session}"), "1"));

    for offset in ["+1d", "-1d", "+0"] {
        for place in [leader, other] {
            pool.set_clock(place, offset);
            repeat_for(Duration::from_millis(500), || assert!(pool.put(other, "key", offset), "{offset}"));
        }
    }

    let held = pool.get_json(leader, "/v1/kv/lock").expect("it answers");
    assert_eq!(held[0]["Session"].as_str(), Some(session.as_str()), "a session of ten seconds lives after three");
    assert_eq!(term(), before, "nobody had to be elected");
    assert!(pool.servers().all(|place| pool.status_of(place, other) == Some("alive")));
}

#[test]
fn requests_through_a_client_agent_never_fail_during_a_rolling_restart() {
    let mut pool = Pool::start(&PoolOptions { servers: 3, clients: 1, ..PoolOptions::default() });
    let client = pool.clients().start;
    let mut connection = pool.host(client).connect().expect("the agent accepts connections");
    let is_over = AtomicBool::new(false);

    thread::scope(|scope| {
        let user = scope.spawn(|| send_requests_until(&is_over, &mut connection));
        let end = StopOnDrop(&is_over);
        for place in pool.servers() {
            let written = format!("restarted/{place}");
            pool.terminate(place);
            assert!(pool.put(client, &written, "1"));
            pool.start_agent(place);
            poll_until(WAIT_TIMEOUT, "server that caught up", || pool.read_kv_value(place, &written, "&stale"));
            poll_until(WAIT_TIMEOUT, "member that is alive", || {
                pool.status_of(place, client).filter(|is| *is == "alive")
            });
            // Restart the next server only when the restarted server is healthy again.
            poll_until(WAIT_TIMEOUT, "healthy cluster", || pool.get_json(client, "/v1/operator/autopilot/health"));
        }
        drop(end);
        let (requests, failed) = user.join().expect("the user does not panic");
        println!("{requests} requests through a client while all servers were restarted, {} failed", failed.len());
        assert!(requests > 100 && failed.is_empty(), "{failed:#?}");
    });
}

/// A guard that stops the client thread on drop, even if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Writes and reads continuously. Returns the number of requests and the failures.
fn send_requests_until(is_over: &AtomicBool, connection: &mut Connection) -> (usize, Vec<String>) {
    let mut failed = Vec::new();
    let mut requests = 0;
    while !is_over.load(Ordering::Relaxed) {
        let value = requests.to_string();
        let asked = [
            ("PUT", "/v1/kv/rolling", value.as_bytes()),
            ("GET", "/v1/kv/rolling?raw", b""),
            ("GET", "/v1/health/service/consul", b""),
        ];
        for (method, path, body) in asked {
            requests += 1;
            match connection.request(method, path, body) {
                Ok(answer) if answer.status != 200 => failed.push(format!("{method} {path}: {}", answer.text())),
                Ok(answer) if path.ends_with("raw") && answer.text() != value => {
                    failed.push(format!("{method} {path}: {}, not {value}", answer.text()));
                }
                Ok(_) => {}
                Err(error) => failed.push(format!("{method} {path}: {error}")),
            }
        }
    }
    (requests, failed)
}

#[test]
fn a_server_with_a_full_disk_catches_up_without_a_restart() {
    let disk = FixedSizeDisk::mount_with_mib(32);
    let full = 0;
    let mut pool = Pool::start(&PoolOptions { servers: 3, disk: Some((full, &disk)), ..PoolOptions::default() });
    let other = 1;
    assert!(pool.put(other, "before", "1"));

    disk.fill();
    let value = "x".repeat(100_000);
    let (acknowledged, refused): (Vec<_>, Vec<_>) = (0..100)
        .map(|number| {
            let key = format!("full/{number}");
            let answer = pool.request(other, "PUT", &format!("/v1/kv/{key}"), value.as_bytes());
            (key, answer.map_or_else(|error| error.to_string(), |answer| answer.text()))
        })
        .partition(|(_, answer)| answer.trim() == "true");
    println!("{} of 100 writes were acknowledged while a disk filled up, not {refused:#?}", acknowledged.len());
    assert!(acknowledged.len() > 90, "the other two go on");
    pool.agent(full).wait_for_line("resource shortage");
    poll_until(WAIT_TIMEOUT, "a write that the full server forwards", || {
        pool.put(full, "forwarded", "1").then_some(())
    });
    assert_eq!(pool.read_kv_value(full, "forwarded", "").as_deref(), Some("1"));
    // The full server still responds to the probe, so the cause is not mistaken for the network.
    let report = poll_until(WAIT_TIMEOUT, "the leader's verdict", || {
        let report = pool.get_json(other, "/v1/agent/doctor")?.to_string();
        // The second verdict is that of a new leader, if the full server was leading.
        let verdicts = ["the last response to the leader", "has not responded to this leader"];
        verdicts.iter().any(|verdict| report.contains(verdict)).then_some(report)
    });
    assert!(!report.contains("does not respond to RPC"), "{report}");
    pool.request(full, "PUT", "/v1/agent/service/register", br#"{"Name": "late"}"#).expect("a response");
    poll_until(WAIT_TIMEOUT, "a service of the full server", || {
        pool.get_json(other, "/v1/catalog/service/late")?.get(0).cloned()
    });

    disk.remove_filler_file();
    for (key, _) in acknowledged {
        poll_until(WAIT_TIMEOUT, "acknowledged write on the server whose disk was full", || {
            pool.read_kv_value(full, &key, "&stale")
        });
        let answer = pool.request(other, "GET", &format!("/v1/kv/{key}?raw"), b"").expect("an answer");
        assert_eq!((answer.status, answer.body.len()), (200, value.len()), "{key}: {}", answer.text());
    }
}

#[test]
fn a_client_agent_leaves_a_paused_server_although_its_caller_cancels_each_request() {
    let config = r#"gossip_lan { probe_interval = "1m" }"#;
    let mut pool = Pool::start(&PoolOptions { servers: 3, clients: 1, config, ..PoolOptions::default() });
    poll_until(WAIT_TIMEOUT, "client that knows all servers", || {
        pool.servers().all(|server| pool.status_of(server, 3) == Some("alive")).then_some(())
    });
    for server in pool.servers() {
        // Pause only followers, so that no request waits for an election.
        poll_until(WAIT_TIMEOUT, "other leader", || {
            if pool.wait_for_agreed_leader() != server {
                return Some(());
            }
            let _ = pool.request(server, "POST", "/v1/operator/raft/transfer-leader", b"");
            None
        });
        pool.signal(server, Signal::STOP);
        let write = || {
            pool.host(3).connect()?.with_read_timeout(Duration::from_millis(2_500))?.request("PUT", "/v1/kv/a", b"1")
        };
        assert!((0..3).any(|_| write().is_ok_and(|response| response.status == 200)));
        pool.signal(server, Signal::CONT);
    }
}
