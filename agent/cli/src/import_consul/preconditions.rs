//! What must hold before an import writes its first record.

use std::time::Duration;

use agent_compat::host_port::split_host_port;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::writer::Writer;
use crate::client::{Call, Client};
use crate::command::{json_array_items, json_field_text};
use crate::progress::Progress;

const REPLICATION_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Writer<'_> {
    /// Rejects the snapshot of another cluster, which would end the servers' wait with the wrong data.
    pub fn require_own_snapshot(&self, registrations: &[Value]) -> Result<(), String> {
        let raft = self.get("/v1/operator/raft/configuration")?;
        let is_saved = |server: &Value| {
            let address = json_field_text(server, "Address");
            let host = split_host_port(&address).unwrap_or_default().0;
            registrations
                .iter()
                .any(|node| node["ID"] == server["ID"] || node["Node"] == server["Node"] && node["Address"] == host)
        };
        // The snapshot cannot list servers on new machines, but it lists the former Consul clients that have joined.
        let is_member = |node: &Value| self.destination.member_ids.contains(&json_field_text(node, "ID"));
        if json_array_items(&raft["Servers"]).iter().any(is_saved) || registrations.iter().any(is_member) {
            return Ok(());
        }
        Err("The snapshot has none of these agents, so it is from another cluster. Nothing was imported. To import it \
             anyway, run `lictor import-consul -finish` first."
            .to_owned())
    }

    /// Waits until a secondary has the primary's config entries, which include its intentions.
    pub fn wait_for_config_entries(&mut self) -> Result<(), String> {
        let mut error = None;
        poll_until(self.client, self.progress, || {
            let tasks = self.get("/v1/operator/replication")?;
            let waiting = json_array_items(&tasks).iter().find(|task| task["Kind"] == "entries" && task["Index"] == 0);
            error = waiting.map(|task| format!("The config entries are not replicated yet: {}", task["Error"]));
            Ok(error.is_none())
        })?;
        self.report.rejected.extend(error);
        Ok(())
    }
}

/// In a secondary, waits for the primary's ACLs. They include the operator's token, and local tokens link to them.
pub(super) fn wait_for_acls(client: &Client, progress: &Progress) -> Result<(), String> {
    let is_ready = || {
        // The next request reports any other problem.
        let status: Value = client.send(Call::get("/v1/acl/replication"))?.json().unwrap_or_default();
        Ok(status["Enabled"] != true || status["ReplicatedIndex"] != 0)
    };
    let message = "the primary's ACLs are not replicated: check the WAN connection and acl.tokens.replication";
    poll_until(client, progress, is_ready)?.then_some(()).ok_or_else(|| message.to_owned())
}

/// Returns false after [`REPLICATION_TIMEOUT`].
fn poll_until(
    client: &Client,
    progress: &Progress,
    mut is_ready: impl FnMut() -> Result<bool, String>,
) -> Result<bool, String> {
    let deadline = Instant::now() + REPLICATION_TIMEOUT;
    while !is_ready()? {
        if Instant::now() >= deadline {
            return Ok(false);
        }
        progress.start("Waiting for the primary datacenter", 0);
        client.block_on(async { sleep(POLL_INTERVAL).await });
    }
    Ok(true)
}
