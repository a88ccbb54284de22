//! A server without files or sockets, on which `import-consul -dry-run` runs the real import.

use std::future::pending;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use agent_cluster::acl::TokenPurpose;
use agent_cluster::wan::WanSettings;
use agent_endpoints::in_process_api::InProcessApi;
use agent_local::checks::SystemProber;
use agent_node_rules::local::Definitions;
use agent_node_rules::secret::Secret;
use agent_runtime::env::{AcceptedStream, BoxFuture, DatagramSocket, Env, ListenAddress, Listener, Network, Stream};

use super::disks::SystemDisks;
use super::{Agent, AgentDependencies, AgentError, Settings};
use crate::config::{Config, single_server_config};

const ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 8301);

/// Starts the server, and returns it with a client that has a management token. The server validates records like one
/// with the configuration `model`. Without a model, it has the default limits, ACLs and a mesh.
///
/// # Errors
/// [`AgentError`].
pub async fn start(model: Option<&Config>) -> Result<(Agent, agent_api::Client), AgentError> {
    let mut env = Env::real();
    env.network = Arc::new(Disconnected);
    let node_id = env.uuid();
    let token = env.uuid();
    let mut config = single_server_config(&node_id, SocketAddr::new(ADDRESS.ip(), 8500));
    config.access.enabled = model.is_none_or(|model| model.access.enabled);
    config.access.first_secret = Secret(token.clone());
    config.access.tokens.set(TokenPurpose::Agent, &token);
    config.mesh_authority = Some(Secret("{}".to_owned()));
    if let Some(model) = model {
        config.identity.datacenter.clone_from(&model.identity.datacenter);
        config.limits.clone_from(&model.limits);
        // This process also holds the snapshot and the Raft log.
        config.limits.memory_bytes_max = None;
        (config.mesh_authority, config.mesh_switches) = (model.mesh_authority.clone(), model.mesh_switches);
    }
    let settings = Settings::from_config(&config, node_id, Definitions::default(), 0);
    let parts = AgentDependencies {
        disks: Arc::new(SystemDisks::default()),
        prober: Arc::new(SystemProber::default()),
        plugins: None,
        notification_sender: None,
        log: None,
        updates: None,
        measures_memory: false,
    };
    let agent = Box::pin(Agent::start(Settings { wan: WanSettings::default(), ..settings }, env, parts)).await?;
    let client = InProcessApi::new(Arc::clone(&agent.api)).with_token(&token).client();
    Ok((agent, client))
}

/// A network that carries nothing, so that no other process can read the imported secrets.
struct Disconnected;

fn unsupported<T: Send + 'static>() -> BoxFuture<'static, io::Result<T>> {
    Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
}

impl Network for Disconnected {
    fn listen<'a>(&'a self, _: &'a ListenAddress) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async { Ok(Box::new(Disconnected) as Box<dyn Listener>) })
    }

    fn connect(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        unsupported()
    }

    fn datagrams(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
        Box::pin(async { Ok(Box::new(Disconnected) as Box<dyn DatagramSocket>) })
    }

    fn look_up<'a>(&'a self, _: &'a str, _: u16) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        unsupported()
    }
}

impl Listener for Disconnected {
    fn accept(&self) -> BoxFuture<'_, io::Result<AcceptedStream>> {
        Box::pin(pending())
    }

    fn local_address(&self) -> ListenAddress {
        ListenAddress::Tcp(ADDRESS)
    }
}

impl DatagramSocket for Disconnected {
    fn receive<'a>(&'a self, _: &'a mut [u8]) -> BoxFuture<'a, io::Result<(usize, SocketAddr)>> {
        Box::pin(pending())
    }

    fn send<'a>(&'a self, _: &'a [u8], _: SocketAddr) -> BoxFuture<'a, io::Result<()>> {
        unsupported()
    }

    fn local_address(&self) -> SocketAddr {
        ADDRESS
    }
}
