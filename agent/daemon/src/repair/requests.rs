//! Serves the hub's requests on a repair connection. This node's own configuration authorizes each of them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::wan::site_connections::until_closed;
use agent_core::sites::caller::AclRuleSet;
use agent_endpoints::AuditLog;
use agent_endpoints::fleet::{SiteEnd, diagnose_running_node, diagnose_stopped_server};
use agent_fleet::forward::write_reply;
use agent_fleet::repair::{HubRequest, RepairLink, respond};
use agent_fleet_records::forward::{ForwardPolicy, ForwardRequest, Refusal};
use agent_fleet_rules::repair::{RepairOrder, RepairPermission, RequestToServer, printable};
use agent_monitor_rules::diagnostics::{DiagnosticsQuery, NodeDiagnostics};
use agent_runtime::dial::is_local;
use agent_runtime::env::Stream;
use agent_runtime::silence;
use agent_runtime::task::spawn;
use tokio::time::timeout;

use super::files::PendingWork;
use super::{Fault, Repair, blocking};
use crate::agent::fleet::agent_ports;
use crate::config::Config;
use crate::release::handover::Handover;

/// How long the restart for an order waits for the audit log, and for the hub to get the response.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(3);

impl Repair {
    pub(super) async fn serve(
        self: Arc<Self>,
        link: Arc<RepairLink>,
        fault: Fault,
        request: HubRequest,
        mut stream: Box<dyn Stream>,
    ) {
        // If the response is lost, the hub reports that.
        let _ = match request {
            HubRequest::Forward(request) => return self.forward(&link, &fault, &request, stream).await,
            HubRequest::Call(RequestToServer::Diagnostics(query)) => {
                respond(&mut stream, self.diagnose(&fault, query).await).await
            }
            HubRequest::Call(RequestToServer::Inspect) => {
                let _guard = self.data_dir.lock().await;
                respond(&mut stream, self.examine(&fault).await).await
            }
            HubRequest::Call(RequestToServer::Retire) => {
                if self.permission() != RepairPermission::Nobody {
                    self.retire().await;
                }
                respond(&mut stream, ()).await
            }
            // A task of its own, so that a lost connection cannot separate a stored order from the restart.
            HubRequest::Call(RequestToServer::Repair(order)) => {
                return drop(spawn(self.take_order(link.hub.clone(), fault, order, stream)));
            }
        };
    }

    async fn take_order(self: Arc<Self>, hub: String, fault: Fault, order: RepairOrder, mut stream: Box<dyn Stream>) {
        let _guard = self.data_dir.lock().await;
        let result = self.store_order(&hub, &fault, order).await.map_err(|error| error.to_string());
        let _ = respond(&mut stream, &result).await;
        if result.is_ok() {
            let _ = silence::timeout(DELIVERY_TIMEOUT, until_closed(&mut stream)).await;
            self.restart.notify_one();
        }
    }

    async fn store_order(&self, hub: &str, fault: &Fault, order: RepairOrder) -> io::Result<()> {
        let starts_cluster = self.examine(fault).await.accept(&order).map_err(io::Error::other)?.starts_cluster;
        let data_dir = self.files.data_dir.clone();
        let action = order.action;
        blocking(move || super::disk_reserve::release(&data_dir, action)).await?;
        if let Some(audit) = self.audit_log(fault).await? {
            audit.record_repair(hub, &order, self.env.clock.wall_ms());
            timeout(DELIVERY_TIMEOUT, audit.flush()).await?;
        }
        tracing::warn!(
            hub,
            action = order.action.name(),
            accessor = printable(&order.accessor),
            "the hub has ordered a repair"
        );
        self.files.store(&PendingWork::Order { order, starts_cluster }).await
    }

    async fn audit_log(&self, fault: &Fault) -> io::Result<Option<Arc<AuditLog>>> {
        if let Some(api) = fault.api.upgrade() {
            return Ok(api.audit.clone());
        }
        let outputs = self.config().audit.clone();
        let clock = Arc::clone(&self.env.clock);
        blocking(move || (!outputs.is_empty()).then(|| AuditLog::open(&outputs, &clock).map(Arc::new)).transpose())
            .await
    }

    async fn diagnose(&self, fault: &Fault, mut query: DiagnosticsQuery) -> NodeDiagnostics {
        let config = self.config();
        // A hub without ACLs has not authenticated its caller, and the site's anonymous token cannot be resolved now.
        let is_anonymous = query.limits.is_empty() && config.access.enabled;
        query.limits.extend(
            config.wan.fleet.hub_policy.clone().or(is_anonymous.then(Vec::new)).map(AclRuleSet::deny_by_default),
        );
        let diagnostics = match fault.api.upgrade() {
            Some(api) => Box::pin(diagnose_running_node(&api, query)).await,
            None => {
                diagnose_stopped_server(&config.identity.node_name, &fault.cause, config.fleet.allow_diagnostics, query)
            }
        };
        let release = Handover::current().and_then(|handover| handover.launch.selection.name()).unwrap_or_default();
        NodeDiagnostics { release, allows_repair: Some(self.permission() != RepairPermission::Nobody), ..diagnostics }
    }

    async fn forward(&self, link: &RepairLink, fault: &Fault, request: &ForwardRequest, mut stream: Box<dyn Stream>) {
        let Ok(audit) = self.audit_log(fault).await else {
            return write_reply(&mut stream, Err(Refusal::Unavailable)).await;
        };
        let policy =
            |config: &Config| ForwardPolicy { listed: config.fleet.forward.clone(), agent_ports: agent_ports(config) };
        let config = self.config();
        let members = fault.api.upgrade().map(|api| api.gossip.roster().members.clone()).unwrap_or_default();
        let admitted = request.authorize(config.wan.fleet.hub_policy.as_deref()).and_then(|()| {
            let own = (&*config.identity.node_name, config.network.advertise);
            Ok((policy(&config).resolve_target(&request.target, own, &members, is_local)?, link.admit_port_forward()?))
        });
        let revoked = async {
            drop(self.config.subscribe().wait_for(|config| !policy(config).lists_target(&request.target)).await)
        };
        SiteEnd { env: &self.env, site: &config.identity.datacenter, hub: &link.hub, audit }
            .forward(request, admitted, stream, revoked)
            .await;
    }
}
