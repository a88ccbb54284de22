//! `/v1/agent/doctor`: collects the facts that [`agent_core::doctor`] checks.
//!
//! Nothing here waits for a leader, and every probe has a deadline, because the route is needed most during an outage.
//! The report includes WAN details only if the token has `operator:read`. It includes the name of a member, service or
//! check only if the token may read it. The agent recovery token sees the whole report, because that token represents
//! the host's administrator.

mod denials;
mod dns_token;
mod local;
mod servers;

use agent_core::doctor::{
    ComponentFailure, Facts, FederationFacts, GossipFacts, HubAddresses, Report, ReportWithNotes, diagnose,
};
use agent_core::migration::unmigrated_nodes;
use agent_core::state::State;
use agent_core::wan;
use agent_gossip as gossip;
use agent_http::message::authorize::{Access, Authorizer, Resource};
use agent_http::message::{ApiError, Request, Response};

use crate::Api;
use crate::routes::{Route, route};

pub(crate) const ROUTES: &[Route] = &[
    route!(here GET "/v1/agent/doctor" => show_doctor_report).with_agent_permission(Access::Read),
    route!(GET "/v1/status/server" => servers::show_server_status).allow_without_token(),
];

async fn show_doctor_report(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let is_recovery = api.access.resolve_recovery_token(request.authorizer.token()).is_some();
    let (report, note) = tokio::join!(run_checks(api, &request.authorizer, is_recovery), dns_token::note(api));
    let report = ReportWithNotes { report: report?, notes: Vec::from_iter(note) };
    Ok(Response::json(request, api.limits.pretty, &report))
}

/// Runs all checks for a caller that has `agent:read`. `is_recovery` is set for the agent recovery token.
pub(crate) async fn run_checks(api: &Api, authorizer: &Authorizer, is_recovery: bool) -> Result<Report, ApiError> {
    let config = api.adjustable.load().summary.clone();
    let (servers, hub_addresses, gossip, disks, blocked_paths) = tokio::join!(
        servers::probe_rpc(api),
        servers::resolve_hub_addresses(api),
        gossip_facts(api, authorizer),
        local::measure_disks(config.directories.clone()),
        local::find_blocked_paths(config.paths.clone())
    );
    let may_read = |resource: Resource<'_>| is_recovery || authorizer.allows(Access::Read, resource);
    let federation = may_read(Resource::Operator).then(|| federation_facts(api, hub_addresses));
    let mut facts =
        Facts { servers, gossip: gossip?, disks, blocked_paths, federation, ..local::collect_local_facts(api, config) };
    denials::add_denied_updates(&mut facts, &api.local.view(), may_read);
    if let Api::Server(server) = api {
        facts.server_names = server.consensus.servers().into_iter().map(|peer| (peer.address, peer.node)).collect();
        facts.unmigrated_nodes =
            server.store.read(unmigrated_nodes).iter().map(|name| visible_node_name(authorizer, name)).collect();
    }
    Ok(diagnose(&facts))
}

fn visible_node_name(authorizer: &Authorizer, name: &str) -> String {
    if authorizer.allows(Access::Read, Resource::Node(name)) { name } else { "(name hidden by ACLs)" }.to_owned()
}

async fn gossip_facts(api: &Api, authorizer: &Authorizer) -> Result<GossipFacts, ApiError> {
    let (is_encrypted, udp_blocked) =
        api.gossip.inspect(|pool| (pool.stats().encrypted, pool.members_unreachable_by_udp())).await?;
    let tcp_blocked = servers::servers_with_unreachable_gossip(api).await;
    let visible = |name: &str| visible_node_name(authorizer, name);
    let roster = api.gossip.roster();
    let failed = roster.members.iter().filter(|member| member.status == gossip::Status::Failed);
    Ok(GossipFacts {
        is_encrypted,
        has_dialed_consul: api.gossip.has_dialed_consul(),
        failed: failed.map(|member| visible(&member.profile.name)).collect(),
        udp_blocked: udp_blocked.iter().map(|name| visible(name)).collect(),
        tcp_blocked: tcp_blocked.iter().map(|name| visible(name)).collect(),
        outdated_servers: servers::servers_below_feature_level(api).iter().map(|name| visible(name)).collect(),
    })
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
    let failing = server.replication.progress().into_iter().filter(|task| is_leader && !task.error.is_empty());
    let replication = failing
        .map(|task| ComponentFailure { subject: format!("{} from {}", task.kind, task.datacenter), cause: task.error });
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
