//! Single stories of small federations.

use std::time::Duration;

use tokio::time::Instant;

use super::plan::PRIMARY;
use super::{Connectivity, Fault, Plan, World, simulate};
use crate::federation::api::Api;
use crate::federation::checks::check_equal;
use crate::federation::driver::SimulationDriver;
use crate::world::Report;

const SECOND: Duration = Duration::from_secs(1);

fn plan(sizes: &[u8], connectivity: Connectivity) -> Plan {
    Plan { sizes: sizes.into(), connectivity, is_join_configured: true, faults: Vec::new() }
}

impl World {
    fn set_fault(&mut self, fault: Option<Fault>) {
        self.fault = fault.map(|fault| (fault, self.servers(PRIMARY)[0]));
        self.apply_partitions();
    }

    /// The number of connections of `dc1` to `dc2`, and their bytes with IP and UDP headers.
    fn connections_of_secondaries(&mut self) -> Result<(usize, u64), String> {
        let mut count = 0;
        let mut bytes = 0;
        for server in self.servers(1) {
            let links = self.request(server, "", "GET operator/links", "")?.json();
            for link in links.as_array().into_iter().flatten().filter(|link| link["Datacenter"] == "dc2") {
                let number = |field: &str| link[field].as_u64().unwrap_or_default();
                count += 1;
                bytes += number("BytesSent") + number("BytesReceived") + 2 * 28 * number("PacketsSent");
            }
        }
        Ok((count, bytes))
    }
}

/// Two idle secondaries of `servers` servers keep `connections` connections, and use traffic within `megabytes` a month.
/// A query for one of them still fails over within seconds.
pub fn idle_pair(
    connectivity: Connectivity,
    servers: u8,
    connections: usize,
    megabytes: std::ops::Range<u64>,
) -> Report {
    simulate(0, plan(&[1, servers, servers], connectivity), |world| {
        world.set_up()?;
        world.run_for(600 * SECOND)?;
        let (_, before) = world.connections_of_secondaries()?;
        world.run_for(1_200 * SECOND)?;
        let (count, after) = world.connections_of_secondaries()?;
        let from = world.servers(1)[0];
        let monthly = (after - before) * 3 * 24 * 30 / 1_000_000;
        check_equal(from, "connections", &count, &connections)?;
        check_equal(from, &format!("{monthly} MB a month within {megabytes:?}"), &megabytes.contains(&monthly), &true)?;

        world.set_fault(Some(Fault::PathLoss(1, 2)));
        let api = Api::new(&world.ground).with_timeout(3 * SECOND);
        world.complete(async move { api.send_ok(from, "GET catalog/nodes?dc=dc2", "").await.map(drop) })
    })
}

/// A prepared query over HTTP waits for the end of a short outage of its only other datacenter.
pub fn failover_query_in_short_outage() -> Report {
    simulate(0, plan(&[1, 1], Connectivity::Full), |world| {
        world.set_up()?;
        world.set_fault(Some(Fault::Isolation(1)));
        let api = Api::new(&world.ground).with_timeout(20 * SECOND);
        let from = world.servers(PRIMARY)[0];
        let query = world.users.spawn(async move { api.list(from, "query/in-dc1/execute", "/Nodes").await });
        world.run_for(5 * SECOND)?;
        world.set_fault(None);
        let nodes = world.complete(async move { query.await.map_err(|error| error.to_string())? })?;
        check_equal(from, "instances", &nodes.len(), &1)
    })
}

/// A datacenter behind NAT finds the primary within `limit` after an outage of its uplink.
pub fn reconnection(outage: Duration, limit: Duration) -> Report {
    simulate(0, plan(&[1, 1], Connectivity::NatFrom(1)), |world| {
        world.set_up()?;
        world.set_fault(Some(Fault::Isolation(1)));
        world.run_for(outage)?;
        world.set_fault(None);
        let api = Api::new(&world.ground);
        let from = world.servers(PRIMARY)[0];
        world.complete(async move {
            let request = || api.send_ok(from, "GET catalog/nodes?dc=dc1", "");
            crate::federation::api::retry("route", Instant::now() + limit, request).await.map(drop)
        })
    })
}
