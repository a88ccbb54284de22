//! Collects the facts that the doctor can get without the network: certificates, ACL state, disks, backups, templates
//! and plugins.

use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_cluster::acl::TokenPurpose;
use agent_core::acl::DefaultPolicy;
use agent_core::acl::enforcement::bootstrap_disabled_at_index;
use agent_core::state::State;
use agent_gossip::Counters;
use agent_local::plugin::PluginSlot;
use agent_mesh_rules::authority::MeshCaRecords;
use agent_monitor_rules::doctor::faults::{Fault, FaultKind};
use agent_monitor_rules::doctor::rates::{RateFacts, Totals};
use agent_monitor_rules::doctor::{
    AclState, BackupFacts, Certificate, CertificateSource, ComponentFailure, ConfigSummary, ConfiguredPath, Disk,
    Facts, PluginFacts, UnrenderedTemplate, write_rate_max,
};
use agent_runtime::isolated;
use agent_runtime::unit_sandbox::{self, obstacle_to_reading, obstacle_to_writing};
use rustix::fs::{StatVfsMountFlags, major, stat, statvfs};
use tokio::time::timeout;

use crate::Api;

/// The timeout for reading the disk usage of a directory's file system. A backup directory may be on a network file
/// system that hangs.
const DISK_TIMEOUT: Duration = Duration::from_secs(3);

/// The major device number of SD cards and eMMC.
const MMC_BLOCK_MAJOR: u32 = 179;

/// The facts that the agent has in memory.
pub(super) fn collect_local_facts(api: &Api, config: ConfigSummary) -> Facts {
    let tls = api.agent_tls.settings();
    let slots = api.plugins.as_ref().map(|plugins| plugins.slots()).unwrap_or_default();
    let mut facts = Facts {
        node: api.identity.node_name.clone(),
        now_ms: api.env.clock.wall_ms(),
        certificates: certificate_facts(api, &config),
        lacks_https_certificate: config.has_tls_port && api.https_tls.expiry().certificate_ms.is_none(),
        acl: acl_state(api),
        has_default_token: api.access.configured_token(TokenPurpose::Default).is_some(),
        verifies_rpc: match api {
            Api::Server(_) => tls.verify_incoming,
            Api::Client(_) => tls.has_any_verify_setting() || api.agent_tls.issued_certificate_validity().is_some(),
        },
        backup: api
            .backup
            .load_full()
            .map(|last| BackupFacts { age: last.age + last.measured_at.elapsed(), failures: last.failures }),
        shortages: api.shortages.all(),
        discoverers: crate::agent::discovery::collect_discoverer_facts(api),
        plugins: slots.values().map(|slot| plugin_facts(slot)).collect(),
        notifiers: match api {
            Api::Server(server) => server.notifiers.statuses(&server.store.snapshot()),
            Api::Client(_) => Vec::new(),
        },
        faults: lasting_faults(api),
        flush_time: match api {
            Api::Server(server) => server.consensus.disk_health().usual_flush_time(),
            Api::Client(_) => None,
        },
        config,
        ..Facts::default()
    };
    for template in api.templates.all().iter().chain(api.site_node.templates.all().iter()) {
        let subject = template.destination.clone();
        if let Some(error) = &template.data_error {
            let failure = ComponentFailure { subject: subject.clone(), cause: error.message.clone() };
            facts.template_data_errors.push((failure, error.fault));
        }
        if !template.error.is_empty() {
            facts.failed_templates.push(ComponentFailure { subject, cause: template.error.clone() });
        } else if slots.contains_key(&template.source) {
            // A plugin renders this template. If the template is not rendered yet, it is waiting for that plugin, not
            // for data. Report nothing here, because the doctor's `plugins` check already reports plugin problems.
        } else if template.data_error.is_none() && !template.waits_for.is_empty() {
            let data = template.waits_for.join(", ");
            let needs_vault = template.waits_for_vault;
            if template.rendered.is_empty() {
                facts.waiting_templates.push(UnrenderedTemplate { destination: subject, data, needs_vault });
            } else {
                facts.outdated_templates.push(ComponentFailure { subject, cause: data });
            }
        }
    }
    facts
}

fn lasting_faults(api: &Api) -> Vec<Fault> {
    let mut faults = api.env.faults.lasting();
    let view = api.local.view();
    faults.retain(|fault| fault.kind != FaultKind::CheckChange || view.checks.contains_key(&fault.subject));
    faults
}

/// `facts` must have the configuration and the disks, of which the first is the data directory's.
pub(super) fn sample_rates(api: &Api, facts: &Facts, gossip: &Counters) -> RateFacts {
    let totals = Totals {
        cpu: api.env.clock.cpu_times(),
        written_bytes: match api {
            Api::Server(server) => server.consensus.disk_health().written_bytes(),
            Api::Client(_) => 0,
        },
        probes_answered: gossip.probes.saturating_sub(gossip.probes_failed + gossip.probes_by_stream),
        pings_received: gossip.pings_received,
    };
    let is_card = facts.config.is_edge || matches!(facts.disks.first(), Some(Ok(Disk { is_card: true, .. })));
    api.findings.rates.lock().sample(api.env.now(), totals, write_rate_max(is_card))
}

fn certificate_facts(api: &Api, config: &ConfigSummary) -> Vec<Certificate> {
    let source = |has_file: bool| match api.agent_tls.issued_certificate_validity().filter(|_| !has_file) {
        Some((from_ms, until_ms)) => CertificateSource::BuiltInCa { validity_ms: until_ms.saturating_sub(from_ms) },
        None => CertificateSource::File,
    };
    let mesh_root_ms = match api {
        Api::Server(server) => server
            .store
            .read(State::stored_mesh_ca)
            .and_then(|stored| Some(stored.content.known.active_root()?.until_ms)),
        Api::Client(_) => None,
    };
    let rpc = api.agent_tls.expiry();
    let https = api.https_tls.expiry();
    let tls = api.agent_tls.settings();
    let authority = match tls.ca_file.is_empty() && tls.ca_path.is_empty() {
        true => ("built-in CA", rpc.ca_ms, CertificateSource::BuiltInCaRoot),
        false => ("CA certificate for RPC", rpc.ca_ms, CertificateSource::File),
    };
    let all = [
        ("agent's RPC certificate", rpc.certificate_ms, source(!tls.cert_file.is_empty())),
        authority,
        (
            "CA that issued the HTTPS certificate",
            https.issuer_ms.filter(|at| Some(*at) != https.ca_ms),
            CertificateSource::File,
        ),
        ("HTTPS certificate", https.certificate_ms, source(config.has_https_file)),
        ("CA certificate for HTTPS", https.ca_ms, CertificateSource::File),
        ("root certificate of the mesh CA", mesh_root_ms, CertificateSource::MeshCa),
    ];
    all.into_iter()
        .filter_map(|(name, until_ms, source)| Some(Certificate { name, until_ms: until_ms?, source }))
        .collect()
}

fn acl_state(api: &Api) -> AclState {
    let settings = &api.access.settings;
    if !settings.enabled {
        return AclState::Disabled;
    }
    // Report a missing bootstrap only if a leader is known. Without a leader, this server may not have received the
    // bootstrap record yet.
    if let Api::Server(server) = api
        && server.consensus.known_leader().is_some()
        && settings.primary.is_empty()
        && server.store.read(bootstrap_disabled_at_index).is_none()
    {
        return AclState::NotBootstrapped;
    }
    if settings.default == DefaultPolicy::Deny { AclState::DefaultDeny } else { AclState::DefaultAllow }
}

fn plugin_facts(slot: &PluginSlot) -> PluginFacts {
    let state = slot.rollout_state();
    let error = state.source_error.or(state.refused.map(|(_, reason)| reason));
    let active = slot.active_version();
    let is_outdated = active.as_ref().is_some_and(|active| active.plugin.is_outdated());
    PluginFacts { name: slot.name.clone(), is_running: active.is_some(), is_outdated, error }
}

/// Returns the paths that the service's sandbox keeps the agent from using, each with the cause. Stops at a file system
/// that does not respond.
pub(super) async fn find_blocked_paths(paths: Vec<ConfiguredPath>) -> Vec<(ConfiguredPath, String)> {
    if !unit_sandbox::is_active() {
        return Vec::new();
    }
    let mut blocked = Vec::new();
    let find = async {
        for named in paths {
            let test = if named.is_written { obstacle_to_writing } else { obstacle_to_reading };
            let path = named.path.clone();
            if let Ok(Some(obstacle)) = isolated::run(&named.path, move || test(&path)).await {
                blocked.push((named, obstacle.to_string()));
            }
        }
    };
    // The paths that were tested in time still count.
    let _ = timeout(DISK_TIMEOUT, find).await;
    blocked
}

/// Measures the file system of each directory.
pub(super) async fn measure_disks(directories: Vec<PathBuf>) -> Vec<Result<Disk, ComponentFailure>> {
    let mut disks = Vec::new();
    for directory in directories {
        let subject = directory.display().to_string();
        disks.push(
            match timeout(DISK_TIMEOUT, isolated::run(&directory.clone(), move || measure_disk(&directory))).await {
                Ok(Ok(measured)) => measured.map_err(|error| ComponentFailure { subject, cause: error.to_string() }),
                _ => Err(ComponentFailure { subject, cause: "the file system did not respond".to_owned() }),
            },
        );
    }
    disks
}

fn measure_disk(directory: &Path) -> rustix::io::Result<Disk> {
    // Measure the nearest directory that exists, because the backup directory does not exist before the first backup.
    let existing = directory.ancestors().find(|path| path.exists()).unwrap_or(directory);
    let stats = statvfs(existing)?;
    Ok(Disk {
        path: directory.display().to_string(),
        free_bytes: stats.f_bavail.saturating_mul(stats.f_frsize),
        total_bytes: stats.f_blocks.saturating_mul(stats.f_frsize),
        is_read_only: stats.f_flag.contains(StatVfsMountFlags::RDONLY) && obstacle_to_writing(directory).is_none(),
        is_card: major(stat(existing)?.st_dev) == MMC_BLOCK_MAJOR,
    })
}
