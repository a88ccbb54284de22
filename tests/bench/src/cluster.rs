//! A multi-process cluster: three servers, and client agents if a benchmark needs them.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use real::address::unique_address;

use crate::options::{Options, SystemKind};
use crate::process::ResourceUsage;
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest, Role};

/// The number of servers.
pub const SERVERS: usize = 3;

/// Three servers and any number of clients.
pub struct Cluster {
    /// The servers.
    pub servers: Vec<ProcessUnderTest>,
    /// The clients.
    pub clients: Vec<ProcessUnderTest>,
}

impl Cluster {
    /// Starts a cluster and waits until its servers agree on a leader and its clients know the leader.
    ///
    /// # Errors
    /// A process cannot be started, or the wait times out.
    pub fn start_and_wait(
        options: &Options,
        kind: SystemKind,
        mode: LaunchMode,
        clients: usize,
    ) -> io::Result<Cluster> {
        Cluster::start_with_server_arguments(options, kind, mode, clients, &[])
    }

    /// Starts a cluster as [`Cluster::start_and_wait`] does, with extra command-line arguments for the servers.
    ///
    /// # Errors
    /// A process cannot be started, or the wait times out.
    pub fn start_with_server_arguments(
        options: &Options,
        kind: SystemKind,
        mode: LaunchMode,
        clients: usize,
        arguments: &[String],
    ) -> io::Result<Cluster> {
        let role = |addresses: &[Ipv4Addr]| match arguments {
            [] => Role::Server(addresses.to_vec()),
            _ => Role::ServerWithArgs(addresses.to_vec(), arguments.to_vec()),
        };
        let addresses: Vec<Ipv4Addr> = (0..SERVERS).map(|_| unique_address()).collect();
        let server = |address: &Ipv4Addr| {
            ProcessUnderTest::start_with_address_and_role(*address, role(&addresses), &[], options, kind, mode)
        };
        let servers = addresses.iter().map(server).collect::<io::Result<Vec<_>>>()?;
        let mut cluster = Cluster { servers, clients: Vec::new() };
        if kind == SystemKind::Etcd {
            cluster.servers.iter_mut().try_for_each(ProcessUnderTest::wait_for_leadership)?;
            return Ok(cluster);
        }
        let is_settled = |body: &[u8]| body.windows(5).filter(|part| part == b":8300").count() == SERVERS;
        for server in &mut cluster.servers {
            server.wait_for_leadership()?;
            server.wait_for_response("/v1/status/peers", is_settled)?;
        }
        for _ in 0..clients {
            let role = Role::Client(addresses.clone());
            cluster.clients.push(ProcessUnderTest::start_with_address_and_role(
                unique_address(),
                role,
                &[],
                options,
                kind,
                mode,
            )?);
        }
        cluster.clients.iter_mut().try_for_each(ProcessUnderTest::wait_for_leadership)?;
        Ok(cluster)
    }

    /// Returns the leader's index in `servers`.
    ///
    /// # Errors
    /// There is no leader.
    pub fn leader(&mut self) -> io::Result<usize> {
        if self.servers[0].kind == SystemKind::Etcd {
            let leads = |server: &mut ProcessUnderTest| {
                let said = server.caller.get("/metrics");
                said.is_ok_and(|said| String::from_utf8_lossy(&said).contains("\netcd_server_is_leader 1"))
            };
            return self.servers.iter_mut().position(leads).ok_or_else(|| io::Error::other("no etcd leads"));
        }
        self.servers[0].wait_for_response("/v1/status/leader", |said| said.contains(&b':'))?;
        let said = self.servers[0].caller.get("/v1/status/leader")?;
        let said = String::from_utf8_lossy(&said).into_owned();
        let is_leader = |server: &ProcessUnderTest| said.contains(&format!("\"{}:", server.address));
        self.servers.iter().position(is_leader).ok_or_else(|| io::Error::other(format!("the leader is {said}")))
    }

    /// Returns a load target that sends requests to one member and measures the whole cluster.
    pub fn as_load_target<'a>(&'a self, asked: &'a ProcessUnderTest) -> ClusterTarget<'a> {
        ClusterTarget { cluster: self, asked }
    }
}

/// A cluster that receives requests through one member.
pub struct ClusterTarget<'a> {
    cluster: &'a Cluster,
    asked: &'a ProcessUnderTest,
}

impl LoadTarget for ClusterTarget<'_> {
    fn api(&self) -> SocketAddr {
        self.asked.api()
    }

    fn pause(&self, length: Duration) {
        self.asked.pause(length);
    }

    /// Returns the total CPU time and bytes written of all members, and the highest memory use of any member.
    fn usage(&self) -> io::Result<ResourceUsage> {
        let members = self.cluster.servers.iter().chain(&self.cluster.clients);
        members.map(ProcessUnderTest::usage).try_fold(ResourceUsage::default(), |sum, one| {
            let one = one?;
            Ok(ResourceUsage {
                cpu: sum.cpu + one.cpu,
                children: sum.children + one.children,
                written: sum.written + one.written,
                resident: sum.resident.max(one.resident),
                anonymous: sum.anonymous.max(one.anonymous),
            })
        })
    }
}
