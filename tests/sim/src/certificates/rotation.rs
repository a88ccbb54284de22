//! Scenarios in which a hub, a site or a federated datacenter replaces its CA.

use std::time::Duration;

use agent_core::ca::rotation::FORMER_CAS_MAX;
use serde_json::json;
use tokio::time::sleep;

use super::{
    ABSENT_CLIENT, ABSENT_SITE, CA_PROPAGATION_TIMEOUT, CERTIFICATE_LIFETIME, CLIENT, FORGED_CLIENT, HUB, HUB_NAME,
    Node, SITE, THIEF, World, simulate,
};
use crate::federation::api::{Api, RECOVERY_TIMEOUT};
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::world::Report;

const ROTATE_CA_REQUEST: &str = "POST operator/ca/rotate";
const CLIENT_ADDED_AFTER_ROTATION: Node = Node::hub("late", 13);
const SITE_ADDED_AFTER_ROTATION: Node = Node { datacenter: "late", name: "late-shop", number: 23 };

/// Rotates a hub's CA `FORMER_CAS_MAX` times, under load. One client agent and one site stay powered off during the
/// rotations. Some invitations are created before the rotations and used afterward.
pub fn run_hub_rotation(seed: u64) -> Report {
    simulate(seed, |world| {
        let image = world.install_hub()?;
        world.steal_ca_key()?;
        world.add_servers(&HUB[1..3])?;
        for (client, site) in [(CLIENT, SITE), (ABSENT_CLIENT, ABSENT_SITE)] {
            let invitation = world.invite(HUB[0], json!({}))?;
            world.add_client(client, &invitation)?;
            world.add_datacenter(site, &image)?;
        }
        let unused = world.invite(HUB[0], json!({}))?;
        world.cut_power(&[ABSENT_CLIENT, ABSENT_SITE]);

        world.rotate_under_load()?;
        world.run_for(CERTIFICATE_LIFETIME)?;
        world.boot(&[ABSENT_CLIENT, ABSENT_SITE, FORGED_CLIENT]);
        world.expect_write_accepted(ABSENT_CLIENT)?;
        world.expect_hub_reachable(ABSENT_SITE, "operator")?;
        world.expect_write_rejected(FORGED_CLIENT)?;
        world.add_client(CLIENT_ADDED_AFTER_ROTATION, &unused)?;
        world.add_datacenter(SITE_ADDED_AFTER_ROTATION, &image)?;
        world
            .expect_current_ca(HUB[0], &[HUB[0], HUB[1], HUB[2], CLIENT, ABSENT_CLIENT, CLIENT_ADDED_AFTER_ROTATION])?;

        world.remove_former_cas()?;
        world.restart(&[HUB[0], HUB[1], HUB[2], CLIENT, SITE, ABSENT_SITE]);
        world.expect_write_accepted(CLIENT)?;
        [SITE, ABSENT_SITE].into_iter().try_for_each(|site| world.expect_hub_reachable(site, "operator"))
    })
}

/// Rotates a site's CA, first while the site is connected and then while its hub is down.
pub fn run_site_rotation(seed: u64) -> Report {
    simulate(seed, |world| {
        let image = world.install_hub()?;
        world.add_datacenter(SITE, &image)?;
        world.start_thief_with_disk_of(SITE)?;
        world.cut_power(&[THIEF]);
        world.request_without_retry(SITE, ROTATE_CA_REQUEST)?;
        world.expect_hub_to_accept_site_ca(CA_PROPAGATION_TIMEOUT)?;

        world.cut_power(&[HUB[0]]);
        (1..FORMER_CAS_MAX).try_for_each(|_| world.request_without_retry(SITE, ROTATE_CA_REQUEST).map(drop))?;
        world.boot(&[HUB[0]]);
        world.expect_hub_to_accept_site_ca(RECOVERY_TIMEOUT)?;

        world.cut_power(&[SITE]);
        world.boot(&[THIEF]);
        world.expect_hub_unreachable(THIEF)?;
        world.request(THIEF, "", ROTATE_CA_REQUEST, "")?;
        world.restart(&[THIEF]);
        world.expect_hub_unreachable(THIEF)?;
        world.boot(&[SITE]);
        world.expect_hub_to_accept_site_ca(RECOVERY_TIMEOUT)
    })
}

/// Rotates the CAs of two federated datacenters, one of which invited the other. A thief has the inviter's first CA
/// key. The invited datacenter must reject the thief, although its configured invitation still names that first CA.
pub fn run_federation_rotation(seed: u64) -> Report {
    simulate(seed, |world| {
        world.install_hub()?;
        let invitation = world.invite(HUB[0], json!({ "Wan": true, "Addresses": [HUB_NAME] }))?;
        world.steal_ca_key()?;
        world.add_datacenter(SITE, &invitation)?;
        for node in [HUB[0], SITE] {
            let former =
                world.request_without_retry(node, "POST operator/ca/rotate?compromised")?["CAs"][1]["Fingerprint"]
                    .take();
            world.run_for(CA_PROPAGATION_TIMEOUT * 2)?;
            world.expect_hub_reachable(SITE, "operator")?;
            if node == SITE {
                world.request_without_retry(
                    SITE,
                    &format!("DELETE operator/ca/former/{}", former.as_str().unwrap_or_default()),
                )?;
            }
        }
        world.restart(&[HUB[0], SITE]);
        world.expect_hub_reachable(SITE, "operator")?;

        world.cut_power(&[HUB[0]]);
        world.ground.net.set_dns_name(HUB_NAME, THIEF.ip());
        world.boot(&[THIEF]);
        world.restart(&[SITE]);
        world.expect_hub_unreachable(SITE)
    })
}

impl World {
    /// Rotates the hub's CA `FORMER_CAS_MAX` times, and verifies that one more rotation is rejected. Fails if any
    /// request from the client agent or the site fails during that time.
    fn rotate_under_load(&mut self) -> Result<(), String> {
        let api = Api::new(&self.ground);
        let load = self.users.spawn(async move {
            loop {
                for (node, request) in [(CLIENT, "PUT kv/load"), (SITE, "GET kv/owner?consistent&dc=hub")] {
                    if let Err(error) = api.send_ok(node, request, "").await {
                        return error;
                    }
                }
                sleep(Duration::from_millis(50)).await;
            }
        });
        for _ in 0..FORMER_CAS_MAX {
            self.run_for(Duration::from_millis(self.random.below(3_000)))?;
            self.request_without_retry(HUB[self.random.below(3) as usize], ROTATE_CA_REQUEST)?;
        }
        self.expect_current_ca(HUB[0], &[HUB[0], HUB[1], HUB[2], CLIENT])?;
        if self.request_without_retry(HUB[0], ROTATE_CA_REQUEST).is_ok() {
            return Err("limit: the number of former CAs is unlimited".to_owned());
        }
        self.run_for(CA_PROPAGATION_TIMEOUT)?;
        load.abort();
        // The load task returns only if a request has failed. Otherwise it was canceled above, and the resulting
        // `JoinError` counts as success.
        self.users.block_on(load).map_or(Ok(()), |error| Err(format!("availability: {error}")))
    }

    /// Cancels all invitations, and removes all former CAs.
    fn remove_former_cas(&mut self) -> Result<(), String> {
        for (list, pointer, field, path) in [
            ("GET operator/invitations", "", "ID", "invitation"),
            ("GET operator/ca", "/CAs", "Fingerprint", "ca/former"),
        ] {
            let listed = self.request_without_retry(HUB[0], list)?;
            let items = listed.pointer(pointer).and_then(|items| items.as_array()).into_iter().flatten();
            for id in items.filter(|item| item["Status"] != "current").filter_map(|item| item[field].as_str()) {
                self.request(HUB[0], "", &format!("DELETE operator/{path}/{id}"), "")?;
            }
        }
        Ok(())
    }

    /// Waits until the hub has recorded the fingerprint of the site's current CA, lists no pending device for the site,
    /// and serves the site's requests.
    fn expect_hub_to_accept_site_ca(&mut self, limit: Duration) -> Result<(), String> {
        let current = self.request(SITE, "", "GET operator/ca", "")?.json()["CAs"][0]["Fingerprint"].take();
        self.wait_for(HUB[0], "GET sites", limit, move |sites| {
            sites[0]["Device"]["Fingerprint"] == current && sites[0]["Pending"] == json!([])
        })?;
        self.expect_hub_reachable(SITE, "operator")
    }
}
