//! Injects each kind of fault, and ends the fault.

use std::net::IpAddr;
use std::time::Duration;

use agent_runtime::env::{Clock, Random};
use serde_json::json;

use super::Federation;
use super::api::{REPLACEMENT_SERVER_TOKEN, ROOT_TOKEN};
use super::driver::SimulationDriver;
use super::host::{Host, HostId};
use super::plan::{Datacenter, Fault, FaultScope, Node};
use crate::agents::net::NetworkConditions;

/// The duration of a long outage. It exceeds both the default certificate lifetime and the time for which servers
/// remember an invitation.
const LONG_OUTAGE_MS: u64 = 10 * 24 * 3600 * 1000;

/// The time between a backup and its restore. The restore undoes the writes of this period.
const BACKUP_AGE_AT_RESTORE: Duration = Duration::from_secs(8);

impl Federation {
    /// Injects a fault, and returns when the fault is over.
    pub(super) fn inject(&mut self, fault: Fault) -> Result<(), String> {
        match fault {
            Fault::PowerCut(scope, time) => {
                self.cut_power(scope);
                self.run_for(time)?;
                self.boot(scope)
            }
            Fault::BootIn1970(scope, time) => {
                self.cut_power(scope);
                self.set_clock_offsets(scope, -self.hosts[0].wall.wall_ms().cast_signed())?;
                self.boot(scope)?;
                self.run_for(time)?;
                self.set_clock_offsets(scope, 0)
            }
            Fault::LongOutage => {
                self.cut_power(FaultScope::All);
                self.ground.clock.advance(LONG_OUTAGE_MS);
                self.boot(FaultScope::All)
            }
            Fault::ClockStep(scope, seconds, time) => {
                self.set_clock_offsets(scope, seconds * 1000)?;
                self.run_for(time)?;
                self.set_clock_offsets(scope, 0)
            }
            Fault::Partition(scope, time) => {
                self.partition(Some(scope));
                self.run_for(time).map(|()| self.partition(None))
            }
            Fault::PacketLoss(time) => {
                self.ground.net.set_conditions(NetworkConditions { lost: 100, ..NetworkConditions::LOSSY });
                self.run_for(time).map(|()| self.ground.net.set_conditions(NetworkConditions::RELIABLE))
            }
            Fault::Restore(datacenter) => self.back_up_and_restore(datacenter, |_| Ok(ROOT_TOKEN)),
            Fault::Rebuild(datacenter) => {
                self.back_up_and_restore(datacenter, |world| world.replace_servers(datacenter))
            }
            Fault::RebuildOffline(datacenter) => self.rebuild_datacenter_offline(datacenter),
        }
    }

    /// Boots hosts in random order, within a few seconds.
    pub(super) fn boot(&mut self, scope: FaultScope) -> Result<(), String> {
        self.for_each_host_in_random_order(scope, |world, position| world.hosts[position].boot(&world.ground))
    }

    fn set_clock_offsets(&mut self, scope: FaultScope, error_ms: i64) -> Result<(), String> {
        self.for_each_host_in_random_order(scope, |world, position| world.hosts[position].wall.set_offset_ms(error_ms))
    }

    fn for_each_host_in_random_order(
        &mut self,
        scope: FaultScope,
        action: impl Fn(&mut Self, usize),
    ) -> Result<(), String> {
        let mut positions: Vec<_> = (0..self.hosts.len()).filter(|at| scope.contains(self.hosts[*at].node)).collect();
        positions.sort_by_cached_key(|_| self.random.u64());
        positions.into_iter().try_for_each(|position| {
            action(self, position);
            self.run_for(Duration::from_millis(self.random.below(800)))
        })
    }

    pub(super) fn cut_power(&mut self, scope: FaultScope) {
        self.hosts.iter_mut().filter(|host| scope.contains(host.node)).for_each(|host| host.cut_power(&self.ground));
    }

    /// Disconnects the `isolated` hosts and reconnects all other hosts. Two spokes never reach each other directly.
    pub(super) fn partition(&self, isolated: Option<FaultScope>) {
        let nodes = &self.plan.nodes;
        let node = |ip: IpAddr| *nodes.iter().find(|node| node.ip() == ip).expect("a known address");
        let is_cut = |from: Node, to: Node| match isolated {
            Some(FaultScope::All) => true,
            Some(scope) if scope.contains(from) != scope.contains(to) => true,
            _ => from.datacenter != to.datacenter && ![from.datacenter, to.datacenter].contains(&Datacenter::Hub),
        };
        let addresses: Vec<_> = nodes.iter().map(|node| node.ip()).collect();
        self.ground.net.set_partitions(&addresses, |from, to| is_cut(node(from), node(to)));
    }

    /// Saves a backup, calls `disaster`, and restores the backup with the token that `disaster` returns.
    fn back_up_and_restore(
        &mut self,
        datacenter: Datacenter,
        disaster: impl FnOnce(&mut Self) -> Result<&'static str, String>,
    ) -> Result<(), String> {
        let server = self.random.pick(&self.servers(datacenter));
        let saved = self.workload.ledger().acknowledged.clone();
        let backup = self.request(server, ROOT_TOKEN, "GET snapshot", "")?.body;
        self.run_for(BACKUP_AGE_AT_RESTORE)?;
        let token = disaster(self)?;
        self.request(server, token, "PUT snapshot", backup)?;
        // The restore has discarded this datacenter's writes since the backup, so remove them from the list of
        // acknowledged writes. Stop the workload first, because a late acknowledgment could add such a write again.
        self.stop_workload();
        self.workload.ledger().acknowledged.retain(|write| write.0 != datacenter || saved.contains(write));
        Ok(())
    }

    /// Replaces all servers of a datacenter with a new, empty cluster. The new servers keep the old names and
    /// addresses. Returns the new cluster's management token.
    fn replace_servers(&mut self, datacenter: Datacenter) -> Result<&'static str, String> {
        for node in self.servers(datacenter) {
            self.cut_power(FaultScope::Node(node));
            let mut new = Host::new(node, &self.plan, self.random.u64(), &self.ground);
            if let Some(invitation) = self.host(node).config.get("retry_join_wan") {
                new.config["retry_join_wan"] = invitation.clone();
            }
            *self.host(node) = new;
        }
        let token = if matches!(datacenter, Datacenter::Hub | Datacenter::Peer) {
            ROOT_TOKEN
        } else {
            REPLACEMENT_SERVER_TOKEN
        };
        self.host(datacenter.first_server()).config["acl"]["tokens"]["initial_management"] = json!(token);
        self.start(datacenter.first_server())?;
        self.invite_members(datacenter, token).map(|()| token)
    }

    fn rebuild_datacenter_offline(&mut self, datacenter: Datacenter) -> Result<(), String> {
        let server = datacenter.first_server();
        let mut old_index = 0;
        self.back_up_and_restore(datacenter, |world| {
            old_index = world.raft_index(server);
            world.partition(Some(FaultScope::Datacenter(datacenter)));
            world.replace_servers(datacenter)
        })?;
        // A restore normally replaces the tokens, so that `ROOT_TOKEN` works again. `Datacenter::Edge` is the
        // exception: it resolves tokens at the hub, so its backup contains none. The restore has left its current
        // tokens in place, including `REPLACEMENT_SERVER_TOKEN`.
        let token = if datacenter == Datacenter::Edge { REPLACEMENT_SERVER_TOKEN } else { ROOT_TOKEN };
        while self.raft_index(server) <= old_index {
            self.request(server, token, "PUT kv/filler", self.random.u64().to_string())?;
        }
        self.partition(None);
        Ok(())
    }

    fn raft_index(&mut self, server: Node) -> u64 {
        let store = self.host(server).life.as_ref().and_then(|life| life.store());
        store.map_or(0, |store| store.read(|state| state.index))
    }
}
