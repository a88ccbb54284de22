//! The conditions that must hold after recovery from a fault. The checks use only the HTTP API.

use std::collections::BTreeSet;
use std::fmt::Debug;

use serde_json::Value;
use tokio::time::Instant;

use super::api::{Api, RECOVERY_TIMEOUT, retry, uuid};
use super::host::HostId;
use super::plan::Datacenter::{self, Edge, Hub, Peer, Replica};
use super::plan::{Node, Plan};
use super::workload::{READER_TOKEN_NUMBERS, Workload};

/// A certificate's validity starts this many seconds before the certificate is issued.
const CERTIFICATE_BACKDATING_SECONDS: f64 = 3600.0;

pub(super) struct RecoveryChecks {
    pub api: Api,
    pub plan: Plan,
    pub workload: Workload,
}

impl RecoveryChecks {
    /// Retries each check in turn until it passes, with one deadline for all checks. An error starts with the name of
    /// the failed check.
    pub async fn run(self) -> Result<(), String> {
        if let Some(node) = self.workload.ledger().unauthorized {
            return Err(format!("acl: {} accepted an unauthorized write", node.name()));
        }
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        // The order matters. Most checks send requests to secondary datacenters, which get their ACL tokens from the
        // hub over the WAN. So check the hub's certificates and the WAN pool first.
        retry("renewal", deadline, || self.check_certificates_are_valid(&[Hub])).await?;
        retry("federation", deadline, || self.check_wan_members()).await?;
        retry("renewal", deadline, || self.check_certificates_are_valid(&[Replica, Edge, Peer])).await?;
        retry("federation", deadline, || self.check_routes()).await?;
        retry("raft", deadline, || self.check_all_servers_are_voters()).await?;
        retry("replication", deadline, || self.check_replicated_data()).await?;
        retry("replication", deadline, || self.check_replication_status()).await?;
        retry("acl", deadline, || self.check_tokens()).await?;
        retry("peering", deadline, || self.check_exported_service()).await?;
        retry("durability", deadline, || self.check_acknowledged_writes()).await
    }

    fn nodes(&self, datacenters: &[Datacenter]) -> Vec<Node> {
        self.plan.nodes.iter().copied().filter(|node| datacenters.contains(&node.datacenter)).collect()
    }

    fn servers(&self, datacenters: &[Datacenter]) -> Vec<Node> {
        self.nodes(datacenters).into_iter().filter(|node| node.is_server).collect()
    }

    /// Checks that every agent presents a certificate that is valid now.
    async fn check_certificates_are_valid(&self, datacenters: &[Datacenter]) -> Result<(), String> {
        let valid = 1.0..=self.plan.certificate_lifetime.as_secs_f64() + CERTIFICATE_BACKDATING_SECONDS;
        for node in self.nodes(datacenters) {
            let gauges = self.api.list(node, "agent/metrics", "/Gauges").await?;
            let gauge =
                gauges.iter().find(|gauge| json_to_plain_string(&gauge["Name"]).ends_with("agent.tls.cert.expiry"));
            let seconds = gauge.and_then(|gauge| gauge["Value"].as_f64());
            if !seconds.is_some_and(|seconds| valid.contains(&seconds)) {
                return Err(format!("the certificate of {} expires in {seconds:?} seconds", node.name()));
            }
        }
        Ok(())
    }

    /// Checks that every server lists exactly the federated servers as alive.
    async fn check_wan_members(&self) -> Result<(), String> {
        let servers = self.servers(&Datacenter::FEDERATED);
        let expected: BTreeSet<_> =
            servers.iter().map(|node| format!("{}.{}", node.name(), node.datacenter.name())).collect();
        for node in servers {
            let members = self.api.list(node, "agent/members?wan=1", "").await?;
            let alive = members
                .iter()
                .filter(|member| member["Status"] == 1)
                .map(|member| json_to_plain_string(&member["Name"]));
            check_equal(node, "WAN members", &alive.collect(), &expected)?;
            check_equal(node, "number of WAN members", &members.len(), &expected.len())?;
        }
        Ok(())
    }

    /// Checks that every agent reaches the leader of every datacenter.
    async fn check_routes(&self) -> Result<(), String> {
        for node in self.nodes(&Datacenter::FEDERATED) {
            for dc in Datacenter::FEDERATED.map(Datacenter::name) {
                self.api.send_ok(node, &format!("GET kv/ledger/{dc}/first?consistent&dc={dc}"), "").await?;
            }
        }
        Ok(())
    }

    /// Checks that every server is a voter, so that the next fault may hit any server.
    async fn check_all_servers_are_voters(&self) -> Result<(), String> {
        for datacenter in Datacenter::ALL {
            let node = datacenter.first_server();
            let servers = self.api.list(node, "operator/raft/configuration", "/Servers").await?;
            let voters = servers.iter().filter(|server| server["Voter"] == true).count();
            check_equal(node, "voters", &voters, &self.servers(&[datacenter]).len())?;
        }
        Ok(())
    }

    /// Checks that replicated keys and config entries equal those of the hub.
    async fn check_replicated_data(&self) -> Result<(), String> {
        for (replica, path, [name, value]) in [
            (Replica, "kv/app/?recurse", ["Key", "Value"]),
            (Edge, "kv/app/?recurse", ["Key", "Value"]),
            (Replica, "config/service-defaults", ["Name", "Meta"]),
        ] {
            let contents = |records: Vec<Value>| -> Vec<String> {
                records
                    .iter()
                    .map(|record| {
                        format!("{}={}", json_to_plain_string(&record[name]), json_to_plain_string(&record[value]))
                    })
                    .collect()
            };
            let expected = contents(self.api.list(Hub.first_server(), path, "").await?);
            let node = replica.first_server();
            check_equal(node, path, &contents(self.api.list(node, path, "").await?), &expected)?;
        }
        Ok(())
    }

    /// Checks that no server reports a replication error or lag.
    async fn check_replication_status(&self) -> Result<(), String> {
        for node in self.servers(&[Replica, Edge]) {
            let sources = self.api.list(node, "operator/replication", "").await?;
            if let Some(status) = sources.iter().find(|status| status["Error"] != "" || status["BehindMs"] != 0) {
                return Err(format!("{} reports {status}", node.name()));
            }
        }
        Ok(())
    }

    /// Checks that every agent accepts the tokens that the hub has, and rejects the tokens that the hub has deleted.
    async fn check_tokens(&self) -> Result<(), String> {
        let tokens = self.api.list(Hub.first_server(), "acl/tokens", "").await?;
        for reader in READER_TOKEN_NUMBERS {
            let exists = tokens.iter().any(|token| token["AccessorID"] == uuid(reader << 8));
            for node in self.nodes(&Datacenter::FEDERATED) {
                let response = self.api.with_token(&uuid(reader)).send(node, "GET kv/app/first", "").await?;
                check_equal(node, "status for a token", &response.status, &if exists { 200 } else { 403 })?;
            }
        }
        Ok(())
    }

    /// Checks that the cluster peer sees one healthy instance of `web`, a service that runs on the hub's client agent.
    async fn check_exported_service(&self) -> Result<(), String> {
        let node = Peer.first_server();
        let instances = self.api.list(node, "health/service/web?peer=hub&passing&consistent", "").await?;
        check_equal(node, "imported instances", &instances.len(), &1)
    }

    /// Checks that each datacenter has all writes that it acknowledged, and no write that was addressed to another
    /// datacenter.
    async fn check_acknowledged_writes(&self) -> Result<(), String> {
        for datacenter in Datacenter::FEDERATED {
            let node = datacenter.first_server();
            let prefix = format!("ledger/{}/", datacenter.name());
            let keys: BTreeSet<_> =
                self.api.list(node, "kv/ledger/?keys", "").await?.iter().map(json_to_plain_string).collect();
            check_equal(node, "misrouted write", &keys.iter().find(|key| !key.starts_with(&prefix)), &None)?;
            let ledger = self.workload.ledger();
            let lost = ledger.acknowledged.iter().find(|(target, key)| *target == datacenter && !keys.contains(key));
            check_equal(node, "lost write", &lost, &None)?;
        }
        Ok(())
    }
}

pub(crate) fn json_to_plain_string(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

pub(crate) fn check_equal<T: PartialEq + Debug>(
    node: impl HostId,
    what: &str,
    found: &T,
    expected: &T,
) -> Result<(), String> {
    if found == expected {
        Ok(())
    } else {
        Err(format!("{}: {what}: found {found:?}, expected {expected:?}", node.name()))
    }
}
