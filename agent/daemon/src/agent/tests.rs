//! In-process tests of a complete agent.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use agent_local::checks::SystemProber;
use agent_node_rules::local::Definitions;
use agent_runtime::env::Env;

use super::*;
use crate::agent::disks::SystemDisks;
use crate::config::{Config, ReloadableConfig};

mod credentials;
mod ports;
mod secured_server;
mod sites;

const NODE_ID: &str = "7a1a6d5e-0000-4000-8000-000000000001";

async fn start_agent() -> Agent {
    start_agent_with(|_| {}).await
}

async fn start_agent_with(adjust: impl FnOnce(&mut Settings)) -> Agent {
    let mut settings = Settings::single_server("one", NODE_ID, SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), 1);
    adjust(&mut settings);
    let parts = AgentDependencies {
        disks: Arc::new(SystemDisks::default()),
        prober: Arc::new(SystemProber::default()),
        plugins: None,
        notification_sender: None,
        log: None,
        updates: None,
        measures_memory: true,
    };
    Agent::start(settings, Env::real(), parts).await.expect("an agent in memory starts")
}

#[tokio::test]
async fn a_new_server_becomes_leader_and_registers_itself() {
    let agent = start_agent().await;
    assert!(agent.server().expect("it is one").consensus.leadership().is_self);
    let [ListenAddress::Tcp(address)] = agent.http_addresses() else { panic!("one TCP listener was asked for") };
    let stream = tokio::net::TcpStream::connect(address).await.expect("it listens");
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(stream)).await.expect("HTTP");
    tokio::spawn(connection);
    let path = "/v1/health/service/consul?index=1&wait=10s&passing";
    let request = hyper::Request::get(path).body(http_body_util::Empty::<bytes::Bytes>::new()).expect("a request");
    let response = sender.send_request(request).await.expect("an answer");
    assert_eq!(response.status(), 200);
    let body = http_body_util::BodyExt::collect(response.into_body()).await.expect("a body").to_bytes();
    let found: serde_json::Value = serde_json::from_slice(&body).expect("JSON");
    assert_eq!(found[0]["Node"]["Node"], "one");
    agent.shutdown().await;
}

#[tokio::test]
async fn the_memory_limit_applies_before_the_first_request() {
    let limit_bytes = 1 << 40;
    // This runtime has one thread, so no task can run between the start and the check.
    let agent = start_agent_with(|settings| settings.config.limits.memory_bytes_max = Some(limit_bytes)).await;
    let store = &agent.server().expect("it is one").store;

    assert!(agent.api.shedding.data.check(store, limit_bytes).await.is_err());
    assert_eq!(agent.api.shedding.data.check(store, 1 << 20).await, Ok(()));
    agent.shutdown().await;
}

#[tokio::test]
async fn a_reload_applies_the_reloadable_settings() {
    let mut agent = start_agent().await;
    let old = ReloadableConfig::of(&Config::dev_for_tests("one"));
    let node_meta = BTreeMap::from([("rack".to_owned(), "2".to_owned())]);
    let metrics_block = vec!["consul.raft".to_owned()];
    let new = ReloadableConfig { node_meta, metrics_block, http_conns_per_client_max: 3, ..old.clone() };

    agent.reload(&old, new, Definitions::default(), Default::default()).await.expect("nothing is defined");

    let adjusted = agent.api.adjustable.load_full();
    assert_eq!((adjusted.meta["rack"].as_str(), adjusted.connections_per_client_max), ("2", 3));
    assert_eq!(adjusted.metric_prefixes, [vec![], vec!["consul.raft"]]);
    agent.shutdown().await;
}

#[tokio::test]
async fn the_agent_starts_even_if_its_optional_loopback_listener_cannot_be_bound() {
    let others = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    let taken = Some(others.local_addr().expect("it is bound"));
    let free = Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    for (besides, listeners) in [(taken, 1), (free, 2)] {
        let mut settings = Settings::single_server("one", NODE_ID, SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), 1);
        let network = &mut settings.config.network;
        (network.http_extra_loopback, network.dns_extra_loopback) = (besides, besides);
        let parts = AgentDependencies {
            disks: Arc::new(SystemDisks::default()),
            prober: Arc::new(SystemProber::default()),
            plugins: None,
            notification_sender: None,
            log: None,
            updates: None,
            measures_memory: false,
        };
        let agent = Agent::start(settings, Env::real(), parts).await.expect("it does without");
        assert_eq!((agent.http_addresses().len(), agent.dns().addresses().len()), (listeners, listeners - 1));
        agent.shutdown().await;
    }
}

#[tokio::test]
async fn the_startup_error_includes_the_address_if_a_port_is_in_use() {
    let first = start_agent().await;
    let [ListenAddress::Tcp(address)] = *first.http_addresses() else { panic!("one TCP listener was asked for") };
    let settings = Settings::single_server("two", NODE_ID, address, 1);
    let parts = AgentDependencies {
        disks: Arc::new(SystemDisks::default()),
        prober: Arc::new(SystemProber::default()),
        plugins: None,
        notification_sender: None,
        log: None,
        updates: None,
        measures_memory: false,
    };
    let error = Agent::start(settings, Env::real(), parts).await.map(|_| ()).expect_err("the port is in use");
    assert!(
        error.to_string().contains(&address.to_string()) && error.to_string().contains("already in use"),
        "{error}"
    );
    first.shutdown().await;
}
