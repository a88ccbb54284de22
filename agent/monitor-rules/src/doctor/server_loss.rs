//! Finds what depends on one server of several. Raft replicates the state, but not a server's configuration.

use std::collections::BTreeSet;

use super::Severity::Warning;
use super::kind::FindingKind;
use super::{Facts, Findings, HubAddresses, ServerDuties, format_truncated_list};

pub(super) fn check_server_loss(facts: &Facts, findings: &mut Findings<'_>) {
    if facts.server_names.len() < 2 {
        return;
    }
    check_notifiers(facts, findings);
    check_duties(facts, findings);
    if let Some(addresses) = facts.federation.as_ref().and_then(|wan| wan.hub_addresses.as_ref()) {
        check_hub_addresses(addresses, findings);
    }
    if let Some(ids) = facts.federation.as_ref().map(|wan| &wan.early_invitations).filter(|ids| !ids.is_empty()) {
        findings.of(FindingKind::EarlyInvitations).listing(ids).add(
            Warning,
            format!(
                "These site invitations are older than all servers but one, and may name only that one: {}.",
                format_truncated_list(ids)
            ),
            "Give the hub a DNS name in wan.addresses. Put a new invitation into your images, and cancel these.",
        );
    }
}

fn check_notifiers(facts: &Facts, findings: &mut Findings<'_>) {
    for status in facts.notifiers.iter().filter(|status| !status.servers.is_empty()) {
        let lacking: Vec<_> =
            facts.server_names.values().filter(|name| !status.servers.contains(name)).cloned().collect();
        let condition = match &status.servers[..] {
            _ if status.plugin.is_none() => format!("one of these servers leads: {}", format_truncated_list(&lacking)),
            [only] => format!("server {only} is down"),
            _ => continue,
        };
        findings.of(FindingKind::NotifierOnFewServers).about(&status.name).add(
            Warning,
            format!("Notifier {} sends no alerts while {condition}.", status.name),
            "Give all servers the same notify and plugin blocks, and restart them one at a time.",
        );
    }
}

fn check_duties(facts: &Facts, findings: &mut Findings<'_>) {
    let duties_at =
        |address| Some(facts.servers.iter().find(|server| server.address == address)?.status.as_ref().ok()?.duties);
    let servers_where = |matches: fn(Option<ServerDuties>) -> bool| -> Vec<String> {
        facts
            .server_names
            .iter()
            .filter(|(address, _)| matches(duties_at(**address)))
            .map(|(_, name)| name.clone())
            .collect()
    };
    let unknown = servers_where(|duties| duties.is_none());
    if !unknown.is_empty() {
        findings.skip(format!("the settings of {} are unknown", format_truncated_list(&unknown)));
    }
    let only_one = [
        (servers_where(|it| it.is_some_and(|it| it.backups)), "Scheduled backups stop", "the backup block"),
        (
            servers_where(|it| it.is_some_and(|it| it.extra_tcp_port)),
            "Sites that need the extra TCP port go offline",
            "wan.extra_tcp_port",
        ),
    ];
    for (servers, effect, setting) in only_one {
        if let ([server], []) = (&servers[..], &unknown[..]) {
            let remedy = format!("Copy {setting} to the other servers, and restart them one at a time.");
            findings.of(FindingKind::DutyOfOneServer).about(setting).add(
                Warning,
                format!("{effect} if server {server} is lost."),
                remedy,
            );
        }
    }
    let without_remote_write = servers_where(|it| it.is_some_and(|it| !it.remote_write));
    if (1..facts.server_names.len() - unknown.len()).contains(&without_remote_write.len()) {
        findings.of(FindingKind::PartialRemoteWrite).listing(&without_remote_write).add(
            Warning,
            format!("Remote write misses the sites that connect to {}.", format_truncated_list(&without_remote_write)),
            "Give all servers the same remote_write block, and restart them one at a time.",
        );
    }
    let mut failing = servers_where(|it| it.is_some_and(|it| it.has_failing_notifier));
    failing.retain(|name| *name != facts.node);
    if !failing.is_empty() {
        let message = format!("A notifier cannot send alerts from {}.", format_truncated_list(&failing));
        findings.of(FindingKind::NotifierFailingElsewhere).listing(&failing).add(
            Warning,
            message,
            "Run `lictor doctor` there for the cause.",
        );
    }
}

fn check_hub_addresses(HubAddresses { resolved, owners }: &HubAddresses, findings: &mut Findings<'_>) {
    let reached = Vec::from_iter(resolved.iter().filter_map(|ip| owners.get(ip)).collect::<BTreeSet<_>>());
    // One machine often has an address of each family.
    let has_alternative =
        [true, false].into_iter().any(|is_v4| resolved.iter().filter(|ip| ip.is_ipv4() == is_v4).count() > 1);
    match reached[..] {
        [server] if !has_alternative || resolved.iter().all(|ip| owners.contains_key(ip)) => {
            findings.of(FindingKind::SingleHubAddress).add(
                Warning,
                format!("All sites go offline if server {server} is lost, because wan.addresses leads only to it."),
                "Add the other servers' addresses to that DNS name, or to wan.addresses on every server.",
            )
        }
        [] if !has_alternative => findings.skip(
            "wan.addresses leads to no known address of a server: check that the load balancer, NAT or DNS name \
             leads to all servers",
        ),
        _ => {}
    }
}
