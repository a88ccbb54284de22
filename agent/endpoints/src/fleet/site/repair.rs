//! `/v1/sites/repair/NAME`: examines the broken servers of a site, and orders a repair. The rules are in
//! [`agent_fleet_rules::repair`].

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_api::site::{RepairActionView, SiteRepairView};
use agent_core::state::State;
use agent_fleet_records::history::EventKind;
use agent_fleet_records::registry::SiteChangeError;
use agent_fleet_records::wire::ServerInfo;
use agent_fleet_rules::history::{Change, append_history_ops};
use agent_fleet_rules::repair::{
    RepairAction, RepairOrder, RepairPlan, RepairRefusal, RequestToServer, ServerCondition, plan_site_repair,
    printable, retire_clusters_op,
};
use agent_http::message::{ApiError, Request, Response};
use futures_util::future::join_all;
use hyper::StatusCode;

use super::{api_error, require_acl_write};
use crate::ServerApi;
use crate::fleet::history::history_event_origin;

/// What the hub has just learned about a site.
struct Examination {
    /// The hub's state from before the examination.
    state: Arc<State>,
    has_leader: bool,
    servers: Vec<ServerCondition>,
    causes: BTreeMap<String, String>,
    accessor: String,
}

impl Examination {
    async fn of(api: &ServerApi, request: &Request) -> Result<Examination, ApiError> {
        require_acl_write(request)?;
        api.server().barrier().await?;
        let site = request.path_after_route();
        let state = api.store.snapshot();
        api.fleet.registry.site(site).ok_or_else(|| api_error(SiteChangeError::Unknown(site.to_owned())))?;
        let mut servers = Vec::new();
        let mut causes = BTreeMap::new();
        let broken = api.fleet.connections.broken_servers(site);
        let inspections = Vec::from_iter(
            broken.iter().map(|it| api.fleet.ask_broken_server(site, &it.server.node, &RequestToServer::Inspect)),
        );
        let (conditions, has_leader) = tokio::join!(join_all(inspections), api.fleet.has_responding_leader(site));
        for (condition, connection) in conditions.into_iter().zip(&broken) {
            let ServerInfo { node, cluster, .. } = connection.server.clone();
            let cause = causes.entry(node.clone()).or_insert(connection.fault.to_string());
            match condition {
                Ok(condition) => servers.push(ServerCondition { node, cluster, ..condition }),
                Err(error) => *cause = format!("{cause} (not examined: {error})"),
            }
        }

        Ok(Examination {
            state,
            has_leader,
            servers,
            causes,
            accessor: history_event_origin(api, request).accessor.unwrap_or_default(),
        })
    }

    fn plans(&self) -> Vec<(String, RepairAction, Result<RepairPlan, RepairRefusal>)> {
        let plan = |server: &ServerCondition, action| {
            (
                server.node.clone(),
                action,
                plan_site_repair(server, &self.servers, self.has_leader, action, &self.accessor),
            )
        };
        self.servers.iter().flat_map(|server| RepairAction::ALL.map(|action| plan(server, action))).collect()
    }
}

pub(super) async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let examination = Examination::of(api, request).await?;
    let mut view = SiteRepairView::default();
    for (node, action, plan) in examination.plans() {
        let mut entry = RepairActionView::default();
        (entry.node, entry.action) = (node, action.name().to_owned());
        match plan {
            Ok(plan) => (entry.consequences, entry.confirmation) = (plan.consequences, plan.confirmation),
            Err(refusal) => entry.refusal = refusal.to_string(),
        }
        view.actions.push(entry);
    }
    (view.has_leader, view.causes) = (examination.has_leader, examination.causes);
    Ok(Response::json(request, api.limits.pretty, &view))
}

pub(super) async fn order(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let site = request.path_after_route();
    let examination = Examination::of(api, request).await?;
    let confirmation = request
        .parameter("confirm")
        .ok_or_else(|| ApiError::bad_request("set ?confirm= to the Confirmation of a listed action"))?;
    let changed = || ApiError::new(StatusCode::CONFLICT, RepairRefusal::PlanChanged);
    let is_confirmed = |plan: &RepairPlan| plan.confirmation == confirmation;
    let confirmed = examination
        .plans()
        .into_iter()
        .find_map(|(node, action, plan)| Some((node, action, plan.ok().filter(is_confirmed)?)));
    let (node, action, plan) = confirmed.ok_or_else(changed)?;
    let Examination { state, servers, accessor, .. } = examination;
    let order = RepairOrder { id: api.env.random.u64().max(1), action, confirmation: plan.confirmation, accessor };
    let reported = api.fleet.reports.report(site).map_or(0, |stored| stored.report.applied);
    let retirement = plan
        .starts_cluster
        .then(|| retire_clusters_op(&state, (site, &node), &servers, &order, reported).ok_or_else(changed))
        .transpose()?;
    let event = Change::for_site(EventKind::RepairOrdered, None, site, &format!("{} on server {node}", action.name()));
    let ops = api.store.read(|state| {
        append_history_ops(state, Vec::from_iter(retirement), vec![event], &history_event_origin(api, request))
    });
    if !api.server().write_documents(ops).await? {
        return Err(changed());
    }
    tracing::warn!(site, node, action = action.name(), accessor = order.accessor, "ordered a repair");
    match api.fleet.ask_broken_server::<Result<(), String>>(site, &node, &RequestToServer::Repair(order)).await {
        Ok(Ok(())) => Ok(Response::json(request, api.limits.pretty, &true)),
        Ok(Err(refusal)) => {
            Err(ApiError::new(StatusCode::CONFLICT, format!("{node} refused the order: {}", printable(&refusal))))
        }
        Err(error) => Err(ApiError::new(
            StatusCode::BAD_GATEWAY,
            format!("it is unknown whether {node} has received the order: {error}"),
        )),
    }
}
