//! `-wait`: follows the nodes until they run the version that a command has selected.

use std::time::Duration;

use agent_cli::client::Client;
use agent_cli::command::{Failure, Invocation};
use agent_compat::duration;
use agent_compat::goflag::FlagSpec;
use agent_endpoints::plugin::view::{NodeView, PluginStatusByNode};
use agent_node_rules::plugin::report::NodePluginState;
use tokio::time::Instant;

use super::show::{get_json, show_nodes};

pub(super) const WAIT_FLAG: FlagSpec =
    FlagSpec::bool("wait", "Wait until every reachable node runs the version. Fails if a node rejects it.");

pub(super) const TIMEOUT_FLAG: FlagSpec =
    FlagSpec::value("timeout", "duration", "The limit for -wait. (default \"5m\")");

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns how long to wait, or `None` without `-wait`.
pub(super) fn requested_wait(run: &Invocation) -> Result<Option<Duration>, Failure> {
    let text = run.flags.last("timeout").unwrap_or("5m");
    let invalid = |_| Failure::new(format!("Invalid -timeout {text:?}: use a duration such as 5m"));
    let limit = Duration::from_millis(duration::parse_ms(text).map_err(invalid)?);
    Ok(run.flags.bool("wait").then_some(limit))
}

/// Waits until the nodes have activated or rejected the version `digest`, and prints their states.
pub(super) fn wait(
    run: &mut Invocation,
    client: &Client,
    name: &str,
    digest: &str,
    limit: Duration,
) -> Result<(), Failure> {
    let started = Instant::now();
    loop {
        let is_over = started.elapsed() >= limit;
        match get_json::<PluginStatusByNode>(client, &format!("/v1/plugin/nodes/{name}")) {
            Ok(view) => {
                let progress = Progress::of(&view, digest);
                if is_over || progress.has_ended() {
                    show_nodes(run, &view);
                    return progress.into_result(name);
                }
            }
            Err(error) if is_over => {
                return Err(Failure::new(format!("Could not read the status of each node: {error}")));
            }
            // The servers may be electing a leader.
            Err(_) => {}
        }
        client.block_on(async { tokio::time::sleep(POLL_INTERVAL).await });
    }
}

/// Counts the reachable nodes that follow the published version.
#[derive(Default)]
struct Progress {
    active: usize,
    rejecting: usize,
    pending: usize,
}

impl Progress {
    fn of(view: &PluginStatusByNode, digest: &str) -> Progress {
        let mut progress = Progress::default();
        for NodeView { state, status, .. } in &view.nodes {
            if *state == NodePluginState::Unreachable || status.is_pinned {
                continue;
            }
            if status.digest == digest {
                progress.active += 1;
            } else if status.rejected == digest {
                progress.rejecting += 1;
            } else {
                progress.pending += 1;
            }
        }
        progress
    }

    fn has_ended(&self) -> bool {
        self.pending == 0 && self.active + self.rejecting > 0
    }

    fn into_result(self, name: &str) -> Result<(), Failure> {
        let all = self.active + self.rejecting + self.pending;
        let message = match self {
            Progress { rejecting: count @ 1.., .. } => {
                format!(
                    "{count} of {all} nodes rejected the version. To select the one before it, run `lictor plugin rollback {name}`."
                )
            }
            Progress { pending: count @ 1.., .. } => format!("{count} of {all} nodes do not run the version yet."),
            Progress { active: 0, .. } => {
                format!("No visible node runs the published plugin. Add the block `plugin {name:?} {{}}` to an agent.")
            }
            Progress { .. } => return Ok(()),
        };
        Err(Failure::new(message))
    }
}
