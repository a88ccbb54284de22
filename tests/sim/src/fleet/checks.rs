//! The conditions that must hold after an episode. The checks use only the HTTP API.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::model::{DEPOT_SITE, Device, Node, site_name};
use super::{Episode, Fault};
use crate::federation::api::{Api, ROOT_TOKEN, retry};
use crate::federation::checks::{check_equal, json_to_plain_string};

/// The time limit for a site to reconnect. It covers the 80-second idle timeout, one restart of the idle timer by a
/// keepalive, and a reconnection attempt that may fall back to TCP.
pub(super) const RECONNECT_TIME_LIMIT: Duration = Duration::from_secs(120);

/// Returns the time limit for all sites to reconnect after an episode. The limit is longer after a week-long outage,
/// because a site that has been offline for a day retries only every 5 minutes.
pub(super) fn reconnect_time_limit_after(episode: Episode) -> Duration {
    if matches!(episode.fault, Some(Fault::DownForAWeek(_))) { Duration::from_secs(330) } else { RECONNECT_TIME_LIMIT }
}

pub(super) struct RecoveryChecks {
    pub api: Api,
    pub hub: Vec<Node>,
    /// The admitted devices.
    pub devices: Vec<Device>,
}

impl RecoveryChecks {
    /// Waits for each check in turn, with one deadline for all checks. An error starts with the name of the failed
    /// check.
    pub async fn run(self, limit: Duration) -> Result<(), String> {
        let deadline = Instant::now() + limit;
        // Check requests from the hub to the site first. A request from the site would create a new NAT mapping, which
        // could hide a failure.
        for device in &self.devices {
            retry("reachability", deadline, || self.check_hub_reaches_device(device)).await?;
        }
        for device in &self.devices {
            retry("reachability", deadline, || self.check_device_reaches_hub(device)).await?;
            retry("raft", deadline, || self.check_all_servers_are_voters(&device.servers, device.token)).await?;
            let keys = retry("policy", deadline, || self.read_and_check_keys(device.servers[0], device.token)).await?;
            if let Some(key) = device.acknowledged.difference(&keys).next() {
                return Err(format!("durability: device {} has lost {key}", device.id));
            }
        }
        retry("raft", deadline, || self.check_all_servers_are_voters(&self.hub, ROOT_TOKEN)).await?;
        retry("policy", deadline, || self.read_and_check_keys(self.hub[0], ROOT_TOKEN)).await?;
        retry("listing", deadline, || self.check_site_listing()).await
    }

    /// Checks that every hub server reaches this device under the name of the device's site.
    pub async fn check_hub_reaches_device(&self, device: &Device) -> Result<(), String> {
        let request = format!("GET kv/device?raw&consistent&dc={}", site_name(device.site));
        for node in self.hub.iter().copied() {
            check_equal(node, &request, &self.api.send_ok(node, &request, "").await?.json(), &device.id.into())?;
        }
        Ok(())
    }

    /// Checks that a device can reach the hub. Each of the device's servers sends one request for each site policy that
    /// applies to the device.
    async fn check_device_reaches_hub(&self, device: &Device) -> Result<(), String> {
        let api = self.api.with_token(device.token);
        for node in device.servers.iter().copied() {
            api.send_ok(node, &format!("PUT kv/sites/{}/open?dc=hub", site_name(device.site)), "").await?;
            if device.site == DEPOT_SITE {
                api.send_ok(node, "GET kv/orders?consistent&dc=hub", "").await?;
            } else if self.devices.iter().any(|other| other.site == DEPOT_SITE) {
                api.send_ok(node, &format!("GET kv/device?consistent&dc={}", site_name(DEPOT_SITE)), "").await?;
            }
        }
        Ok(())
    }

    /// Checks that every server is a voter, so that the next fault may hit any server.
    async fn check_all_servers_are_voters(&self, servers: &[Node], token: &str) -> Result<(), String> {
        let members = self.api.with_token(token).list(servers[0], "operator/raft/configuration", "/Servers").await?;
        check_equal(
            servers[0],
            "voters",
            &members.iter().filter(|member| member["Voter"] == true).count(),
            &servers.len(),
        )
    }

    /// Returns all keys of a datacenter. Fails if a forbidden write has taken effect, even if the write was not
    /// acknowledged.
    async fn read_and_check_keys(&self, node: Node, token: &str) -> Result<BTreeSet<String>, String> {
        let keys: BTreeSet<_> =
            self.api.with_token(token).list(node, "kv/?keys", "").await?.iter().map(json_to_plain_string).collect();
        check_equal(node, "forbidden write", &keys.iter().find(|key| key.ends_with("forbidden")), &None)?;
        Ok(keys)
    }

    /// Checks that every hub server lists the admitted sites and no others. Each site must be online and have no
    /// pending devices.
    async fn check_site_listing(&self) -> Result<(), String> {
        let expected: BTreeSet<_> = self.devices.iter().map(|device| site_name(device.site) + " online []").collect();
        for node in self.hub.iter().copied() {
            let sites = self.api.list(node, "sites", "").await?;
            let found = sites
                .iter()
                .map(|site| ["Name", "Status", "Pending"].map(|field| json_to_plain_string(&site[field])).join(" "));
            check_equal(node, "sites", &found.collect(), &expected)?;
        }
        Ok(())
    }
}
