//! Joins the `retry_join` addresses, and rejoins after losing the cluster.
//!
//! The addresses are tried until one responds. They are tried again whenever the agent loses contact with the cluster,
//! because hosts get replaced and names can resolve to new addresses. Auto-join providers are queried for each attempt.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::leader::reconcile::GossipPresence;
use agent_gossip::{Member, Status};
use agent_node_rules::auto_join::{Provider, provider_name};
use agent_runtime::env::BoxFuture;

use crate::gossip::{GossipHandle, RetryJoin, Roster, roster};

/// The initial backoff after a failed join. The backoff doubles up to `retry_interval`. The initial value is short,
/// because otherwise an agent that starts 1 second before the other agents would stay alone for 30 seconds.
const JOIN_BACKOFF_MIN: Duration = Duration::from_secs(1);

/// Queries an auto-join provider for addresses.
pub type DiscoverFn = fn(Provider) -> BoxFuture<'static, Result<Vec<String>, String>>;

/// A [`DiscoverFn`] that always fails. It is for agents that must not use the host's network, such as simulated agents.
pub const DISABLED_DISCOVER_FN: DiscoverFn = |_| Box::pin(async { Err("auto-join providers are disabled".to_owned()) });

/// The limit on join attempts was reached. The message matches Consul's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("agent: max join LAN retry exhausted, exiting")]
pub struct RetriesExhausted;

/// Joins the cluster with retries, and rejoins whenever this agent loses contact with the cluster. Returns immediately
/// if there are no addresses. A configured limit on attempts applies only to the initial join. If a limit is set, the
/// agent waits the full `retry_interval` between attempts.
///
/// # Errors
/// The attempt limit was reached.
pub async fn maintain_membership(
    pool: GossipHandle,
    wanted: RetryJoin,
    discover: DiscoverFn,
) -> Result<(), RetriesExhausted> {
    if wanted.addresses.is_empty() {
        return Ok(());
    }
    tracing::info!(cluster = "LAN", "Joining cluster...");
    retry_initial_join(&pool, &wanted, discover).await?;
    // `inspect` fails only after the agent has stopped.
    while let Ok(me) = pool.inspect(|machine| machine.me()).await {
        let roster = pool.roster();
        if !has_lost_contact_with_cluster(&me, &roster)
            || rejoin_cluster(&pool, &wanted, discover).await == RejoinOutcome::Pointless
        {
            pool.wait_for_roster_change(roster.version).await;
        }
    }
    Ok(())
}

/// Retries the initial join until a member responds.
async fn retry_initial_join(
    pool: &GossipHandle,
    wanted: &RetryJoin,
    discover: DiscoverFn,
) -> Result<(), RetriesExhausted> {
    let RetryJoin { addresses, interval, attempts_max } = wanted;
    let mut attempts = 0;
    let mut backoff = Backoff::new(if *attempts_max > 0 { *interval } else { JOIN_BACKOFF_MIN }, *interval);
    while !join(pool, addresses, discover).await {
        attempts += 1;
        if *attempts_max > 0 && attempts > *attempts_max {
            return Err(RetriesExhausted);
        }
        let pause = backoff.next_delay();
        tracing::warn!(cluster = "LAN", retry_interval = ?pause, "Join cluster failed, will retry");
        tokio::time::sleep(pause).await;
    }
    Ok(())
}

/// The outcome of rejoining.
#[derive(Debug, PartialEq, Eq)]
enum RejoinOutcome {
    /// No further rejoin attempt is needed, because this agent has regained contact with the cluster or is leaving it.
    Over,
    /// Rejoining cannot help, because all join addresses refer to this agent itself.
    Pointless,
}

/// Retries the join until this agent is back in contact with the cluster. Also stops retrying if another member
/// restores the contact first.
async fn rejoin_cluster(pool: &GossipHandle, wanted: &RetryJoin, discover: DiscoverFn) -> RejoinOutcome {
    let mut backoff = Backoff::new(JOIN_BACKOFF_MIN, wanted.interval);
    loop {
        tokio::time::sleep(backoff.next_delay()).await;
        let Ok(me) = pool.inspect(|machine| machine.me()).await else { return RejoinOutcome::Over };
        if me.status != Status::Alive || !has_lost_contact_with_cluster(&me, &pool.roster()) {
            return RejoinOutcome::Over;
        }
        let is_own = has_only_own_addresses(&me, &wanted.addresses);
        if !is_own {
            tracing::info!(cluster = "LAN", "Lost the cluster, joining again...");
        }
        if join(pool, &wanted.addresses, discover).await && is_own {
            return RejoinOutcome::Pointless;
        }
    }
}

/// Returns the join entries, with each provider replaced by the addresses that it returns. A failed provider does not
/// affect the other entries.
async fn expand_providers(entries: &[String], discover: DiscoverFn) -> Vec<String> {
    let mut addresses = Vec::new();
    for entry in entries {
        let found = match Provider::parse(entry) {
            None => {
                addresses.push(entry.clone());
                continue;
            }
            Some(Ok(provider)) => discover(provider).await,
            Some(Err(error)) => Err(error.to_string()),
        };
        let provider = provider_name(entry).unwrap_or_default();
        match found {
            Ok(found) => {
                tracing::info!(cluster = "LAN", provider, servers = ?found, "Discovered servers");
                addresses.extend(found);
            }
            Err(error) => tracing::warn!(cluster = "LAN", provider, %error, "Cannot discover address"),
        }
    }
    addresses
}

async fn join(pool: &GossipHandle, entries: &[String], discover: DiscoverFn) -> bool {
    let addresses = expand_providers(entries, discover).await;
    if addresses.is_empty() {
        return false;
    }
    match pool.join(&addresses).await {
        Ok(count) => {
            tracing::info!(cluster = "LAN", num_agents = count, "Join cluster completed. Synced with initial agents");
            true
        }
        Err(error) => {
            tracing::warn!(cluster = "LAN", error = %error, "(LAN) couldn't join");
            false
        }
    }
}

/// Whether this agent has lost contact with the cluster. A client agent has lost contact if no server is alive.
///
/// A server needs a stricter test, because it may be the cluster's only server. It has lost contact if no other server
/// is alive, and one of these is also true:
///
/// - Another server is marked as failed.
/// - This server is the only live member, counting client agents too.
fn has_lost_contact_with_cluster(me: &Member, roster: &Roster) -> bool {
    let datacenter = me.profile.tags.get("dc").unwrap_or_default();
    let mut servers = roster::servers_in_datacenter(roster, datacenter);
    let id = me.profile.id.to_string();
    let is_server = servers.iter().any(|candidate| candidate.server.id == id);
    servers.retain(|candidate| candidate.server.id != id);
    let is_there = |presence| servers.iter().any(|candidate| candidate.server.presence == presence);
    let others = roster.members.iter().filter(|member| member.profile.name != me.profile.name);
    let is_alone = !others.map(|member| member.status).any(|status| matches!(status, Status::Alive | Status::Leaving));
    !is_there(GossipPresence::Alive) && (!is_server || is_alone || is_there(GossipPresence::Failed))
}

/// Whether every join address in `addresses` is this agent's own IP address. Host names do not qualify, because they
/// may later resolve to other hosts.
fn has_only_own_addresses(me: &Member, addresses: &[String]) -> bool {
    let here = me.profile.address;
    let is_here = |text: &String| match text.parse::<SocketAddr>() {
        Ok(address) => address == here,
        Err(_) => text.parse::<IpAddr>().is_ok_and(|ip| ip == here.ip()),
    };
    addresses.iter().all(is_here)
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::net::Ipv4Addr;
    use std::sync::{Arc, Mutex};

    use agent_gossip::{MemberProfile, NodeId, Tags};
    use agent_node_rules::local::LocalView;
    use agent_runtime::env::{DatagramSocket, Env, ListenAddress, Listener, Network, Stream};
    use tokio::sync::watch;
    use tokio::task::JoinSet;

    use super::*;
    use crate::gossip::{Deps, MemberIdentity, PoolSettings, bind, start};

    fn test_member(number: u8, is_server: bool, status: Status) -> Member {
        let role = if is_server { "consul" } else { "node" };
        let tags = [("dc", "dc1"), ("role", role), ("port", "8300")].map(|(k, v)| (k.to_owned(), v.to_owned()));
        let profile = MemberProfile {
            name: format!("m{number}").into(),
            id: NodeId(number.into()),
            address: ([10, 0, 0, number], 8301).into(),
            tags: Tags::new(tags.into()).expect("few tags"),
            revision: 1,
        };
        Member { profile: Arc::new(profile), status, incarnation: 1 }
    }

    #[test]
    fn an_agent_detects_that_it_is_cut_off_from_its_cluster() {
        let client = |status| test_member(1, false, status);
        let server = |status| test_member(2, true, status);
        let alive = Status::Alive;
        let failed = Status::Failed;
        let left = Status::Left;
        for (who, is_server, others, expected) in [
            ("a client alone", false, vec![], true),
            ("a client among clients", false, vec![client(alive)], true),
            ("a client whose server failed", false, vec![client(alive), server(failed)], true),
            ("a client with a server", false, vec![server(alive)], false),
            ("a server alone", true, vec![], true),
            ("a server that all have left", true, vec![client(left), server(left)], true),
            ("the only server, with a client", true, vec![client(alive)], false),
            ("a server whose peer failed", true, vec![client(alive), server(failed)], true),
            ("a server with a peer", true, vec![server(alive)], false),
        ] {
            let me = test_member(0, is_server, alive);
            let roster = Roster { version: 1, members: [vec![me.clone()], others].concat(), ..Roster::default() };
            assert_eq!(has_lost_contact_with_cluster(&me, &roster), expected, "{who}");
        }
    }

    #[test]
    fn the_agent_recognizes_its_own_ip_as_a_join_address() {
        for (addresses, expected) in [
            (vec!["10.0.0.7"], true),
            (vec!["10.0.0.7", "10.0.0.7:8301"], true),
            (vec!["10.0.0.7", "10.0.0.8"], false),
            (vec!["10.0.0.7:99"], false),
            (vec!["servers.internal"], false),
        ] {
            let named: Vec<String> = addresses.iter().map(|address| (*address).to_owned()).collect();
            assert_eq!(has_only_own_addresses(&test_member(7, true, Status::Alive), &named), expected, "{addresses:?}");
        }
    }

    /// A loopback network in which every name resolves to the same address.
    struct FixedResolver {
        network: Arc<dyn Network>,
        leads_to: Arc<Mutex<SocketAddr>>,
    }

    impl Network for FixedResolver {
        fn listen<'a>(&'a self, address: &'a ListenAddress) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
            self.network.listen(address)
        }

        fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
            self.network.connect(to)
        }

        fn datagrams(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
            self.network.datagrams(address)
        }

        fn look_up<'a>(&'a self, _: &'a str, _: u16) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
            let address = *self.leads_to.lock().unwrap();
            Box::pin(async move { Ok(vec![address]) })
        }
    }

    /// Starts a member on its own port. It runs until `tasks` is dropped.
    async fn start_test_member(
        name: &str,
        server_port: Option<u16>,
        env: Env,
        tasks: &mut JoinSet<()>,
    ) -> (GossipHandle, SocketAddr) {
        let name = name.to_owned();
        let id = env.uuid();
        let datacenter = "dc1".to_owned();
        let identity = MemberIdentity { name, id, datacenter, server_port, ..MemberIdentity::default() };
        let settings = PoolSettings::lan(identity, (Ipv4Addr::LOCALHOST, 0).into());
        let bound = bind(&env, settings.bind).await.expect("a free port");
        let address = bound.address;
        let deps = Deps { env, settings, bound, local: Box::new(|| Arc::new(LocalView::default())) };
        let (stop, stopped) = watch::channel(false);
        let handle = start(deps, tasks, &stopped).await.expect("a pool in memory starts");
        tasks.spawn(async move { stop.closed().await });
        (handle, address)
    }

    #[tokio::test]
    async fn a_client_resolves_the_retry_join_hostname_again_after_its_server_has_left() {
        let real = Env::real();
        let mut tasks = JoinSet::new();
        let (first, address) = start_test_member("s1", Some(8300), real.clone(), &mut tasks).await;
        let leads_to = Arc::new(Mutex::new(address));
        let network = FixedResolver { network: real.network.clone(), leads_to: leads_to.clone() };
        let env = Env::new(real.clock.clone(), real.random.clone(), Arc::new(network));
        let (client, _) = start_test_member("c1", None, env, &mut tasks).await;
        let addresses = vec!["servers.internal".to_owned()];
        let interval = Duration::from_millis(20);
        tasks.spawn({
            let pool = client.clone();
            async move {
                maintain_membership(pool, RetryJoin { addresses, interval, attempts_max: 1 }, DISABLED_DISCOVER_FN)
                    .await
                    .expect("it joined")
            }
        });
        let sees = async |name: &str| {
            let mut roster = client.roster();
            while !roster.members.iter().any(|seen| *seen.profile.name == *name && seen.status == Status::Alive) {
                roster = client.wait_for_roster_change(roster.version).await;
            }
        };
        sees("s1").await;

        let (_second, address) = start_test_member("s2", Some(8300), real, &mut tasks).await;
        *leads_to.lock().unwrap() = address;
        first.leave().await.expect("it is running");

        sees("s2").await;
    }
}
