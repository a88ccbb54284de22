//! Scenarios in which an agent returns with a slow clock or an old gossip key, or never returns.

use std::time::Duration;

use agent_runtime::env::Clock;
use serde_json::{Value, json};

use super::{ABSENT_CLIENT, CERTIFICATE_LIFETIME, CLIENT, HUB, Node, SITE, THIEF, World, simulate};
use crate::federation::api::{Api, RECOVERY_TIMEOUT};
use crate::federation::driver::SimulationDriver;
use crate::world::Report;

const HOUR_MS: i64 = 3_600_000;

const FIRST_KEY: &str = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=";
const SECOND_KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";

impl World {
    fn add_invited_clients(&mut self, clients: &[Node]) -> Result<(), String> {
        clients.iter().try_for_each(|client| {
            let invitation = self.invite(HUB[0], json!({}))?;
            self.add_client(*client, &invitation)
        })
    }

    fn expect_live_members(&mut self, at: Node, nodes: &[Node]) -> Result<(), String> {
        let mut names: Vec<_> = nodes.iter().map(|node| node.name).collect();
        names.sort_unstable();
        self.wait_for(at, "GET agent/members", RECOVERY_TIMEOUT, move |found| {
            let live = found.as_array().into_iter().flatten().filter(|member| member["Status"] == 1);
            live.map(|member| &member["Name"]).eq(&names)
        })
    }

    fn rotate_gossip_key(&mut self, at: Node) -> Result<(), String> {
        let former = self.stored_keys(at)?[0].as_str().unwrap_or_default().to_owned();
        [("POST", SECOND_KEY), ("PUT", SECOND_KEY), ("DELETE", &former)].into_iter().try_for_each(|(method, key)| {
            self.request(at, "", &format!("{method} operator/keyring"), json!({ "Key": key }).to_string()).map(drop)
        })
    }

    fn stored_keys(&mut self, node: Node) -> Result<Value, String> {
        let stored =
            std::fs::read(self.host(node).data_dir().join("serf/local.keyring")).map_err(|error| error.to_string())?;
        serde_json::from_slice(&stored).map_err(|error| error.to_string())
    }

    fn expect_key(&mut self, node: Node, key: &str) -> Result<(), String> {
        let keys = self.stored_keys(node)?;
        if keys == json!([key]) { Ok(()) } else { Err(format!("keyring: {} has {keys}", node.name)) }
    }
}

/// A client agent, a server and a federated datacenter restart with clocks that are two hours behind, and in 1970.
pub fn run_slow_clocks(seed: u64) -> Report {
    simulate(seed, |world| {
        world.install_hub()?;
        world.add_servers(&HUB[1..3])?;
        world.add_invited_clients(&[CLIENT])?;
        let invitation = world.invite(HUB[0], json!({ "Wan": true }))?;
        world.add_datacenter(SITE, &invitation)?;
        for is_unset in [false, true] {
            let now_ms = world.host(HUB[0]).wall.wall_ms().cast_signed();
            for node in [CLIENT, HUB[2], SITE] {
                world.cut_power(&[node]);
                world.host(node).wall.set_offset_ms(if is_unset { 24 * HOUR_MS - now_ms } else { -2 * HOUR_MS });
                world.boot(&[node]);
            }
            world.expect_write_accepted(CLIENT)?;
            world.expect_write_accepted(HUB[2])?;
            world.expect_hub_reachable(SITE, "operator")?;
        }
        // A client agent renews its certificate without a correct clock.
        [HUB[2], SITE].into_iter().for_each(|node| world.host(node).wall.set_offset_ms(0));
        world.run_for(2 * CERTIFICATE_LIFETIME)?;
        world.restart(&HUB[..3]);
        world.expect_write_accepted(CLIENT)
    })
}

/// A server, a client agent and a revoked client agent are off during a rotation of the gossip key, and until their
/// certificates have expired.
pub fn run_missed_key_rotation(seed: u64) -> Report {
    simulate(seed, |world| {
        world.install_hub()?;
        world.add_servers(&HUB[1..3])?;
        world.add_invited_clients(&[CLIENT, ABSENT_CLIENT, THIEF])?;
        world.cut_power(&[HUB[2], ABSENT_CLIENT, THIEF]);
        world.request(HUB[0], "", "PUT operator/revocation/thief", "")?;
        world.expect_live_members(HUB[0], &[HUB[0], HUB[1], CLIENT])?;
        world.rotate_gossip_key(HUB[0])?;
        world.run_for(CERTIFICATE_LIFETIME + Duration::from_secs(10))?;

        world.boot(&[HUB[2], ABSENT_CLIENT, THIEF]);
        world.expect_live_members(HUB[0], &[HUB[0], HUB[1], HUB[2], CLIENT, ABSENT_CLIENT])?;
        world.expect_write_accepted(ABSENT_CLIENT)?;
        world.wait_for_voters(HUB[0], 3)?;
        world.expect_write_rejected(THIEF)?;
        [(HUB[2], SECOND_KEY), (ABSENT_CLIENT, SECOND_KEY), (THIEF, FIRST_KEY)]
            .into_iter()
            .try_for_each(|(node, key)| world.expect_key(node, key))
    })
}

/// The leader loses power while it replaces the gossip key after a revocation. A client agent is off, an invitation is
/// unused, and the revoked agent keeps running.
pub fn run_interrupted_revocation(seed: u64) -> Report {
    simulate(seed, |world| {
        world.install_hub()?;
        world.add_servers(&HUB[1..3])?;
        world.add_invited_clients(&[ABSENT_CLIENT, THIEF])?;
        let unused = world.invite(HUB[0], json!({}))?;
        world.cut_power(&[ABSENT_CLIENT]);

        // The rotation waits for the absent agent, which gossip still lists.
        let api = Api::new(&world.ground);
        world.users.spawn(async move { api.send_ok(HUB[0], "PUT operator/revocation/thief", "").await.is_ok() });
        world.run_for(Duration::from_millis(1_000 + seed % 16 * 1_000))?;
        world.restart(&[HUB[0]]);

        world.wait_for(HUB[1], "GET operator/keyring", RECOVERY_TIMEOUT, |found| {
            found[0]["Keys"].as_object().is_some_and(|keys| keys.len() == 1 && !keys.contains_key(FIRST_KEY))
        })?;
        world.boot(&[ABSENT_CLIENT]);
        world.add_client(CLIENT, &unused)?;
        world.expect_live_members(HUB[1], &[HUB[0], HUB[1], HUB[2], CLIENT, ABSENT_CLIENT])?;
        world.expect_write_accepted(ABSENT_CLIENT)?;
        world.expect_key(THIEF, FIRST_KEY)
    })
}

/// Two of three servers return with a removed gossip key. They have a quorum, but nobody takes that key back.
pub fn run_majority_with_removed_key(seed: u64) -> Report {
    simulate(seed, |world| {
        world.install_hub()?;
        world.add_servers(&HUB[1..3])?;
        world.add_invited_clients(&[CLIENT, THIEF])?;
        world.cut_power(&[THIEF]);
        world.request(HUB[0], "", "PUT operator/revocation/thief", "")?;
        world.cut_power(&HUB[1..3]);
        world.expect_live_members(HUB[0], &[HUB[0], CLIENT])?;
        world.rotate_gossip_key(HUB[0])?;

        world.boot(&HUB[1..3]);
        world.restart(&[HUB[0]]);
        world.run_for(Duration::from_secs(60))?;
        world.expect_key(HUB[0], SECOND_KEY)
    })
}

/// Nodes that were pruned keep no former CA in use, whether gossip still knew them or not.
pub fn run_pruned_nodes(seed: u64) -> Report {
    simulate(seed, |world| {
        world.install_hub()?;
        let for_sites = world.request_without_retry(HUB[0], "GET operator/invitations")?[0]["ID"].take();
        let cancellation = format!("DELETE operator/invitation/{}", for_sites.as_str().unwrap_or_default());
        world.request(HUB[0], "", &cancellation, "")?;
        world.add_invited_clients(&[CLIENT, ABSENT_CLIENT, THIEF])?;
        world.cut_power(&[ABSENT_CLIENT, THIEF]);
        let former = world.request_without_retry(HUB[0], "POST operator/ca/rotate")?["CAs"][1]["Fingerprint"].take();
        let removal = format!("DELETE operator/ca/former/{}", former.as_str().unwrap_or_default());
        world.expect_live_members(CLIENT, &[HUB[0], CLIENT])?;
        world.request(CLIENT, "", "PUT agent/force-leave/absent?prune", "")?;
        world.wait_for(HUB[0], "GET operator/ca", RECOVERY_TIMEOUT, |found| {
            found["CAs"][1]["Nodes"] == json!(["thief"])
        })?;

        world.restart(&[HUB[0], CLIENT]);
        world.expect_request_to_keep_failing(HUB[0], &removal)?;
        world.request(HUB[0], "", "PUT agent/force-leave/thief?prune", "")?;
        world.wait_for(HUB[0], "GET operator/ca", RECOVERY_TIMEOUT, |found| found["CAs"][1]["Nodes"] == json!([]))?;
        world.request(HUB[0], "", &removal, "").map(drop)
    })
}
