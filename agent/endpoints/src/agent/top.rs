//! `/v1/agent/top`: counts this agent's requests by caller and data, and lists the busiest ones.

use agent_core::Instant;
use agent_core::acl::record::Record;
use agent_core::state::Command;
use agent_core::state::tables::Collection;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_monitor_rules::top::{
    LoadSummary, Name, NameKind, NamedUsage, OpenWatch, RecentLoad, RequestNames, TopReport, TopRow, Usage,
};
use parking_lot::Mutex;

use super::viewer::{HIDDEN_NAME, Viewer};
use crate::routes::{Route, RouteKind, RouteSubject, route};
use crate::{AgentApi, Api};

pub(crate) const ROUTES: &[Route] =
    &[route!(here GET "/v1/agent/top" => show_top).with_agent_permission(Access::Read).of_kind(RouteKind::Diagnosis)];

const NO_ACLS: &str = "(ACLs are disabled)";
const UNKNOWN_TOKEN: &str = "(unknown token)";
const UNRESOLVED_TOKEN: &str = "(resolved by another agent)";
const AGENT_TOKEN: &str = "(an agent's registration)";

/// What stands for the node of a request from another datacenter, a peer or a hub.
const REMOTE_NODE: &str = "(another datacenter)";

/// What stands for the route of a node's or a node check's registration.
const ANTI_ENTROPY_ROUTE: &str = "(anti-entropy)";

/// Fewer writes in a minute cannot explain a high write rate.
const BUSY_WRITE_WEIGHT_MIN: u64 = 2_000;

/// The recent load of an agent.
#[derive(Default)]
pub struct LoadMeter(Mutex<LoadSummary>);

impl LoadMeter {
    pub(crate) fn advance(&self, now: Instant) {
        self.0.lock().advance(now);
    }
}

fn names_of<'a>(api: &'a AgentApi, request: &'a Request, route: &Route) -> RequestNames<'a> {
    let token = match request.authorizer.resolved_token() {
        Some(token) => &token.accessor,
        None if request.authorizer.is_token_unknown() => UNKNOWN_TOKEN,
        None if api.access.settings.enabled => UNRESOLVED_TOKEN,
        None => NO_ACLS,
    };
    let node =
        if request.sender.is_remote() { REMOTE_NODE } else { request.receiving_agent_name(&api.identity.node_name) };
    let subject = match route.subject {
        RouteSubject::Key => Name::new(NameKind::KeyPrefix, request.path_after_route()),
        RouteSubject::Service => Name::new(NameKind::Service, request.path_after_route()),
        RouteSubject::Other => Name::new(NameKind::Route, route.pattern),
    };
    [
        Name::new(NameKind::Token, token),
        Name::new(NameKind::Node(request.sender.client_address().map(|peer| peer.ip())), node),
        subject,
    ]
}

/// Counts a finished request.
pub(crate) fn record_request(api: &AgentApi, request: &Request, route: &Route, response: &Response) {
    let usage = Usage {
        requests: 1,
        writes: u64::from(!route.is_read && response.status.is_success()),
        bytes_in: request.body.len() as u64,
        bytes_out: response.body.length().unwrap_or(0) as u64,
        watches: 0,
    };
    api.load.0.lock().record(names_of(api, request, route), usage);
}

/// If the request is a blocking query, counts it as open until the result is dropped.
pub(crate) fn track_watch(api: &AgentApi, request: &Request, route: &Route) -> Option<Box<OpenWatch>> {
    let is_blocking = request.parameter("index").is_some_and(|index| index != "0") || request.has_parameter("hash");
    is_blocking.then(|| Box::new(api.load.0.lock().open_watch(names_of(api, request, route))))
}

/// Counts a catalog update of the anti-entropy of `node`.
pub(crate) fn record_catalog_update(api: &AgentApi, node: &str, command: &Command, bytes: usize) {
    let service = match command {
        Command::Register(register) => (register.service.iter().map(|service| &service.name))
            .chain(register.checks.iter().map(|check| &check.service_name))
            .find(|name| !name.is_empty()),
        _ => None,
    };
    let subject =
        service.map_or(Name::new(NameKind::Route, ANTI_ENTROPY_ROUTE), |name| Name::new(NameKind::Service, name));
    let usage = Usage { requests: 1, writes: 1, bytes_in: bytes as u64, ..Usage::default() };
    api.load
        .0
        .lock()
        .record([Name::new(NameKind::Token, AGENT_TOKEN), Name::new(NameKind::Node(None), node), subject], usage);
}

async fn show_top(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let RecentLoad { duration, total, names } = api.load.0.lock().read(api.env.now());
    let mut report = TopReport {
        node: api.identity.node_name.clone(),
        seconds: duration.as_secs_f64(),
        total,
        ..TopReport::default()
    };
    let viewer = Viewer::of_request(api, request);
    for entry in names {
        let rows = match entry.kind {
            NameKind::Token => &mut report.tokens,
            NameKind::Node(_) => &mut report.callers,
            NameKind::KeyPrefix => &mut report.keys,
            NameKind::Service => &mut report.services,
            NameKind::Route => &mut report.routes,
        };
        let row = visible_row(api, viewer, entry);
        match rows.iter_mut().find(|known| row.name == HIDDEN_NAME && known.name == HIDDEN_NAME) {
            Some(hidden) => hidden.usage.add(row.usage),
            None => rows.push(row),
        }
    }
    Ok(Response::json(request, api.limits.pretty, &report))
}

fn visible_row(api: &Api, viewer: Viewer<'_>, NamedUsage { kind, name, main_key, usage }: NamedUsage) -> TopRow {
    let is_remark = [NO_ACLS, UNKNOWN_TOKEN, UNRESOLVED_TOKEN, AGENT_TOKEN, REMOTE_NODE].contains(&name.as_str());
    let (is_visible, detail) = match kind {
        NameKind::Token => (is_remark || viewer.may_read(Resource::Acl), token_description(api, &name)),
        NameKind::Node(address) => {
            (is_remark || viewer.may_read(Resource::Node(&name)), address.map(|it| it.to_string()).unwrap_or_default())
        }
        NameKind::KeyPrefix if !main_key.is_empty() && viewer.may_read(Resource::Key(&main_key)) => (true, main_key),
        NameKind::KeyPrefix => (viewer.may_read(Resource::Key(&name)), String::new()),
        NameKind::Service => (viewer.may_read(Resource::Service(&name)), String::new()),
        NameKind::Route => (true, String::new()),
    };
    match is_visible {
        true => TopRow { name, detail, usage },
        false => TopRow { name: HIDDEN_NAME.to_owned(), detail: String::new(), usage },
    }
}

fn token_description(api: &Api, accessor: &str) -> String {
    let Api::Server(server) = api else { return String::new() };
    let token = server.store.read(|state| Record::by_id(state, Collection::AclToken, accessor));
    token.map(|token| token.string_field("Description").chars().take(64).collect()).unwrap_or_default()
}

/// Describes the token, caller and data with the most writes; `None` if this agent receives few. Keys are
/// named only if `names_keys` is set.
pub(super) fn describe_busiest_writer(api: &Api, names_keys: bool) -> Option<String> {
    let names = api.load.0.lock().read(api.env.now()).names;
    let busiest = |is_wanted: fn(NameKind) -> bool| {
        let entry = names.iter().filter(|it| is_wanted(it.kind)).max_by_key(|it| it.usage.write_weight())?;
        (entry.usage.write_weight() >= BUSY_WRITE_WEIGHT_MIN)
            .then(|| (entry.kind, visible_row(api, Viewer::Host, entry.clone())))
    };
    let describe = |(kind, TopRow { name, detail, .. })| match (kind, detail.as_str()) {
        (NameKind::Token, _) if name.starts_with('(') => None,
        (NameKind::Token, "") => Some(format!("token {name}")),
        (NameKind::Token, _) => Some(format!("token {name} ({detail})")),
        (NameKind::Node(_), "") => Some(format!("node {name}")),
        (NameKind::Node(_), _) => Some(format!("{detail} at node {name}")),
        (NameKind::KeyPrefix, _) if !names_keys => Some("the KV store".to_owned()),
        (NameKind::KeyPrefix, "") => Some(format!("keys below {name:?}")),
        (NameKind::KeyPrefix, _) => Some(format!("key {detail:?}")),
        (NameKind::Service, _) => Some(format!("service {name:?}")),
        (NameKind::Route, _) => Some(name),
    };
    let parts = [
        busiest(|kind| !matches!(kind, NameKind::Token | NameKind::Node(_))),
        busiest(|kind| matches!(kind, NameKind::Node(_))),
        busiest(|kind| kind == NameKind::Token),
    ];
    Some(Vec::from_iter(parts.into_iter().flatten().filter_map(describe)).join(", ")).filter(|text| !text.is_empty())
}
