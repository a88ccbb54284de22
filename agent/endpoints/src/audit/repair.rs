//! Records a hub's repair order in the site's audit log.

use agent_fleet_rules::repair::RepairOrder;
use agent_runtime::telemetry::audit_sink::encode_audit_event;
use agent_runtime::telemetry::log::format_timestamp;
use serde_json::json;

use super::AuditLog;
use super::forward::sanitize_name;

impl AuditLog {
    /// Records that this server has accepted a repair order from `hub`.
    pub fn record_repair(&self, hub: &str, order: &RepairOrder, now_ms: u64) {
        let payload = json!({
            "id": format!("{:x}", order.id),
            "version": "1",
            "type": "RepairEvent",
            "timestamp": format_timestamp(now_ms),
            "auth": {"accessor_id": format!("hub:{}", sanitize_name(&order.accessor))},
            "repair": {"hub": hub, "action": order.action},
            "stage": "OperationStart",
        });
        let line = encode_audit_event(now_ms, &payload);
        self.sinks.iter().for_each(|sink| sink.write(&line));
    }
}
