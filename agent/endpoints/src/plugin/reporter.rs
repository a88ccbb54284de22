//! Reports the status of this agent's plugins to the leader, with the agent token.

use std::sync::Arc;
use std::time::Duration;

use agent_api::{Call, Error};
use agent_cluster::acl::TokenPurpose;
use agent_core::backoff::Backoff;
use agent_node_rules::plugin::report::Report;
use agent_runtime::env::Env;
use tokio::sync::Notify;

use crate::Api;
use crate::in_process_api::InProcessApi;

/// The wait time of the blocking query that detects a new leader.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(600);

/// The time limit for the leader to store a report.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// The upper limit of the random delay before a plugin status report. The limit starts at 1 s and doubles with each
/// failure, up to 60 s.
const REPORT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Sends `report()` at the start, whenever the report changes, and to each new leader. `changed` signals that the
/// report may have changed. Runs until the future is dropped.
pub async fn run(api: Arc<Api>, report: impl Fn() -> Report, changed: Arc<Notify>) {
    let mut failures = 0;
    loop {
        let current = report();
        let token = api.access.token(TokenPurpose::Agent);
        let outdated = async {
            while report() == current {
                changed.notified().await;
            }
        };
        let result = tokio::select! {
            biased;
            () = outdated => Ok(()),
            result = keep_report_at_leader(&api, &token, &current, &mut failures) => result,
        };
        if let Err(error) = result {
            if error.status() == Some(403) && api.access.has_newer_agent_token(&token).await {
                continue;
            }
            failures += 1;
            if failures == 1 && error.status() == Some(403) {
                tracing::warn!(%error, "could not report the plugin status for `lictor plugin show`: the agent \
                    token needs node:write on this node");
            } else {
                tracing::debug!(%error, "could not report the plugin status to the leader");
            }
        }
        tokio::time::sleep(random_report_delay(&api.env, failures)).await;
    }
}

/// Returns a random delay before a report. The delay batches rapid changes, and spreads the reports of many agents
/// after an election or an outage.
fn random_report_delay(env: &Env, failures: u32) -> Duration {
    let limit_ms = REPORT_BACKOFF.delay_after_doublings(failures).as_millis() as u64;
    Duration::from_millis(limit_ms / 4 + env.random.u64() % (limit_ms * 3 / 4))
}

/// Sends the report to the leader, and then polls to check that the leader still has it. Returns when the report must
/// be sent again, for example after an election.
async fn keep_report_at_leader(api: &Arc<Api>, token: &str, report: &Report, failures: &mut u32) -> Result<(), Error> {
    let own = InProcessApi::new(Arc::clone(api));
    let path = format!("/v1/internal/plugin-report/{}", agent_compat::go::escape_path(&api.identity.node_name));
    let body = serde_json::to_vec(report).map_err(|error| Error::Config(error.to_string()))?;
    let writer = own.with_token(token).client();
    let sent = agent_runtime::silence::timeout(SEND_TIMEOUT, writer.send(Call::new("PUT", &path).body(body))).await;
    let index = sent.map_err(|_| Error::Transport("the leader did not respond".to_owned()))??.ok()?.index();
    let reader = own.agent_client();
    *failures = 0;
    while reader.send(Call::get(&path).blocking(index, BLOCKING_QUERY_WAIT)).await?.ok()?.index() == index {
        tokio::time::sleep(random_report_delay(&api.env, 0)).await;
    }
    Ok(())
}
