//! Tests each rule on both sides of its threshold, starting from a healthy server.

use std::net::SocketAddr;
use std::time::Duration;

use super::Severity::{Critical, Warning};
use super::*;
use crate::alert::status::NotifierStatus;

const NOW_MS: u64 = 1_800_000_000_000;
const HOUR_MS: u64 = 3_600_000;

fn healthy_server_probes(count: u8) -> Vec<ServerProbeResult> {
    let voters: Vec<_> = (1..=count).map(|host| SocketAddr::from(([10, 0, 0, host], 8300))).collect();
    let status = ServerStatus {
        unhealthy: [].into(),
        has_leader: true,
        is_site: false,
        is_import_pending: false,
        voters: voters.clone(),
        clock_offset_ms: 0..=0,
        duties: ServerDuties::default(),
    };
    voters
        .iter()
        .map(|&address| ServerProbeResult { address, is_self: address == voters[0], status: Ok(status.clone()) })
        .collect()
}

fn server_status_mut(facts: &mut Facts, index: usize) -> &mut ServerStatus {
    facts.servers[index].status.as_mut().unwrap()
}

#[track_caller]
fn expect_problems(expected: &[(&str, Severity)], change: impl FnOnce(&mut Facts)) -> Report {
    let mut facts = Facts {
        now_ms: NOW_MS,
        config: ConfigSummary {
            exposed_api: vec!["0.0.0.0:8500".to_owned()],
            is_networked: true,
            backup_interval: Duration::from_secs(3600),
            ..ConfigSummary::default()
        },
        servers: healthy_server_probes(3),
        gossip: GossipFacts { is_encrypted: true, ..GossipFacts::default() },
        federation: Some(FederationFacts::default()),
        acl: AclState::DefaultDeny,
        verifies_rpc: true,
        ..Facts::default()
    };
    change(&mut facts);
    let report = diagnose(&facts);
    let found: Vec<_> = report.problems.iter().map(|problem| (problem.check.as_str(), problem.severity)).collect();
    assert_eq!(found, expected, "{report:#?}");
    report
}

#[test]
fn quorum_and_failure_tolerance_count_only_healthy_voters() {
    assert_eq!(expect_problems(&[], |_| ()), Report::default());
    let fragile = ("failure-tolerance", Warning);
    expect_problems(&[fragile], |facts| facts.servers = healthy_server_probes(1));
    expect_problems(&[fragile], |facts| server_status_mut(facts, 0).voters.truncate(2));
    expect_problems(&[fragile, ("rpc", Warning)], |facts| facts.servers[2].status = Err("timed out".to_owned()));
    expect_problems(&[("rpc", Warning)], |facts| {
        facts.servers = healthy_server_probes(5);
        facts.servers[4].status = Err("timed out".to_owned());
    });
    expect_problems(&[("quorum", Critical), fragile], |facts| server_status_mut(facts, 0).has_leader = false);
    expect_problems(&[("quorum", Critical)], |facts| {
        (0..3).for_each(|index| server_status_mut(facts, index).has_leader = false)
    });
    expect_problems(&[("quorum", Critical)], |facts| facts.servers.clear());
}

#[test]
fn a_site_gets_a_failure_tolerance_warning_with_two_servers_but_not_with_a_single_server() {
    for (servers, expected) in [(1, &[][..]), (2, &[("failure-tolerance", Warning)])] {
        expect_problems(expected, |facts| {
            facts.servers = healthy_server_probes(servers);
            server_status_mut(facts, 0).is_site = true;
        });
    }
}

#[test]
fn a_slow_response_is_not_mistaken_for_clock_skew() {
    expect_problems(&[], |facts| server_status_mut(facts, 1).clock_offset_ms = -20..=60_000);
    expect_problems(&[], |facts| server_status_mut(facts, 1).clock_offset_ms = -60_000..=-5000);
    let report =
        expect_problems(&[("clock", Warning)], |facts| server_status_mut(facts, 1).clock_offset_ms = 9990..=10_010);
    assert_eq!(report.problems[0].message, "Clock skew: this host is 10 seconds behind server 10.0.0.2:8300.");
    expect_problems(&[("clock", Critical)], |facts| server_status_mut(facts, 1).clock_offset_ms = i64::MIN..=i64::MIN);
    expect_problems(&[("clock", Critical)], |facts| facts.now_ms = 0);
}

#[test]
fn doctor_checks_that_lack_their_input_are_listed_as_skipped() {
    let report = expect_problems(&[], |facts| facts.federation = None);
    assert_eq!(report.skipped.iter().map(|skipped| &skipped.check).collect::<Vec<_>>(), ["wan", "replication"]);
}

#[test]
fn an_auto_renewed_certificate_causes_a_warning_only_when_renewal_is_overdue() {
    let built_in = |lifetime_ms| CertificateSource::BuiltInCa { validity_ms: lifetime_ms + HOUR_MS };
    for (source, remaining_ms, severity) in [
        (CertificateSource::File, 30 * 24 * HOUR_MS, None),
        (CertificateSource::File, 29 * 24 * HOUR_MS, Some(Warning)),
        (CertificateSource::MeshCa, 0, Some(Critical)),
        (built_in(72 * HOUR_MS), 32 * HOUR_MS, None),
        (built_in(72 * HOUR_MS), 17 * HOUR_MS, Some(Warning)),
        (built_in(60_000), 27_000, None),
    ] {
        let certificate = Certificate { name: "certificate", until_ms: NOW_MS + remaining_ms, source };
        expect_problems(severity.map(|severity| ("certificates", severity)).as_slice(), |facts| {
            facts.certificates.push(certificate)
        });
    }
}

#[test]
fn missing_security_settings_are_reported_unless_the_agent_is_on_loopback() {
    for acl in [AclState::Disabled, AclState::NotBootstrapped, AclState::DefaultAllow] {
        expect_problems(&[("acl", Critical)], |facts| facts.acl = acl);
    }
    expect_problems(&[("encryption", Warning)], |facts| facts.config.allows_plain_gossip = true);
    expect_problems(&[("encryption", Warning)], |facts| facts.verifies_rpc = false);
    expect_problems(&[], |facts| {
        *facts = Facts { now_ms: NOW_MS, servers: healthy_server_probes(3), ..Facts::default() }
    });
}

#[test]
fn the_low_disk_space_threshold_depends_on_the_file_system_size() {
    for (free_mib, total_mib, is_read_only, severity) in [
        (20, 64, false, None),
        (5, 64, false, Some(Warning)),
        (1, 64, false, Some(Critical)),
        (20, 64, true, Some(Critical)),
        (5000, 1_000_000, false, None),
        (500, 1_000_000, false, Some(Warning)),
    ] {
        let disk = Disk {
            path: "/".to_owned(),
            free_bytes: free_mib << 20,
            total_bytes: total_mib << 20,
            is_read_only,
            is_card: false,
        };
        expect_problems(severity.map(|severity| ("disk", severity)).as_slice(), |facts| facts.disks.push(Ok(disk)));
    }
}

#[test]
fn no_successful_backup_for_two_backup_intervals_is_a_critical_problem() {
    for (minutes, failures, severity) in [(120, 0, None), (61, 1, Some(Warning)), (122, 0, Some(Critical))] {
        let backup = BackupFacts { age: Duration::from_secs(minutes * 60), failures };
        expect_problems(severity.map(|severity| ("backups", severity)).as_slice(), |facts| facts.backup = Some(backup));
    }
}

#[test]
fn the_report_names_a_server_that_is_too_old_for_the_datacenter_feature_level() {
    let report = expect_problems(&[("gossip", Critical)], |facts| facts.gossip.outdated_servers = vec!["s2".into()]);
    assert!(report.problems[0].message.ends_with("uses: s2."));
}

#[test]
fn a_large_outage_is_reported_as_one_problem_with_a_short_message() {
    let report = expect_problems(&[("gossip", Warning)], |facts| facts.gossip.failed = vec!["node".to_owned(); 5000]);
    assert!(report.problems[0].message.ends_with("node and 4990 more."));
}

#[test]
fn a_failing_stuck_or_missing_notifier_is_reported_as_a_problem() {
    let busy = NotifierStatus {
        plugin: Some("webhook".to_owned()),
        servers: vec![String::new()],
        queued: 1,
        oldest_queued_at_ms: Some(NOW_MS - 1000),
        ..NotifierStatus::default()
    };
    expect_problems(&[], |facts| facts.notifiers = vec![busy.clone()]);
    for (severity, status) in [
        (Warning, NotifierStatus { last_error: "refused".to_owned(), ..busy.clone() }),
        (Warning, NotifierStatus { servers: vec!["s2".to_owned()], ..busy.clone() }),
        (Critical, NotifierStatus { oldest_queued_at_ms: Some(NOW_MS - HOUR_MS), ..busy.clone() }),
        (Critical, NotifierStatus { is_full: true, ..busy.clone() }),
    ] {
        expect_problems(&[("notifiers", severity)], |facts| facts.notifiers = vec![status]);
    }
}

#[test]
fn the_remedy_mentions_the_vault_token_if_a_template_is_waiting_for_vault() {
    let waiting = UnrenderedTemplate { destination: "out".into(), data: "vault.read(a)".into(), needs_vault: true };
    let report = expect_problems(&[("templates", Warning)], |facts| facts.waiting_templates.push(waiting));
    assert!(report.problems[0].remedy.contains("Vault token"), "{report:#?}");
}

#[test]
fn a_stopped_plugin_is_a_warning_and_a_failed_plugin_is_critical() {
    for (error, severity) in [(None, Warning), (Some("no such file".to_owned()), Critical)] {
        let plugin = PluginFacts { name: "redis".to_owned(), is_running: false, is_outdated: false, error };
        expect_problems(&[("plugins", severity)], |facts| facts.plugins.push(plugin));
    }
}

#[test]
fn a_resource_shortage_is_reported_with_its_cause() {
    let shortage = agent_node_rules::shortage::ResourceShortage {
        resource: agent_node_rules::shortage::Resource::Disk,
        detail: "no space".into(),
    };
    let report = expect_problems(&[("shortages", Critical)], |facts| facts.shortages.push(shortage));
    assert_eq!(report.problems[0].message, "Resource shortage (disk): no space.");
}

#[test]
fn work_that_depends_on_one_of_several_servers_is_reported() {
    let expect = |text: &str, change: &dyn Fn(&mut Facts)| {
        let report = expect_problems(&[("server-loss", Warning)][..usize::from(!text.is_empty())], |facts| {
            facts.server_names =
                facts.servers.iter().zip(["a", "b", "c"]).map(|(server, name)| (server.address, name.into())).collect();
            facts.node = "a".into();
            change(facts);
        });
        assert!(report.problems.iter().all(|problem| problem.message.contains(text)), "{report:#?}");
        report.skipped.len()
    };
    let backups = ServerDuties { backups: true, ..ServerDuties::default() };
    expect("backups stop if server b", &|facts| server_status_mut(facts, 1).duties = backups);
    assert_eq!(expect("", &|facts| (0..2).for_each(|index| server_status_mut(facts, index).duties = backups)), 0);
    assert_eq!(expect("", &|facts| _ = facts.server_names.insert(([10, 0, 0, 9], 8300).into(), "unprobed".into())), 1);
    let notifier =
        NotifierStatus { plugin: Some("webhook".into()), servers: vec!["a".into(), "c".into()], ..Default::default() };
    expect("leads: b.", &|facts| facts.notifiers = vec![NotifierStatus { plugin: None, ..notifier.clone() }]);
    expect("server c is down", &|facts| {
        facts.notifiers = vec![NotifierStatus { servers: vec!["c".into()], ..notifier.clone() }]
    });

    for (resolved, text, skipped) in
        [("10.0.0.1 fd00::1", "if server a", 0), ("10.0.0.1 10.0.0.2", "", 0), ("192.0.2.1", "", 1)]
    {
        let addresses = HubAddresses {
            resolved: resolved.split(' ').map(|ip| ip.parse().unwrap()).collect(),
            owners: [([10, 0, 0, 1].into(), "a".into()), ([10, 0, 0, 2].into(), "b".into())].into(),
        };
        assert_eq!(
            expect(text, &|facts| facts.federation.as_mut().unwrap().hub_addresses = Some(addresses.clone())),
            skipped
        );
    }
}

#[test]
fn the_cause_of_stuck_replication_is_reported_even_if_the_server_does_not_respond() {
    let report = expect_problems(&[("failure-tolerance", Warning), ("rpc", Warning)], |facts| {
        facts.servers[2].status = Err("timed out".to_owned());
        let address = facts.servers[2].address;
        server_status_mut(facts, 0).unhealthy.insert(address, "replication is stuck".to_owned());
    });
    assert!(format!("{report:?}").contains("timed out. The leader reports: replication is stuck."));
}

#[test]
fn a_rejected_revision_is_reported_with_its_reason() {
    let rejected = crate::node_status::problem::RejectedRevision { revision: 7, error: "no grant".to_owned() };
    let report = expect_problems(&[("wan", Warning)], |facts| {
        facts.federation.as_mut().unwrap().rejected_revision = Some(rejected);
    });
    assert!(format!("{report:?}").contains("rejected revision 7 from its hub: no grant"));
}

#[test]
fn unasked_only_servers_report_other_members_and_a_single_server_is_no_problem() {
    expect_problems(&[], |facts| (facts.is_unattended, facts.servers) = (true, healthy_server_probes(1)));
    for (is_server, expected) in [(true, &[("gossip", Warning)][..]), (false, &[])] {
        expect_problems(expected, |facts| {
            (facts.is_unattended, facts.servers[0].is_self, facts.gossip.failed) = (true, is_server, vec!["c1".into()]);
        });
    }
}

#[test]
fn a_cause_replaces_the_symptoms_that_it_explains() {
    expect_problems(&[("addresses", Critical)], |facts| {
        facts.gossip.shared_addresses = vec![(([172, 17, 0, 1], 8301).into(), vec!["s1".into(), "s2".into()])];
        (facts.node, facts.rates.is_never_probed, facts.gossip.tcp_blocked) = ("s1".into(), true, vec!["s2".into()]);
    });
    let report = expect_problems(&[("slowness", Warning)], |facts| {
        (facts.rates.cpu_wait_ratio, facts.flush_time) = (Some(99), Some(Duration::from_secs(1)));
    });
    assert!(report.problems[0].message.contains("starved of CPU"));
    let report = expect_problems(&[("certificates", Warning)], |facts| {
        let sources = [CertificateSource::BuiltInCaRoot, CertificateSource::BuiltInCa { validity_ms: 72 * HOUR_MS }];
        facts.certificates =
            sources.map(|source| Certificate { name: "it", until_ms: NOW_MS + HOUR_MS, source }).into();
    });
    assert!(report.problems[0].remedy.contains("operator ca rotate"));
}

#[test]
fn a_problem_keeps_its_id_while_its_measurements_change() {
    let ids = |lag_ms| {
        let report = expect_problems(&[("replication", Warning); 2], |facts| {
            let lags = [("a", lag_ms), ("b", lag_ms), ("c", 59_000)].map(|(name, ms)| (name.to_owned(), ms));
            facts.federation.as_mut().unwrap().replication_lags = lags.into();
        });
        [0, 1].map(|place| report.problems[place].finding_id())
    };
    assert_eq!(ids(75_000), ids(900_000));
    assert_ne!(ids(75_000)[0], ids(75_000)[1]);
}
