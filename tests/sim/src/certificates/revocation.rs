//! Scenarios in which a client agent or a server is stolen and revoked.

use std::time::Duration;

use serde_json::json;

use super::{
    ABSENT_CLIENT, ABSENT_SITE, CA_PROPAGATION_TIMEOUT, CLIENT, FORGED_CLIENT, HUB, HUB_NAME, SITE, THIEF, World,
    simulate,
};
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::world::Report;

/// Revokes a client agent while a thief is running on a copy of that agent's disk. The real client agent then rejoins
/// under the same name with a new invitation. The thief must still be rejected afterward.
pub fn run_client_revocation(seed: u64) -> Report {
    simulate(seed, |world| {
        world.install_hub()?;
        world.add_servers(&HUB[1..3])?;
        let invitation = world.invite(HUB[0], json!({}))?;
        world.add_client(CLIENT, &invitation)?;
        world.cut_power(&[CLIENT]);
        world.start_thief_with_disk_of(CLIENT)?;
        world.expect_write_accepted(THIEF)?;

        world.request_without_retry(HUB[1], "PUT operator/revocation/client")?;
        // Wait for the other servers, which apply the revocation with the next heartbeat.
        world.run_for(Duration::from_secs(2))?;
        world.expect_write_rejected(THIEF)?;
        HUB[..3].iter().try_for_each(|server| world.expect_removed_from_cluster(*server, CLIENT))?;

        world.cut_power(&[THIEF]);
        world.host(CLIENT).config["retry_join"] = json!([world.invite(HUB[0], json!({}))?]);
        world.boot(&[CLIENT]);
        world.wait_for(CLIENT, "PUT kv/probe", CA_PROPAGATION_TIMEOUT, |_| true)?;
        world.cut_power(&[CLIENT]);
        world.boot(&[THIEF]);
        world.expect_write_rejected(THIEF)
    })
}

/// Revokes a hub's first server while that server is running. Another server, a client agent and a site are powered off
/// at the time.
pub fn run_server_revocation(seed: u64) -> Report {
    simulate(seed, |world| {
        let image = world.install_hub()?;
        [SITE, ABSENT_SITE].into_iter().try_for_each(|site| world.add_datacenter(site, &image))?;
        if world.request_without_retry(HUB[0], "PUT operator/revocation/s0").is_ok() {
            return Err("quorum: the only server was revoked".to_owned());
        }
        world.steal_ca_key()?;
        world.add_servers(&HUB[1..])?;
        for client in [CLIENT, ABSENT_CLIENT] {
            let invitation = world.invite(HUB[1], json!({}))?;
            world.add_client(client, &invitation)?;
        }
        world.ground.net.set_dns_name(HUB_NAME, HUB[1].ip());
        world.restart(&[SITE]);
        world.expect_hub_reachable(SITE, "operator")?;
        let backup = world.request(HUB[1], "", "GET snapshot", "")?.body;
        world.cut_power(&[HUB[3], ABSENT_CLIENT, ABSENT_SITE]);

        world.request(HUB[1], "", "PUT operator/revocation/s0", "")?;
        world.expect_current_ca(HUB[1], &[HUB[1], HUB[2], CLIENT])?;
        world.expect_removed_from_cluster(HUB[1], HUB[0])?;
        world.expect_write_accepted(CLIENT)?;
        world.expect_write_rejected(HUB[0])?;
        world.expect_forged_client_to_be_rejected()?;

        world.request(HUB[1], "", "PUT snapshot", backup)?;
        world.restart(&[HUB[0], HUB[1], HUB[2]]);
        world.boot(&[HUB[3], ABSENT_CLIENT]);
        world.wait_for_voters(HUB[1], 3)?;
        [HUB[3], ABSENT_CLIENT].into_iter().try_for_each(|node| world.expect_write_accepted(node))?;
        world.expect_current_ca(HUB[1], &[HUB[3], ABSENT_CLIENT])?;
        world.expect_write_rejected(HUB[0])?;
        world.expect_sites_to_reject_fake_hub()
    })
}

impl World {
    /// Verifies that the real servers reject [`FORGED_CLIENT`], even though its certificate has not expired. The client
    /// first gets a fresh certificate, signed with the stolen CA key.
    fn expect_forged_client_to_be_rejected(&mut self) -> Result<(), String> {
        let addresses: Vec<_> = self.hosts.iter().map(|host| host.node.ip()).collect();
        let is_thief = |ip| [THIEF.ip(), FORGED_CLIENT.ip()].contains(&ip);
        self.ground.net.set_partitions(&addresses, |from, to| is_thief(from) != is_thief(to));
        self.host(FORGED_CLIENT).config["retry_join"] = json!([THIEF.ip()]);
        self.boot(&[THIEF, FORGED_CLIENT]);
        self.expect_write_accepted(FORGED_CLIENT)?;
        // Also power off `HUB[0]`, the revoked server. It still trusts the stolen CA, so it would accept the client.
        self.cut_power(&[THIEF, FORGED_CLIENT, HUB[0]]);
        self.ground.net.set_partitions(&addresses, |_, _| false);
        self.host(FORGED_CLIENT).config["retry_join"] = json!([HUB[1].ip()]);
        self.boot(&[FORGED_CLIENT]);
        self.expect_write_rejected(FORGED_CLIENT)?;
        self.cut_power(&[FORGED_CLIENT]);
        Ok(())
    }

    /// Verifies that a site rejects the fake hub once the site has learned of the revocation. A site learns of it by
    /// reaching the real hub.
    ///
    /// The hub's DNS name points first at the fake hub (`THIEF`), then at the real hub, and then at the fake hub again.
    fn expect_sites_to_reject_fake_hub(&mut self) -> Result<(), String> {
        let addresses: Vec<_> = self.hosts.iter().map(|host| host.node.ip()).collect();
        let is_site = |ip| [SITE.ip(), ABSENT_SITE.ip()].contains(&ip);
        let is_cut = |from, to| from == THIEF.ip() && to != THIEF.ip() && !is_site(to);
        self.ground.net.set_partitions(&addresses, |from, to| is_cut(from, to) || is_cut(to, from));
        self.boot(&[THIEF]);
        self.redirect_sites_to(THIEF.ip());
        self.expect_hub_reachable(ABSENT_SITE, "thief")?;
        self.expect_hub_unreachable(SITE)?;
        self.redirect_sites_to(HUB[1].ip());
        [SITE, ABSENT_SITE].into_iter().try_for_each(|site| self.expect_hub_reachable(site, "operator"))?;
        self.redirect_sites_to(THIEF.ip());
        self.expect_hub_unreachable(ABSENT_SITE)
    }

    fn redirect_sites_to(&mut self, hub: std::net::IpAddr) {
        self.ground.net.set_dns_name(HUB_NAME, hub);
        self.restart(&[SITE, ABSENT_SITE]);
    }
}
