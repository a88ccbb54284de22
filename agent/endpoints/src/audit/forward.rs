//! Records each `site forward` connection in the agent's log and in the audit log, both at the hub and at the site.
//!
//! Data can be relayed only through an `AuditedPortForward`. This guarantees that every connection is logged and that
//! its time limit is enforced.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use agent_fleet::forward::PortForwardSlot;
use agent_fleet_records::forward::{ForwardRequest, Refusal};
use agent_runtime::env::{Env, Stream};
use agent_runtime::telemetry::audit_sink::encode_audit_event;
use agent_runtime::telemetry::log::format_timestamp;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tokio_util::io::{InspectReader, InspectWriter};

use super::AuditLog;

const NAME_BYTES_MAX: usize = 64;

/// Whether this agent is at the hub or at the site. Each variant also names the other side of the connection.
#[derive(Clone, Copy)]
pub(crate) enum ConnectionSide<'a> {
    /// This agent is at the hub. It relays data between the operator's `client` and `site`.
    AtHub { site: &'a str, client: Option<SocketAddr> },
    /// This agent is at the site. It relays data between `hub` and the target address.
    AtSite { hub: &'a str },
}

/// The details to log for one request to forward a connection.
pub(crate) struct AuditedPortForward {
    env: Env,
    log: Option<Arc<AuditLog>>,
    id: String,
    requested: Instant,
    is_at_hub: bool,
    accessor: String,
    hub: String,
    site: String,
    client: Option<SocketAddr>,
    target: String,
    time_limit: Duration,
}

/// Truncates a name received from another agent, and keeps only its visible ASCII characters.
pub(super) fn sanitize_name(name: &str) -> String {
    name.chars().filter(char::is_ascii_graphic).take(NAME_BYTES_MAX).collect()
}

impl AuditedPortForward {
    pub(crate) fn new(
        env: &Env,
        own: &str,
        log: Option<Arc<AuditLog>>,
        ends: ConnectionSide<'_>,
        request: &ForwardRequest,
    ) -> AuditedPortForward {
        let accessor = sanitize_name(&request.accessor);
        let (hub, site, client, accessor) = match ends {
            ConnectionSide::AtHub { site, client } => (own, site, client, accessor),
            ConnectionSide::AtSite { hub } => (hub, own, None, format!("hub:{accessor}")),
        };
        AuditedPortForward {
            env: env.clone(),
            log,
            id: env.uuid(),
            requested: Instant::now(),
            is_at_hub: matches!(ends, ConnectionSide::AtHub { .. }),
            accessor,
            hub: sanitize_name(hub),
            site: sanitize_name(site),
            client,
            target: request.target.to_string(),
            time_limit: request.time_limit(),
        }
    }

    /// Records that the request was refused.
    pub(crate) fn record_refusal(&self, refusal: Refusal) {
        let AuditedPortForward { accessor, site, target, .. } = self;
        tracing::info!(%accessor, %site, address = %target, reason = %refusal, "refused to forward a connection");
        self.write_audit_event("OperationComplete", json!({"outcome": "refused", "reason": refusal.to_string()}));
    }

    /// Copies data between `remote` and `local` until the streams close, the time limit is reached, or `revoked`
    /// resolves.
    pub(crate) async fn relay_and_audit(
        self,
        slot: PortForwardSlot,
        remote: Box<dyn Stream>,
        local: Box<dyn Stream>,
        revoked: impl Future<Output = ()>,
    ) {
        let mut open = ConnectionAuditGuard::record_start(self);
        let counter = |count: &Arc<AtomicU64>| {
            let count = Arc::clone(count);
            move |bytes: &[u8]| {
                count.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            }
        };
        let to_target = counter(&open.to_target);
        let from_target = counter(&open.from_target);
        let (read, written) = if open.record.is_at_hub { (to_target, from_target) } else { (from_target, to_target) };
        let local = Box::new(InspectReader::new(InspectWriter::new(local, written), read));
        let expired = sleep(open.record.time_limit);
        let outcome = tokio::select! {
            biased;
            () = revoked => "revoked",
            () = expired => "time-limit",
            copied = Box::pin(slot.copy_bidirectional(remote, local)) => match copied {
                Ok(()) => "closed",
                // The agent at the other end has the same time limit, and may close the connection first, which shows
                // up here as an error. So record an error after the time limit as a timeout.
                Err(_) if open.record.requested.elapsed() >= open.record.time_limit => "time-limit",
                Err(_) => "interrupted",
            },
        };
        open.set_outcome(outcome);
    }

    fn write_audit_event(&self, stage: &str, result: Value) {
        let Some(log) = &self.log else { return };
        let now_ms = self.env.clock.wall_ms();
        let payload = json!({
            "id": self.id,
            "version": "1",
            "type": "ForwardEvent",
            "timestamp": format_timestamp(now_ms),
            "auth": {"accessor_id": self.accessor},
            "forward": {
                "hub": self.hub,
                "site": self.site,
                "target": self.target,
                "remote_addr": self.client,
                "time_limit_ms": self.time_limit.as_millis() as u64,
            },
            "result": result,
            "stage": stage,
        });
        let line = encode_audit_event(now_ms, &payload);
        log.sinks.iter().for_each(|sink| sink.write(&line));
    }
}

/// An open connection. Dropping it logs that the connection has closed, so the close is logged even if the task is
/// canceled.
struct ConnectionAuditGuard {
    record: AuditedPortForward,
    started: Instant,
    to_target: Arc<AtomicU64>,
    from_target: Arc<AtomicU64>,
    outcome: &'static str,
}

impl ConnectionAuditGuard {
    fn record_start(record: AuditedPortForward) -> ConnectionAuditGuard {
        let AuditedPortForward { id, accessor, site, target, time_limit, .. } = &record;
        tracing::info!(%id, %accessor, %site, address = %target, ?time_limit, "opened a forwarded connection");
        record.write_audit_event("OperationStart", Value::Null);
        let to_target = Arc::default();
        let from_target = Arc::default();
        ConnectionAuditGuard { record, started: Instant::now(), to_target, from_target, outcome: "interrupted" }
    }

    fn set_outcome(&mut self, outcome: &'static str) {
        self.outcome = outcome;
    }
}

impl Drop for ConnectionAuditGuard {
    fn drop(&mut self) {
        let outcome = self.outcome;
        let duration_ms = self.started.elapsed().as_millis() as u64;
        let bytes_to_target = self.to_target.load(Ordering::Relaxed);
        let bytes_from_target = self.from_target.load(Ordering::Relaxed);
        let id = &self.record.id;
        tracing::info!(%id, outcome, duration_ms, bytes_to_target, bytes_from_target, "closed a forwarded connection");
        let result = json!({
            "outcome": outcome,
            "duration_ms": duration_ms,
            "bytes_to_target": bytes_to_target,
            "bytes_from_target": bytes_from_target,
        });
        self.record.write_audit_event("OperationComplete", result);
    }
}
