//! `/v1/agent/doctor` and `/v1/agent/findings`: collects the facts that [`agent_monitor_rules::doctor`] checks.
//!
//! Nothing here waits for a leader, and every probe has a deadline, because the route is needed most during an outage.
//! The report includes WAN details only if the token has `operator:read`. It includes the name of a member, service or
//! check only if the token may read it. The agent recovery token sees the whole report, because that token represents
//! the host's administrator.

mod denials;
mod dns_token;
mod findings_file;
mod local;
mod members;
pub(crate) mod monitor;
mod servers;

use agent_cluster::replication::ProgressView;
use agent_core::migration::unmigrated_nodes;
use agent_core::state::State;
use agent_fleet_records::clients::registry::SiteClientRecords;
use agent_fleet_records::rollout::HoldRecord;
use agent_http::message::authorize::{Access, Authorizer, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_monitor_rules::doctor::findings::{Finding, FindingList};
use agent_monitor_rules::doctor::{
    ComponentFailure, Facts, FederationFacts, HubAddresses, Problem, Report, ReportWithNotes, UnknownDnsToken, diagnose,
};
use agent_wan_rules as wan;

use self::servers::ServerProbes;
use super::viewer::Viewer;
use crate::Api;
use crate::routes::{Route, RouteKind, route};

pub(crate) const ROUTES: &[Route] = &[
    route!(here GET "/v1/agent/doctor" => show_doctor_report)
        .with_agent_permission(Access::Read)
        .of_kind(RouteKind::Diagnosis),
    route!(here GET "/v1/agent/findings" => list_findings)
        .with_agent_permission(Access::Read)
        .of_kind(RouteKind::Diagnosis),
    route!(GET "/v1/status/server" => servers::show_server_status).allow_without_token().of_kind(RouteKind::Status),
];

async fn show_doctor_report(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let viewer = Viewer::of_request(api, request);
    let (report, note) = run_checks_with_note(api, viewer).await?;
    let FindingList { current, mut ended, .. } = visible_findings(api, viewer);
    // A finding ends only after its problem has been absent for a while.
    let is_absent = |finding: &Finding| report.problems.iter().all(|problem| problem.check != finding.problem.check);
    ended.splice(..0, current.into_iter().filter(is_absent));
    Ok(Response::json(request, api.limits.pretty, &ReportWithNotes { report, notes: Vec::from_iter(note), ended }))
}

async fn list_findings(api: &Api, request: &Request) -> Result<Response, ApiError> {
    Ok(Response::json(request, api.limits.pretty, &visible_findings(api, Viewer::of_request(api, request))))
}

fn visible_findings(api: &Api, viewer: Viewer<'_>) -> FindingList {
    let mut list = FindingList::clone(&api.findings.list.load());
    list.current.iter_mut().chain(&mut list.ended).for_each(|finding| hide_details(viewer, &mut finding.problem));
    list
}

fn hide_details(viewer: Viewer<'_>, problem: &mut Problem) {
    if let Some(rights) = viewer.restrictions() {
        problem.hide_unless_permitted(rights);
    }
}

/// Runs all checks for a caller that has `agent:read`.
pub(crate) async fn run_checks(api: &Api, authorizer: &Authorizer) -> Result<Report, ApiError> {
    Ok(run_checks_with_note(api, Viewer::Token(authorizer)).await?.0)
}

async fn run_checks_with_note(api: &Api, viewer: Viewer<'_>) -> Result<(Report, Option<String>), ApiError> {
    let probe_sources = async {
        if let Api::Server(server) = api {
            server.replication.probe_sources(&server.wan).await;
        }
    };
    let (probes, dns_token, ()) = tokio::join!(ServerProbes::run(api), dns_token::examine(api), probe_sources);
    let mut report = diagnose(&collect_facts(api, viewer, probes, dns_token.unknown).await?);
    report.problems.iter_mut().filter(|it| it.has_unfiltered_message()).for_each(|it| hide_details(viewer, it));
    Ok((report, dns_token.note))
}

/// Adds everything that needs no network to the results of the probes.
async fn collect_facts(
    api: &Api,
    viewer: Viewer<'_>,
    ServerProbes { servers, tcp_blocked, hub_addresses }: ServerProbes,
    unknown_dns_token: Option<UnknownDnsToken>,
) -> Result<Facts, ApiError> {
    let config = api.adjustable.load().summary.clone();
    let (disks, blocked_paths) =
        tokio::join!(local::measure_disks(config.directories.clone()), local::find_blocked_paths(config.paths.clone()));
    let federation = viewer.may_read(Resource::Operator).then(|| federation_facts(api, hub_addresses));
    let mut facts = Facts {
        servers,
        disks,
        blocked_paths,
        federation,
        unknown_dns_token,
        ..local::collect_local_facts(api, config)
    };
    let counters = api.gossip.inspect(|pool| *pool.counters()).await?;
    facts.rates = local::sample_rates(api, &facts, &counters);
    facts.busiest_writer =
        facts.rates.excessive_write_rate.and_then(|_| super::top::describe_busiest_writer(api, true));
    facts.gossip = members::gossip_facts(api, viewer, &facts, &tcp_blocked).await?;
    denials::add_denied_updates(&mut facts, &api.local.view(), |resource| viewer.may_read(resource));
    if let Api::Server(server) = api {
        facts.server_names = server.consensus.servers().into_iter().map(|peer| (peer.address, peer.node)).collect();
        facts.unmigrated_nodes =
            server.store.read(unmigrated_nodes).iter().map(|name| viewer.node_name(name)).collect();
    }
    Ok(facts)
}

fn federation_facts(api: &Api, hub_addresses: Option<HubAddresses>) -> FederationFacts {
    let Api::Server(server) = api else { return FederationFacts::default() };
    let mut failures = server.wan.failures();
    let mut unreachable = Vec::new();
    let suffix = format!(".{}", server.identity.datacenter);
    let is_revoked =
        |name: &str| name.strip_suffix(&suffix).is_some_and(|node| server.store.read(|state| state.is_expelled(node)));
    let silent: Vec<_> = server.wan.datacenters().into_iter().filter(|(_, rtt)| rtt.is_none()).collect();
    for (member, status) in server.wan.members() {
        // Use the pool status to decide whether a member has failed. Dial errors are not enough: a healthy member
        // behind NAT cannot be dialed.
        let address = member.address.to_string();
        let failure = failures.extract_if(.., |failure| failure.address == address).last();
        let cause = match status {
            wan::pool::Status::Failed => "the server is marked as failed",
            wan::pool::Status::Alive if silent.iter().any(|(name, _)| **name == *member.datacenter) => {
                "its datacenter does not respond"
            }
            wan::pool::Status::Alive | wan::pool::Status::Left => continue,
        };
        if !is_revoked(&member.name) {
            let cause = failure.map_or_else(|| cause.to_owned(), |failure| failure.last_error);
            unreachable.push(ComponentFailure { subject: format!("{} at {address}", member.name), cause });
        }
    }
    unreachable.extend(
        failures.into_iter().map(|failure| ComponentFailure { subject: failure.address, cause: failure.last_error }),
    );
    // Report replication errors only on the leader, because only the leader replicates. A former leader may still hold
    // errors from its time as leader.
    let is_leader = server.consensus.leadership().is_self;
    let tasks = server.replication.progress(&server.wan).into_iter().filter(|_| is_leader);
    let (working, failing): (Vec<_>, Vec<_>) = tasks.partition(|task| task.error.is_empty());
    let subject = |task: &ProgressView| match task.source.as_str() {
        "" => format!("{} from {}", task.kind, task.datacenter),
        prefix => format!("{} from {} ({prefix})", task.kind, task.datacenter),
    };
    let replication = failing.into_iter().map(|task| ComponentFailure { subject: subject(&task), cause: task.error });
    let diverging = server.wan.datacenters_with_another_primary(&server.store.snapshot()).into_iter();
    let diverging = diverging.map(|(name, primary)| ComponentFailure {
        subject: format!("acl with {name}"),
        cause: format!("its primary is {primary}, unlike this server's: set the same primary_datacenter everywhere"),
    });
    FederationFacts {
        unreachable,
        early_invitations: servers::early_invitations(server),
        hub_addresses,
        replication: replication.chain(diverging).collect(),
        replication_lags: working.iter().map(|task| (subject(task), task.behind_ms)).collect(),
        is_site: !server.fleet.hubs().is_empty(),
        rejected_revision: server.fleet.receiver.final_rejection(&server.store.snapshot()).filter(|_| is_leader),
        offline_sites: server
            .fleet
            .registry
            .sites()
            .into_iter()
            .filter(|site| !server.fleet.connections.is_connected(site))
            .collect(),
        pending_devices: server.fleet.registry.pending_device_count(),
        pending_clients: server.store.read(State::pending_site_client_names),
        is_delivery_on_hold: server.store.read(|state| state.delivery_hold().is_some()),
    }
}
