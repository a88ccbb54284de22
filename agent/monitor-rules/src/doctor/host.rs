//! Checks of the agent's own host: settings, disks, backups, templates and plugins.

use std::time::Duration;

use agent_node_rules::plugin::release::OUTDATED_CODE;
use agent_node_rules::shortage::{Resource, ResourceShortage};

use super::Severity::{Critical, Warning};
use super::kind::FindingKind;
use super::{
    BackupFacts, ComponentFailure, ConfiguredPath, DiscovererFacts, Disk, Facts, Findings, PluginFacts,
    TemplateReadFailure, UnrenderedTemplate, format_rounded_duration, format_truncated_list,
};

/// The extra time allowed for a backup to complete, so that a short backup interval causes no false alarm.
const BACKUP_GRACE_PERIOD: Duration = Duration::from_secs(60);

pub(super) fn check_settings(facts: &Facts, findings: &mut Findings<'_>) {
    if let Some(cause) = &facts.config.reload_error {
        findings.of(FindingKind::FailedReload).add(
            Critical,
            format!("The last reload failed, and the agent may not start again with these files: {cause}"),
            "Correct the configuration until `lictor validate` accepts it, and run `lictor reload`.",
        );
    }
    for key in &facts.config.ignored {
        findings.of(FindingKind::IgnoredSetting).about(key).add(
            Warning,
            format!("The setting {key} is ignored because lictor does not implement it."),
            "Remove the setting from the configuration files and flags.",
        );
    }
    let pending = &facts.config.restart_required;
    if !pending.is_empty() {
        let message = format!(
            "The changes to {} require a restart, so the last reload did not apply them.",
            format_truncated_list(pending)
        );
        findings.of(FindingKind::PendingRestart).listing(pending).add(Warning, message, "Restart the agent.");
    }
}

pub(super) fn check_sandbox(facts: &Facts, findings: &mut Findings<'_>) {
    for (ConfiguredPath { path, setting, is_written }, cause) in &facts.blocked_paths {
        let (severity, verb) = if *is_written { (Critical, "write") } else { (Warning, "read") };
        findings.of(FindingKind::BlockedPath).about(&path.to_string_lossy()).add(
            severity,
            format!("The agent cannot {verb} {} for {setting}: {cause}.", path.display()),
            "Run `lictor grant` as root.",
        );
    }
}

pub(super) fn check_disks(facts: &Facts, findings: &mut Findings<'_>) {
    for disk in &facts.disks {
        match disk {
            Err(ComponentFailure { subject, cause }) => findings.skip(format!("Could not examine {subject}: {cause}")),
            Ok(Disk { path, is_read_only: true, .. }) => findings.of(FindingKind::ReadOnlyDisk).about(path).add(
                Critical,
                format!("The file system of {path} is read-only."),
                "Check the kernel log for disk errors, and remount the file system or move the directory.",
            ),
            // Warn only if free space is low in both relative and absolute terms, so that the rule suits both small
            // flash chips and large disks.
            Ok(Disk { path, free_bytes, total_bytes, .. }) if *free_bytes < (total_bytes / 10).min(2 << 30) => {
                findings.of(FindingKind::LowDiskSpace).about(path).add(
                    if *free_bytes < (total_bytes / 50).min(64 << 20) { Critical } else { Warning },
                    format!("Low disk space for {path}: {} of {} MiB free.", free_bytes >> 20, total_bytes >> 20),
                    "Free up disk space. A server rejects writes that do not fit.",
                );
            }
            Ok(_) => {}
        }
    }
}

pub(super) fn check_shortages(facts: &Facts, findings: &mut Findings<'_>) {
    for ResourceShortage { resource, detail } in &facts.shortages {
        let severity = if *resource == Resource::PluginMemory { Warning } else { Critical };
        findings.of(FindingKind::Shortage).about(resource.name()).add(
            severity,
            format!("Resource shortage ({}): {detail}.", resource.name()),
            resource.remedy(),
        );
    }
}

pub(super) fn check_backups(facts: &Facts, findings: &mut Findings<'_>) {
    let Some(BackupFacts { age, failures }) = facts.backup else { return };
    let remedy = "Look for the cause in the agent's log. Backups need a writable backup.directory, a cluster leader, and a \
     working backup.command if one is set.";
    if age.saturating_sub(BACKUP_GRACE_PERIOD) / 2 > facts.config.backup_interval {
        let age = format_rounded_duration(age.as_secs().saturating_mul(1000));
        findings.of(FindingKind::FailingBackup).add(
            Critical,
            format!("No scheduled backup has succeeded for {age}."),
            remedy,
        );
    } else if failures > 0 {
        findings.of(FindingKind::FailingBackup).add(Warning, "The last scheduled backup failed.", remedy);
    }
}

pub(super) fn check_discovery(facts: &Facts, findings: &mut Findings<'_>) {
    for DiscovererFacts { name, error, blocked, rejected, first_rejection } in &facts.discoverers {
        if *blocked > 0 {
            findings.of(FindingKind::DeniedDiscoverer).about(name).add(
                Warning,
                format!("ACLs prevent discoverer {name} from writing {blocked} of its services to the catalog."),
                "Set token in the discover block to a token that has service:write on these services.",
            );
        }
        if let Some(cause) = error {
            findings.of(FindingKind::FailingDiscoverer).about(name).add(
                Warning,
                format!("Discoverer {name} failed, so its services are not being updated: {cause}"),
                "Check the config in the discover block and the grants in the plugin block, and run `lictor reload`.",
            );
        } else if let Some(ComponentFailure { subject, cause }) = first_rejection {
            findings.of(FindingKind::RejectedDiscovery).about(name).add(
                Warning,
                format!("Discoverer {name} did not register {rejected} of its results, such as {subject:?}: {cause}"),
                "Change the discover block or the device. /v1/agent/discovery lists the rejected results.",
            );
        }
    }
}

const VAULT_REMEDY: &str = "Check that Vault is reachable and unsealed, that the secret exists, and that the Vault token \
                            is valid and has a policy for that path.";

pub(super) fn check_templates(facts: &Facts, findings: &mut Findings<'_>) {
    for ComponentFailure { subject, cause } in &facts.failed_templates {
        findings.of(FindingKind::FailingTemplate).about(subject).add(
            Critical,
            format!("The template for {subject} failed: {cause}"),
            "Fix the template, its destination or its command, and run `lictor reload`.",
        );
    }
    for (ComponentFailure { subject, cause }, fault) in &facts.template_data_errors {
        let remedy = match fault {
            TemplateReadFailure::Denied => {
                "Set token in the template block to a token that can read that data, and reload the agent. A template \
                 without one uses acl.tokens.default, and a hub's template uses the node's token."
            }
            TemplateReadFailure::Unavailable => {
                "Check that the datacenter that has the data is reachable and has a leader."
            }
            TemplateReadFailure::Vault => VAULT_REMEDY,
            TemplateReadFailure::File => "Create the file, and make it readable by the agent.",
        };
        findings.of(FindingKind::UnreadableTemplateData).about(subject).add(
            Critical,
            format!("The template for {subject} cannot read its data: {cause}"),
            remedy,
        );
    }
    for ComponentFailure { subject, cause } in &facts.outdated_templates {
        findings.of(FindingKind::OutdatedTemplate).about(subject).add(
            Warning,
            format!("{subject} is no longer updated. Its template is waiting for {cause}."),
            "Create that data again. If a key is optional, read it with keyOrDefault.",
        );
    }
    for UnrenderedTemplate { destination, data, needs_vault } in &facts.waiting_templates {
        let remedy = "Create the data that the template is waiting for, or give the template's token \
                      read access to that data.";
        findings.of(FindingKind::WaitingTemplate).about(destination).add(
            Warning,
            format!("The template for {destination} has not been rendered. It is waiting for {data}."),
            if *needs_vault { VAULT_REMEDY } else { remedy },
        );
    }
}

pub(super) fn check_plugins(facts: &Facts, findings: &mut Findings<'_>) {
    for PluginFacts { name, is_running, is_outdated, error } in &facts.plugins {
        if *is_outdated {
            findings.of(FindingKind::OutdatedPlugin).about(name).add(
                Warning,
                format!("Plugin {name} is running, but {OUTDATED_CODE}."),
                "Precompile it again with this version: `lictor plugin compile` for a file, or `lictor plugin push \
                 -variants-only` for a published plugin. For a bundled plugin, install the plugins of this version.",
            );
        }
        let remedy = &format!(
            "Fix the cause, or install or publish a working version. `lictor plugin retry {name}` tests a rejected version \
             again."
        );
        match (is_running, error) {
            (true, None) => {}
            (true, Some(cause)) => {
                findings.of(FindingKind::FailingPlugin).about(name).add(
                    Warning,
                    format!("Plugin {name} is running, but its update failed: {cause}"),
                    remedy,
                );
            }
            (false, None) => findings.of(FindingKind::LoadingPlugin).about(name).add(
                Warning,
                format!("Plugin {name} is still being fetched or compiled."),
                "Wait, and run `lictor doctor` again. Compiling can take minutes on a small host.",
            ),
            (false, Some(cause)) => findings.of(FindingKind::FailingPlugin).about(name).add(
                Critical,
                format!("Plugin {name} is not running: {cause}"),
                remedy,
            ),
        }
    }
}
