//! Registers a service, waits until it is discoverable, and elects a leader with a lock.
//!
//! Start an agent with `lictor agent -dev`, then run `cargo run -p agent-api --example service`.

use std::error::Error;
use std::io::Write;
use std::time::Duration;

use agent_api::agent::{NewCheck, NewService};
use agent_api::health::CheckStatus;
use agent_api::kv::Condition;
use agent_api::session::{Behavior, NewSession};
use agent_api::{Client, Config};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::connect(Config::from_env()?).await?;
    run(&client, &mut std::io::stdout()).await
}

pub(crate) async fn run(client: &Client, out: &mut impl Write) -> Result<(), Box<dyn Error>> {
    let ttl = Some(Duration::from_secs(300));
    let checks = vec![NewCheck { id: "example-ttl".into(), ttl, ..NewCheck::default() }];
    let service = NewService { name: "example".into(), port: 8080, checks, ..NewService::default() };
    client.agent().register(&service).await?;
    client.agent().update_ttl("example-ttl", CheckStatus::Passing, "ready").await?;

    // The agent syncs to the catalog in the background, so wait with a blocking query.
    let mut healthy = client.health().service("example").passing().watch();
    let instance = loop {
        if let Some(instance) = healthy.next().await?.value.pop() {
            break instance;
        }
    };
    writeln!(out, "found {} on port {}", instance.service.name, instance.service.port)?;

    let session = NewSession { ttl, behavior: Behavior::Delete, ..NewSession::default() };
    let session = client.sessions().create(&session).await?;
    let elected = client.kv().put_with("example/leader", instance.address(), 0, Condition::Acquire(&session)).await?;
    writeln!(out, "elected leader: {elected}")?;

    client.sessions().destroy(&session).await?;
    client.agent().deregister("example").await?;
    Ok(())
}
