//! Checks that involve other agents: quorum, connectivity, federation and clock skew.

use super::Severity::{Critical, Warning};
use super::kind::FindingKind;
use super::{
    ComponentFailure, Facts, Findings, JoinRejection, ServerProbeResult, ServerStatus, format_rounded_duration,
    format_truncated_list,
};

/// The clock skew above which NTP is assumed not to work.
const SKEW_WARNING_THRESHOLD_MS: u64 = 5000;

/// The clock skew above which short-lived tokens and logins break.
const SKEW_CRITICAL_THRESHOLD_MS: u64 = 5 * 60_000;

/// A replica that is further behind has more than a slow link.
const REPLICATION_LAG_MAX_MS: u64 = 60_000;

/// The earliest plausible time, 2026-01-01. An earlier time predates this software, so the clock was never set.
const EARLIEST_PLAUSIBLE_TIME_MS: u64 = 1_767_225_600_000;

const MISSING_OPERATOR_READ_MESSAGE: &str = "The ACL token lacks the operator:read permission.";

/// The status of a server that is reachable and has a leader.
fn status_if_healthy(server: &ServerProbeResult) -> Option<&ServerStatus> {
    server.status.as_ref().ok().filter(|status| status.has_leader)
}

pub(super) fn check_quorum(facts: &Facts, findings: &mut Findings<'_>) {
    let reachable: Vec<_> = facts.servers.iter().filter_map(|server| server.status.as_ref().ok()).collect();
    let is_alone = facts.servers.iter().all(|server| server.is_self && status_if_healthy(server).is_none());
    let (kind, message, remedy) = if let Some(rejection) = facts.gossip.join_rejection.filter(|_| is_alone) {
        let (message, remedy) = explain_join_rejection(rejection);
        (FindingKind::RejectedJoin, message, remedy)
    } else if facts.servers.is_empty() {
        (
            FindingKind::NoServerDiscovered,
            "This agent has not discovered any server.",
            "Set retry_join to a server's address. Both agents need the same datacenter name and gossip key. The \
             gossip port (8301 by default) must be open for TCP and UDP.",
        )
    } else if reachable.is_empty() {
        (
            FindingKind::NoServerReachable,
            "This agent cannot reach any server.",
            "Start the servers, or restore the network connection to them.",
        )
    } else if reachable.iter().all(|status| status.voters.is_empty()) {
        (
            FindingKind::NoFirstQuorum,
            "The cluster has no leader because the servers have not formed a quorum yet.",
            "Set bootstrap_expect to the number of servers. Start that number of servers, and join them \
             with retry_join.",
        )
    } else if !reachable.iter().any(|status| status.has_leader) {
        (
            FindingKind::NoLeader,
            "The cluster has no leader: writes fail until a quorum of the servers can reach each other.",
            "Start or reconnect the missing servers. If they are permanently lost, see `lictor operator raft recover -h`.",
        )
    } else if facts.servers.iter().any(|server| server.is_self && status_if_healthy(server).is_none()) {
        (
            FindingKind::LostLeader,
            "The cluster has a leader, but this server is not in contact with it.",
            "Allow inbound TCP on this server's RPC port (8300 by default), and check the leader's log.",
        )
    } else {
        return check_followers(facts, findings);
    };
    findings.of(kind).add(Critical, message, remedy);
    check_followers(facts, findings);
}

/// Returns the message and the remedy.
fn explain_join_rejection(rejection: JoinRejection) -> (&'static str, &'static str) {
    match rejection {
        JoinRejection::Consul => (
            "This agent has not discovered any server: its join address belongs to a Consul agent.",
            "lictor cannot join a Consul cluster. Join lictor servers, or see the guide \"Try lictor beside Consul\".",
        ),
        JoinRejection::Name => (
            "This agent cannot join, because another member has its node name.",
            "Give this agent its own node_name, or stop the other member, whose address is in this agent's log. On a \
             copy of a disk image, stop the agent, empty its data directory and join again.",
        ),
        JoinRejection::NodeId => (
            "This agent cannot join, because another member has its node ID.",
            "On a copy of a disk image, stop the agent, empty its data directory and join again. Otherwise give it \
             its own node_id.",
        ),
        JoinRejection::GossipKey => (
            "This agent cannot join, because its gossip key differs from that of the other agents.",
            "Set encrypt to the key that `lictor keyring -list` shows there, delete serf/local.keyring in this \
             agent's data directory, and restart the agent.",
        ),
        JoinRejection::PublicAddress => (
            "This agent cannot join, because the other agents have no gossip key and refuse its public address.",
            "Set the same gossip key (encrypt) on every agent, or list all of the agents' networks, also the private \
             ones, in serf_lan_allowed_cidrs.",
        ),
        JoinRejection::Datacenter => (
            "This agent cannot join, because its join address belongs to another datacenter.",
            "Correct datacenter or retry_join. Datacenters are joined with retry_join_wan.",
        ),
    }
}

/// Why the leader considers a server unhealthy, and the leader's status.
fn find_fault<'a>(facts: &'a Facts, server: &ServerProbeResult) -> Option<(&'a String, &'a ServerStatus)> {
    let mut statuses = facts.servers.iter().filter_map(status_if_healthy);
    statuses.find_map(|leader| Some((leader.unhealthy.get(&server.address)?, leader)))
}

/// Reports the servers that respond, but do not keep up with the leader. [`check_rpc`] reports the others.
fn check_followers(facts: &Facts, findings: &mut Findings<'_>) {
    for server in facts.servers.iter().filter(|server| server.status.is_ok() && facts.reports_on_others()) {
        let Some((cause, ServerStatus { voters, unhealthy, .. })) = find_fault(facts, server) else { continue };
        let has_quorum = 2 * voters.iter().filter(|voter| !unhealthy.contains_key(voter)).count() > voters.len();
        let (severity, effect) = match (voters.contains(&server.address), has_quorum) {
            (true, false) => (Critical, "holds up all writes"),
            (true, true) => (Warning, "is unhealthy"),
            (false, _) => (Warning, "cannot become a voter"),
        };
        findings.of(FindingKind::UnhealthyServer).about(&server.address.to_string()).add(
            severity,
            format!("Server {} {effect}: {cause}.", server.address),
            "Run `lictor doctor` on that server. If its disk and CPU are fine, check the bandwidth, packet loss and \
             MTU of its link to the leader. The leader's log has the last error.",
        );
    }
}

pub(super) fn check_failure_tolerance(facts: &Facts, findings: &mut Findings<'_>) {
    // If there is no leader, the quorum check has already reported that more serious problem.
    let Some(ServerStatus { voters, is_site, .. }) = facts.servers.iter().find_map(status_if_healthy) else { return };
    // Do not warn about a site with a single server. That is the usual setup, and the hub restores the desired state on
    // a replacement server.
    if *is_site && voters.len() == 1 {
        return;
    }
    // Fewer than 3 servers are a choice, which is worth a remark on request but not a permanent finding.
    if facts.is_unattended && voters.len() < 3 || !facts.reports_on_others() {
        return;
    }
    let healthy_voters = facts
        .servers
        .iter()
        .filter(|server| voters.contains(&server.address) && find_fault(facts, server).is_none())
        .filter_map(status_if_healthy)
        .count();
    let quorum = voters.len() / 2 + 1;
    if healthy_voters > quorum {
        return;
    }
    let remedy = match voters.len() {
        0..3 => {
            "Run 3 or 5 servers. If you run fewer on purpose, schedule backups and turn off this check with \
            -skip=failure-tolerance."
        }
        _ => "Repair or replace the unhealthy servers before restarting any other server.",
    };
    let counts = format!("voters: {}, healthy: {healthy_voters}, quorum: {quorum}", voters.len());
    findings.of(FindingKind::NoFailureTolerance).add(
        Warning,
        format!("The cluster has no failure tolerance ({counts})."),
        remedy,
    );
}

pub(super) fn check_rpc(facts: &Facts, findings: &mut Findings<'_>) {
    for server @ ServerProbeResult { address, status, .. } in &facts.servers {
        if let Err(cause) = status {
            let fault = find_fault(facts, server).map(|(fault, _)| format!(". The leader reports: {fault}."));
            let remedy = format!(
                "Check that the server is running and that TCP port {} is open. Both agents also need matching \
                 TLS settings and correct clocks.",
                address.port()
            );
            findings.of(FindingKind::UnreachableServer).about(&address.to_string()).add(
                Warning,
                format!("Server {address} does not respond to RPC: {cause}{}", fault.unwrap_or_default()),
                remedy,
            );
        }
    }
}

pub(super) fn check_gossip(facts: &Facts, findings: &mut Findings<'_>) {
    let gossip = &facts.gossip;
    if !gossip.failed.is_empty() && facts.reports_on_others() {
        findings.of(FindingKind::FailedMembers).listing(&gossip.failed).add(
            Warning,
            format!(
                "These members stopped responding and are marked as failed: {}.",
                format_truncated_list(&gossip.failed)
            ),
            "Start the failed members, or open their gossip port for TCP and UDP. Remove a retired node with \
             `lictor force-leave`.",
        );
    }
    if !gossip.outdated_servers.is_empty() {
        findings.of(FindingKind::OutdatedServers).listing(&gossip.outdated_servers).add(
            Critical,
            format!(
                "These servers are too old for features that the datacenter uses: {}.",
                format_truncated_list(&gossip.outdated_servers)
            ),
            "Upgrade these servers now. An old server cannot join, or ignores features such as maintenance windows \
             and node tokens. `lictor members -versions` shows the versions.",
        );
    }
    for (protocol, members) in [("UDP", &gossip.udp_blocked), ("TCP", &gossip.tcp_blocked)] {
        let members = Vec::from_iter(members.iter().filter(|name| !gossip.shares_address(name)).cloned());
        if !members.is_empty() {
            findings.of(FindingKind::BlockedGossip).about(protocol).listing(&members).add(
                Warning,
                format!(
                    "Gossip over {protocol} is blocked between this agent and {}.",
                    format_truncated_list(&members)
                ),
                format!(
                    "Allow {protocol} on the gossip port (8301 by default) in both directions, and check the \
                     advertise_addr of both agents."
                ),
            );
        }
    }
}

pub(super) fn check_wan(facts: &Facts, findings: &mut Findings<'_>) {
    let Some(federation) = &facts.federation else { return findings.skip(MISSING_OPERATOR_READ_MESSAGE) };
    let remedy = match federation.is_site {
        true => {
            "Check that this site can reach the hub's WAN port (8302 by default) over UDP or TCP. If the port \
             is reachable, run `lictor site list` at the hub to see this site's status."
        }
        false => {
            "Check that the server is running and that its WAN port (8302 by default) is open for UDP or TCP, \
             also for large packets (MTU). If the server rejects this datacenter, create a new invitation with `lictor invite -wan`."
        }
    };
    for ComponentFailure { subject, cause } in &federation.unreachable {
        findings.of(FindingKind::NoWanConnection).about(subject).add(
            Warning,
            format!("There is no WAN connection to {subject}: {cause}"),
            remedy,
        );
    }
    if !federation.offline_sites.is_empty() {
        findings.of(FindingKind::OfflineSites).listing(&federation.offline_sites).add(
            Warning,
            format!("These sites are offline: {}.", format_truncated_list(&federation.offline_sites)),
            "Run `lictor doctor` at each offline site. Remove a retired site with `lictor site remove`.",
        );
    }
    if let Some(rejected) = &federation.rejected_revision {
        findings.of(FindingKind::RejectedRevision).about(&rejected.revision.to_string()).add(
            Warning,
            format!("This site has rejected revision {} from its hub: {}", rejected.revision, rejected.error),
            "Correct the revision and run `lictor fleet apply` at the hub, or allow it in this site's `fleet` block.",
        );
    }
    if federation.is_delivery_on_hold {
        findings.of(FindingKind::DeliveryOnHold).add(
            Warning,
            "Delivery of the desired state to the sites is on hold, because the hub was restored.",
            "Run `lictor rollout status`, and then `lictor fleet apply` or `lictor rollout confirm`.",
        );
    }
    if !federation.pending_clients.is_empty() {
        findings.of(FindingKind::PendingClients).listing(&federation.pending_clients).add(
            Warning,
            format!("These client agents of sites are waiting for approval: {}.", format_truncated_list(&federation.pending_clients)),
            "Run `lictor site read SITE`, then `lictor site approve -node=NODE SITE` for each device that you recognize.",
        );
    }
    if federation.pending_devices > 0 {
        findings.of(FindingKind::PendingDevices).add(
            Warning,
            format!("{} device(s) asked to join as sites and are waiting for approval.", federation.pending_devices),
            "Run `lictor site list -status=pending`, then `lictor site approve` for each device that you \
             recognize.",
        );
    }
}

pub(super) fn check_replication(facts: &Facts, findings: &mut Findings<'_>) {
    let Some(federation) = &facts.federation else { return findings.skip(MISSING_OPERATOR_READ_MESSAGE) };
    for ComponentFailure { subject, cause } in &federation.replication {
        findings.of(FindingKind::FailingReplication).about(subject).add(
            Warning,
            format!("Replication of {subject} is failing: {cause}"),
            "Check the WAN connection and the permissions of acl.tokens.replication. If this datacenter is a site, \
             also check that a site policy at the hub allows access to the replicated data.",
        );
    }
    for (subject, lag_ms) in federation.replication_lags.iter().filter(|(_, ms)| *ms > REPLICATION_LAG_MAX_MS) {
        findings.of(FindingKind::ReplicationLag).about(subject).add(
            Warning,
            format!("The replica of {subject} is up to {} old.", format_rounded_duration(*lag_ms)),
            "The WAN connection is too slow for the changes. Check its bandwidth and packet loss, and look for large or \
             frequent writes with `lictor top` in the source datacenter.",
        );
    }
}

pub(super) fn check_migration(facts: &Facts, findings: &mut Findings<'_>) {
    if facts.servers.iter().filter_map(status_if_healthy).any(|status| status.is_import_pending) {
        findings.of(FindingKind::PendingImport).add(
            Critical,
            "The servers reject requests until the data of the Consul cluster that they replace is imported.",
            "Run `lictor import-consul SNAPSHOT`. To go on without that data, run `lictor import-consul -finish`.",
        );
    } else if !facts.unmigrated_nodes.is_empty() {
        let nodes = format_truncated_list(&facts.unmigrated_nodes);
        findings.of(FindingKind::UnmigratedNodes).add(
            Warning,
            format!("These nodes do not run lictor yet, so their checks are those of the Consul snapshot: {nodes}."),
            "Replace Consul with lictor on each node. Remove a retired node with `lictor force-leave NODE`.",
        );
    }
}

pub(super) fn check_clock(facts: &Facts, findings: &mut Findings<'_>) {
    if facts.now_ms < EARLIEST_PLAUSIBLE_TIME_MS {
        return findings.of(FindingKind::UnsetClock).add(
            Critical,
            "This host's clock is not set.",
            "Set the clock, and enable NTP.",
        );
    }
    for ServerProbeResult { address, status, .. } in &facts.servers {
        let Ok(status) = status else { continue };
        let offset = &status.clock_offset_ms;
        // The offset is a range, because the round-trip time makes it uncertain. Use the value closest to zero, so that
        // a slow response is not mistaken for skew.
        let offset_ms = 0.max(*offset.start()).min(*offset.end());
        let skew_ms = offset_ms.unsigned_abs();
        if skew_ms > SKEW_WARNING_THRESHOLD_MS {
            let direction = if offset_ms > 0 { "behind" } else { "ahead of" };
            findings.of(FindingKind::ClockSkew).about(&address.to_string()).add(
                if skew_ms > SKEW_CRITICAL_THRESHOLD_MS { Critical } else { Warning },
                format!("Clock skew: this host is {} {direction} server {address}.", format_rounded_duration(skew_ms)),
                "Synchronize both hosts with NTP. Clock skew makes certificates, tokens and invitations expire early or late.",
            );
        }
    }
}
