//! Injects each fault, and works out which datacenters the network still connects.

use std::net::IpAddr;
use std::time::Duration;

use super::World;
use super::plan::{Connectivity, Datacenter, Fault, Server};
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;

impl World {
    /// Injects a fault, and runs the checks during and after it.
    pub(super) fn survive(&mut self, fault: Fault, time: Duration) -> Result<(), String> {
        use Fault::{
            Isolation, OfflineReplacement, PathLoss, PowerCut, Replacement, ServerPowerCut, ServerWithoutLeader,
        };
        let (PowerCut(datacenter)
        | ServerPowerCut(datacenter)
        | ServerWithoutLeader(datacenter)
        | Isolation(datacenter)
        | PathLoss(datacenter, _)
        | Replacement(datacenter)
        | OfflineReplacement(datacenter)) = fault;
        self.run_for(Duration::from_secs(3 + self.random.below(30)))?;
        let server = self.random.pick(&self.servers(datacenter));
        let readers = self.start_readers(time);
        self.run_for(Duration::from_millis(self.random.below(200)))?;
        self.ground.trace.note(format_args!("{fault:?} for {time:?} at {}", server.name()));
        self.fault = Some((fault, server));
        self.apply_partitions();
        match fault {
            PowerCut(_) => self.cut_power(|other| other.datacenter == datacenter),
            ServerPowerCut(_) => self.cut_power(|other| other == server),
            Replacement(_) => {
                self.replace_servers(datacenter)?;
                self.check_recovery()?;
                self.cut_power(|other| other.datacenter != datacenter);
            }
            OfflineReplacement(_) => self.replace_servers(datacenter)?,
            ServerWithoutLeader(_) | Isolation(_) | PathLoss(..) => {}
        }
        self.check_during_fault(time)?;

        self.fault = None;
        self.apply_partitions();
        self.hosts.iter_mut().filter(|host| host.life.is_none()).for_each(|host| host.boot(&self.ground));
        self.check_recovery()?;
        self.complete(async move { readers.join_all().await.into_iter().collect() })
    }

    pub(super) fn cut_power(&mut self, is_affected: impl Fn(Server) -> bool) {
        self.hosts.iter_mut().filter(|host| is_affected(host.node)).for_each(|host| host.cut_power(&self.ground));
    }

    /// Replaces each server in turn, as an operator would.
    fn replace_servers(&mut self, datacenter: Datacenter) -> Result<(), String> {
        for old in self.servers(datacenter) {
            self.add_server(datacenter)?;
            self.wait_until_all_vote()?;
            self.run_for(Duration::from_secs(3))?;
            let new = *self.servers(datacenter).last().expect("a server was added");
            self.request(new, "", &format!("DELETE operator/raft/peer?address={}:8300", old.ip()), "")?;
            self.cut_power(|server| server == old);
            self.hosts.retain(|host| host.node != old);
            self.request(new, "", &format!("PUT agent/force-leave/{}", old.name()), "")?;
        }
        Ok(())
    }

    fn is_cut_by_fault(&self, one: Datacenter, other: Datacenter) -> bool {
        let is_end = |datacenter| [one, other].contains(&datacenter);
        match self.fault {
            Some((Fault::Isolation(datacenter) | Fault::OfflineReplacement(datacenter), _)) => is_end(datacenter),
            Some((Fault::PathLoss(from, to), _)) => is_end(from) && is_end(to),
            _ => false,
        }
    }

    fn is_without_leader(&self, server: Server) -> bool {
        self.fault == Some((Fault::ServerWithoutLeader(server.datacenter), server))
            && self.servers(server.datacenter).len() > 1
    }

    pub(super) fn apply_partitions(&self) {
        let addresses: Vec<IpAddr> = self.hosts.iter().map(|host| host.node.ip()).collect();
        let server = |ip: IpAddr| self.hosts.iter().find(|host| host.node.ip() == ip).expect("a known address").node;
        let network = self.plan.connectivity;
        let is_partial = matches!(self.plan.connectivity, Connectivity::Through(_));
        self.ground.net.set_partitions(&addresses, |from, to| match [from, to].map(|ip| server(ip).datacenter) {
            [one, other] if one == other => self.is_without_leader(server(from)) || self.is_without_leader(server(to)),
            [one, other] => self.is_cut_by_fault(one, other) || is_partial && !network.connects(one, other),
        });
    }

    /// The servers of a datacenter that run and can reach a leader.
    pub(super) fn working_servers(&self, datacenter: Datacenter) -> Vec<Server> {
        let running = self.hosts.iter().filter(|host| host.life.is_some()).map(|host| host.node);
        running.filter(|server| server.datacenter == datacenter && !self.is_without_leader(*server)).collect()
    }

    /// Whether two datacenters work, and the network connects them directly or through the third.
    pub(super) fn are_connected(&self, one: Datacenter, other: Datacenter) -> bool {
        let is_direct = |from, to| {
            let both_work = [from, to].into_iter().all(|datacenter| !self.working_servers(datacenter).is_empty());
            both_work && (from == to || self.plan.connectivity.connects(from, to) && !self.is_cut_by_fault(from, to))
        };
        self.plan.datacenters().any(|relay| is_direct(one, relay) && is_direct(relay, other))
    }
}
