//! Tests of a client agent's server selection, retries and errors. They use virtual time, and closures as servers.

use std::sync::atomic::{AtomicUsize, Ordering};

use agent_core::forwarding::{Attempt, Policy};
use agent_core::leader::autopilot::{CandidateServer, GossipServer};
use agent_core::leader::reconcile::GossipPresence;
use agent_http::message::Response;
use agent_runtime::telemetry::NamingConfig;
use hyper::StatusCode;
use tokio::time::Instant;

use super::*;
use crate::rpc::{CallError, PeerIdentity};

const RPC_HOLD_TIMEOUT: Duration = Duration::from_secs(7);

fn no_servers() -> Arc<Servers> {
    let env = Env::real();
    let identity =
        PeerIdentity { datacenter: "dc1".into(), node: "c1".into(), cluster: Arc::new(|| None), tls: Arc::default() };
    let metrics = Arc::new(Metrics::new(env.clock.clone(), NamingConfig::default(), &[]));
    Servers::new(
        env.clone(),
        Pool::new(env.clone(), identity),
        metrics,
        AccessControl::with_acls_disabled(env),
        RPC_HOLD_TIMEOUT,
        1 << 20,
    )
}

fn server_address(place: u8) -> SocketAddr {
    ([10, 0, 0, place], 8300).into()
}

fn server_candidate(place: u8, presence: GossipPresence) -> CandidateServer {
    let server =
        GossipServer { id: format!("id-{place}"), name: format!("s{place}"), address: server_address(place), presence };
    CandidateServer { server, expect: 3, bootstrap: false, cluster: Some(7), level: 1, may_limit_requests: false }
}

fn three_servers() -> Arc<Servers> {
    let servers = no_servers();
    servers.update_server_list(Input::Servers(
        (1..=3).map(|place| server_candidate(place, GossipPresence::Alive)).collect(),
    ));
    servers
}

fn retry_policy(is_repeatable: bool) -> Policy {
    Policy { hold: RPC_HOLD_TIMEOUT, is_repeatable, ..Policy::ONE_ROUND }
}

fn not_sent_error() -> CallError {
    CallError::NotSent("refused".into())
}

fn lost_response_error() -> CallError {
    CallError::Lost("broken".into())
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_server_is_skipped_and_moved_to_the_end_of_the_list() {
    let servers = three_servers();
    let first = servers.server_list().addresses_by_preference().next().expect("there are three");
    let ask = async |to| if to == first { Err(not_sent_error()) } else { Ok(to) };
    let answered = servers.call_with_retries(retry_policy(false), ask).await;
    assert!(answered.is_ok_and(|by| by != first));
    assert_eq!(servers.server_list().addresses_by_preference().last(), Some(first));
}

#[tokio::test(start_paused = true)]
async fn a_request_with_an_unknown_outcome_is_retried_only_if_idempotent() {
    let asked = AtomicUsize::new(0);
    let ask = async |_| match asked.fetch_add(1, Ordering::Relaxed) {
        0 => Err(lost_response_error()),
        _ => Ok(()),
    };
    assert_eq!(
        three_servers().call_with_retries(retry_policy(false), ask).await,
        Err(ForwardError::Unknown("broken".into()))
    );
    assert_eq!(asked.swap(0, Ordering::Relaxed), 1);
    assert_eq!(three_servers().call_with_retries(retry_policy(true), ask).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_request_is_held_until_a_server_appears() {
    let servers = no_servers();
    let started = Instant::now();
    let appears = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        servers.update_server_list(Input::Servers(vec![server_candidate(1, GossipPresence::Alive)]));
    };
    let (answered, ()) = tokio::join!(servers.call_with_retries(retry_policy(false), async |to| Ok(to)), appears);
    assert_eq!((answered, started.elapsed().as_secs()), (Ok(server_address(1)), 3));
}

#[tokio::test(start_paused = true)]
async fn a_request_fails_if_no_server_is_reachable_within_the_rpc_hold_timeout() {
    let started = Instant::now();
    assert_eq!(
        no_servers().call_with_retries(retry_policy(true), async |_| Ok(())).await,
        Err(ForwardError::NoServers)
    );
    assert_eq!(started.elapsed(), RPC_HOLD_TIMEOUT);
    let answered =
        three_servers().call_with_retries(retry_policy(true), async |_| Err::<(), _>(not_sent_error())).await;
    assert_eq!(answered, Err(ForwardError::Unreachable("refused".into())));
    assert_eq!(started.elapsed(), 2 * RPC_HOLD_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_request_fails_over_when_gossip_marks_its_server_failed() {
    let servers = three_servers();
    let first = servers.server_list().addresses_by_preference().next().expect("there are three");
    let falls_silent = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let presence =
            |place| if server_address(place) == first { GossipPresence::Failed } else { GossipPresence::Alive };
        servers.update_server_list(Input::Servers(
            (1..=3).map(|place| server_candidate(place, presence(place))).collect(),
        ));
    };
    let ask = async |to| match to == first {
        true => std::future::pending().await,
        false => Ok(to),
    };
    let (answered, ()) = tokio::join!(servers.call_with_retries(retry_policy(true), ask), falls_silent);
    assert!(answered.is_ok_and(|by| by != first));
}

#[tokio::test(start_paused = true)]
async fn a_request_fails_over_when_its_server_times_out() {
    let servers = three_servers();
    let first = servers.server_list().addresses_by_preference().next().expect("there are three");
    let ask = async |to| match to == first {
        true => std::future::pending().await,
        false => Ok(to),
    };
    let patience = retry_policy(true).with_silence_timeout(Duration::from_secs(2));
    let started = Instant::now();
    assert!(servers.call_with_retries(patience, ask).await.is_ok());
    assert_eq!(started.elapsed().as_secs(), 2);
}

#[tokio::test(start_paused = true)]
async fn server_errors_are_not_cached() {
    let servers = no_servers();
    servers.seen.cache_response("a", &Response::text(StatusCode::INTERNAL_SERVER_ERROR, "No cluster leader"));
    assert!(servers.seen.cached_response("a").is_none());
}

#[tokio::test(start_paused = true)]
async fn only_a_repeatable_request_moves_on_from_a_silent_leader() {
    for (repeatable, seconds) in [(true, 2), (false, 5)] {
        let servers = three_servers();
        let started = Instant::now();
        let order: Vec<_> = servers.server_list().addresses_by_preference().collect();
        let usual = order[0];
        let leader = order[2];
        let ask = async |to| {
            tokio::time::sleep(Duration::from_secs(if to == leader { 5 } else { 0 })).await;
            Ok(to)
        };

        servers.server_list().route_to_leader(servers.env.now(), true);
        servers.update_server_list(Input::Leader(Some(leader)));

        let answered = servers.call_with_retries(Policy { needs_leader: true, ..retry_policy(repeatable) }, ask).await;

        assert_eq!((answered, started.elapsed().as_secs()), (Ok(if repeatable { usual } else { leader }), seconds));
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_goes_to_the_next_server_if_the_first_has_no_leader() {
    let servers = three_servers();
    let first = servers.server_list().addresses_by_preference().next().expect("there are three");
    let ask = async |Attempt { to, may_decline, .. }| match (to == first, may_decline) {
        (true, true) => Err(AttemptError::Declined),
        (true, false) => Err(AttemptError::NoLeader("No cluster leader".into())),
        (false, _) => Ok(to),
    };

    assert!(servers.forward(retry_policy(false), ImportGate::Wait, ask).await.is_ok_and(|by| by != first));
    assert_eq!(servers.server_list().addresses_by_preference().last(), Some(first));
}

#[tokio::test(start_paused = true)]
async fn a_slow_server_can_still_win_a_race_and_is_avoided_only_if_it_loses() {
    for (first_seconds, is_avoided) in [(3, false), (9, true)] {
        let servers = three_servers();
        let first = servers.server_list().addresses_by_preference().next().expect("there are three");
        let ask = async |to| {
            tokio::time::sleep(Duration::from_secs(if to == first { first_seconds } else { 4 })).await;
            Ok(to)
        };

        let winner = servers.call_with_retries(Policy::DNS, ask).await.unwrap();

        assert_eq!(winner != first, is_avoided);
        assert_eq!(servers.server_list().addresses_by_preference().next(), Some(winner));
    }
}
