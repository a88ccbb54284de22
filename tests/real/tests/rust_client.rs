//! The Rust client and its example, against real lictor and Consul agents.

#[path = "../../../agent/api/examples/service.rs"]
#[expect(dead_code, reason = "the test replaces main")]
mod example;

use agent_api::agent::{MemberStatus, NewService};
use agent_api::health::CheckStatus;
use agent_api::kv::Condition;
use agent_api::session::NewSession;
use agent_api::{Address, Client, Config, Error, Rejection};
use real::agent::{AGENT_TIMEOUT, Agent, Binary};

async fn connect(address: &str, token: &str) -> Result<Client, Error> {
    Client::connect(Config { address: Address::parse(address, false)?, token: token.into(), ..Config::default() }).await
}

#[tokio::test]
async fn the_rust_client_works_with_both_lictor_and_consul() {
    for binary in [Binary::Lictor, Binary::Consul] {
        let mut agent = Agent::start(binary, &["-dev"]);
        agent.wait_for_leadership();
        let client = connect(&format!("{}:8500", agent.address), "").await.unwrap();
        let scenario = async {
            // Wait for a passing check, because sessions require the node's gossip check.
            let mut checks = client.health().checks(Some(CheckStatus::Passing)).watch();
            while checks.next().await.unwrap().value.is_empty() {}
            let mut output = Vec::new();
            example::run(&client, &mut output).await.unwrap();
            assert_eq!(String::from_utf8_lossy(&output), "found example on port 8080\nelected leader: true\n");
            exercise_kv_endpoints(&client).await.unwrap();
            exercise_session_endpoints(&client).await.unwrap();
            exercise_discovery_endpoints(&client).await.unwrap();
        };
        tokio::time::timeout(AGENT_TIMEOUT * 3, scenario).await.unwrap();
    }
}

async fn exercise_kv_endpoints(client: &Client) -> Result<(), Error> {
    let kv = client.kv();
    let key = "app/a b?#%ü";
    let mut query = kv.get(key).watch();
    assert_eq!(query.next().await?.value, None);
    assert!(kv.put_with(key, [0, 255], u64::MAX, Condition::Cas(0)).await?);
    let entry = query.next().await?.value.expect("the key was written");
    assert_eq!((&*entry.key, &*entry.value, entry.flags, entry.session), (key, &[0, 255][..], u64::MAX, None));
    assert!(!kv.put_with(key, "", 0, Condition::Cas(0)).await?);
    assert!(kv.put("app/dir/empty", "").await?);
    assert_eq!(kv.keys("app/", "/").await?, [key, "app/dir/"]);
    assert_eq!(kv.list("app/dir").consistent().await?[0].value, b"");
    assert!(!kv.delete_cas(key, entry.modify_index + 1).await?);
    assert!(kv.delete_tree("app/").await?);
    assert_eq!(kv.list("app/").await?, []);
    Ok(())
}

async fn exercise_session_endpoints(client: &Client) -> Result<(), Error> {
    let sessions = client.sessions();
    let id = sessions.create(&NewSession { name: "job".into(), ..NewSession::default() }).await?;
    let session = sessions.renew(&id).await?.expect("the session exists");
    assert_eq!((&*session.name, &session.ttl), ("job", &None));
    assert_eq!(sessions.list().await?, [session]);
    sessions.destroy(&id).await?;
    assert_eq!((sessions.get(&id).await?, sessions.renew(&id).await?), (None, None));
    Ok(())
}

async fn exercise_discovery_endpoints(client: &Client) -> Result<(), Error> {
    let agent = client.agent();
    let catalog = client.catalog();
    let health = client.health();
    let info = agent.info().await?;
    assert_eq!(client.status().leader().await?, client.status().peers().await?.pop());
    assert_eq!(agent.members().await?[0].status, MemberStatus::Alive);
    assert_eq!(catalog.datacenters().await?, [info.datacenter]);
    agent.register(&NewService { name: "web".into(), tags: vec!["v1".into()], ..NewService::default() }).await?;
    agent.enable_maintenance(Some("web"), "upgrade").await?;
    let mut checks = health.service_checks("web").watch();
    while checks.next().await?.value.is_empty() {}
    assert_eq!(health.service("web").tag("v1").await?[0].status(), CheckStatus::Critical);
    assert_eq!(health.service("web").passing().await?, []);
    assert!(health.node_checks(&info.node_name).await?.iter().any(|check| check.is_maintenance()));
    assert_eq!(catalog.services().await?["web"], ["v1"]);
    assert_eq!(catalog.service_nodes("web").await?[0].name, catalog.nodes().await?[0].name);
    let node = catalog.node(&info.node_name).await?.expect("the node is registered");
    assert_eq!(node.services["web"], agent.services().await?["web"]);
    assert_eq!(catalog.node("missing").await?, None);
    agent.disable_maintenance(Some("web")).await?;
    assert!(agent.checks().await?.is_empty());
    let error = catalog.nodes().datacenter("missing").await.expect_err("the datacenter is unknown");
    assert_eq!(error.rejection(), Some(Rejection::Unavailable), "{error}");
    Ok(())
}

#[tokio::test]
async fn the_client_returns_typed_errors_for_acl_rejections_and_connection_failures() {
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-hcl=acl { enabled = true, default_policy = \"deny\" }"]);
    agent.wait_for_leadership();
    for (token, expected) in [("", Rejection::PermissionDenied), ("unknown", Rejection::UnknownToken)] {
        let client = connect(&format!("{}:8500", agent.address), token).await.unwrap();
        assert_eq!(client.kv().put("a", "").await.unwrap_err().rejection(), Some(expected));
    }
    let directory = tempfile::tempdir().unwrap();
    let client = connect(&format!("unix://{}/missing", directory.path().display()), "").await.unwrap();
    assert!(matches!(client.status().leader().await, Err(Error::Connect(_))));
}
