//! Describes the difference between two states of a hub.

use std::collections::BTreeSet;

use agent_core::ca::enrollment::StoredInvitation;
use agent_core::labels::Labels;
use agent_core::sites::policy::{self, SitePolicy};
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_fleet_records::clients;
use agent_fleet_records::clients::registry::SiteClientRecords;
use agent_fleet_records::desired::{RevisionHeader, RevisionRecords};
use agent_fleet_records::history::EventKind;
use agent_fleet_records::invitation::{SiteInvitation, SiteInvitationRecords};
use agent_fleet_records::registry::{Device, Site, SiteRecords};
use agent_fleet_records::rollout::{HoldRecord, Phase, Rollout, RolloutRecords, Stage};
use agent_fleet_records::window::{self, Window};

use super::Change;

/// Returns the changes that one command has made, in the order in which to record them.
pub(super) fn diff_states(before: &State, after: &State) -> Vec<Change> {
    let has_changed =
        |collection| before.last_document_change_index(collection) != after.last_document_change_index(collection);
    let mut changes = Vec::new();
    if has_changed(Collection::Revision) {
        let added = after.revision_headers().into_iter().filter(|header| before.revision_header(header.id).is_none());
        changes.extend(added.map(|header| describe_stored_revision(&header)));
    }
    if has_changed(Collection::Rollout) {
        changes.extend(rollout_changes(before, after));
        changes.extend(detect_emergency_rollout(before, after));
    }
    if window::last_change_index(before) != window::last_change_index(after) {
        changes.extend(maintenance_window_changes(before, after));
    }
    if policy::last_change_index(before) != policy::last_change_index(after) {
        changes.extend(policy_changes(before, after));
    }
    changes.extend(invitation_changes(before, after));
    // The ID of a site's record ends with the site's name.
    let ids = before.documents.changed_ids(&after.documents, Collection::Site);
    for name in ids.filter_map(|id| id.rsplit('/').next()).collect::<BTreeSet<_>>() {
        let site = |state: &State| state.site(name).map(|record| record.content.known).unwrap_or_default();
        let old = site(before);
        let new = site(after);
        let found = site_change(&old, &new).into_iter().chain(detect_emergency_relabeling(&old, &new));
        // Record no client changes for a removed site, because removing a site implies removing its client agents.
        let clients = (!new.removed)
            .then(|| clients::registry::describe_client_changes(&before.site_clients(name), &after.site_clients(name)));
        let found = found.chain(clients.into_iter().flatten());
        changes.extend(found.map(|(kind, text)| Change::for_site(kind, None, name, &text)));
    }
    changes
}

fn invitation_changes(before: &State, after: &State) -> Vec<Change> {
    let ids = [Collection::Invitation, Collection::Site]
        .into_iter()
        .flat_map(|collection| before.documents.changed_ids(&after.documents, collection));
    let ids: BTreeSet<u64> = ids.filter_map(|id| u64::from_str_radix(id.rsplit('/').next()?, 16).ok()).collect();
    let change = |id| {
        let (kind, text) = match [before, after].map(|state| describe_invitation(state, id)) {
            [None, Some((invitee, _))] => (EventKind::InvitationCreated, format!("for {invitee}")),
            [Some((invitee, _)), None] => (EventKind::InvitationCanceled, format!("for {invitee}")),
            [Some((_, None)), Some((invitee, Some(node)))] => {
                (EventKind::InvitationUsed, format!("{node} joined as {invitee}"))
            }
            _ => return None,
        };
        Some(Change::for_whole_fleet(kind, None, &format!("{id:016x}: {text}")))
    };
    ids.into_iter().filter_map(change).collect()
}

/// Returns whom an invitation admits, and the node that has used it.
fn describe_invitation(state: &State, id: u64) -> Option<(String, Option<String>)> {
    if let Some(record) = state.site_invitation(id) {
        let SiteInvitation { uses, names, .. } = record.content.known;
        return Some((format!("{} named {names}", format_site_count(uses)), None));
    }
    let StoredInvitation { site, server, used_for, .. } = state.invitation(id)?.content.known;
    let invitee = match (site, server) {
        (true, _) => "a datacenter",
        (false, true) => "a server",
        (false, false) => "a client agent",
    };
    Some((invitee.to_owned(), used_for))
}

fn describe_stored_revision(header: &RevisionHeader) -> Change {
    let author = Some(&header.author).filter(|author| !author.is_empty()).map(|author| format!("author {author}"));
    let message = Some(header.message.clone()).filter(|message| !message.is_empty());
    let parts: Vec<String> = author.into_iter().chain(message).collect();
    Change::for_whole_fleet(EventKind::RevisionStored, Some(header.id), &parts.join(": "))
}

fn rollout_changes(before: &State, after: &State) -> Vec<Change> {
    let [old, new] = [before, after].map(|state| state.rollout_head().unwrap_or_default().rollout);
    let change = |(kind, text): (EventKind, String)| Change::for_whole_fleet(kind, Some(new.to), &text);
    if old.id != new.id {
        return vec![change((EventKind::RolloutStarted, describe_rollout_start(&new)))];
    }
    let mut changes = detect_new_site_failures(before, after, &new);
    if before.delivery_hold().is_some() && after.delivery_hold().is_none() {
        let stable = after.rollout_head().map(|head| head.stable);
        changes.push(Change::for_whole_fleet(EventKind::RestoreConfirmed, stable, "delivery continues"));
    }
    let is_completed = new.phase == Phase::Complete && old.phase != Phase::Complete;
    let passed = new.stages.iter().enumerate().take(new.stage + usize::from(is_completed)).skip(old.stage);
    changes.extend(passed.map(|(position, stage)| {
        change((EventKind::StagePassed, describe_passed_stage(&new.describe_stage(position), stage)))
    }));
    changes.extend((old.phase != new.phase).then(|| change(describe_phase(&new))));
    changes
}

fn format_site_count(count: u32) -> String {
    format!("{count} {}", if count == 1 { "site" } else { "sites" })
}

fn describe_rollout_start(rollout: &Rollout) -> String {
    let stages: Vec<String> = rollout.stages.iter().map(|stage| stage.scope.to_string()).collect();
    let method = match stages.is_empty() {
        true => "at once, without health gates".to_owned(),
        false => format!("in the stages {}", stages.join(", ")),
    };
    format!("replaces revision {} at {}, {method}", rollout.from, format_site_count(rollout.affected))
}

fn describe_passed_stage(name: &str, stage: &Stage) -> String {
    match stage.counts.total() {
        0 => format!("{name} had no sites"),
        total => format!("{name}: {} of {} healthy", stage.counts.healthy, format_site_count(total)),
    }
}

fn describe_phase(rollout: &Rollout) -> (EventKind, String) {
    let stage = rollout
        .stages
        .get(rollout.stage)
        .map(|_| format!("in {}", rollout.describe_stage(rollout.stage)))
        .unwrap_or_default();
    match (rollout.phase, &rollout.failure) {
        (Phase::Running, _) => (EventKind::RolloutResumed, stage),
        (Phase::Paused, _) => (EventKind::RolloutPaused, stage),
        (Phase::Halted, failure) => (EventKind::RolloutHalted, failure.clone().unwrap_or(stage)),
        (Phase::Complete, _) => (EventKind::RolloutComplete, format!("revision {} is stable", rollout.to)),
        (Phase::Undone, None) => (EventKind::RolloutUndone, format!("back to revision {}", rollout.from)),
        (Phase::Undone, Some(failure)) => {
            (EventKind::RolloutUndone, format!("back to revision {}: {failure}", rollout.from))
        }
    }
}

fn detect_new_site_failures(before: &State, after: &State, rollout: &Rollout) -> Vec<Change> {
    // Return early if no site has failed, which is the usual case, because decoding the rollout's members is expensive.
    if rollout.stages.iter().all(|stage| stage.counts.failed == 0) {
        return Vec::new();
    }
    let old = before.rollout_members(rollout.id);
    let members = after.rollout_members(rollout.id).into_iter();
    let candidates = members.filter(|(site, _)| old.get(site).is_none_or(|member| member.failure.is_none()));
    candidates
        .filter_map(|(site, member)| {
            Some(Change::for_site(EventKind::SiteFailed, Some(rollout.to), &site, &member.failure?))
        })
        .collect()
}

fn detect_emergency_rollout(before: &State, after: &State) -> Option<Change> {
    let [old, new] = [before, after].map(|state| state.rollout_head().unwrap_or_default().rollout);
    let was_emergency = old.id == new.id && old.exemptions.is_emergency;
    let text = "the rollout is an emergency, and ignores maintenance windows";
    (new.exemptions.is_emergency && !was_emergency)
        .then(|| Change::for_whole_fleet(EventKind::WindowOverridden, Some(new.to), text))
}

fn maintenance_window_changes(before: &State, after: &State) -> Vec<Change> {
    let old = window::list(before);
    let new = window::list(after);
    let written = new.iter().filter(|(name, window)| old.get(*name) != Some(*window));
    let written = written.map(|(name, window)| format!("{name}: {}", describe_window(window)));
    let deleted = old.keys().filter(|name| !new.contains_key(*name)).map(|name| format!("{name}: deleted"));
    written.chain(deleted).map(|text| Change::for_whole_fleet(EventKind::WindowChanged, None, &text)).collect()
}

fn describe_window(window: &Window) -> String {
    let Window { sites, days, start, end, time_zone, time_zone_label } = window;
    let days = if days.is_empty() { "daily".to_owned() } else { days.join(",") };
    let zone =
        if time_zone.is_empty() { format!("the zone of the label {time_zone_label}") } else { time_zone.clone() };
    format!("{days} {start}-{end} in {zone}, for {}", describe_selector(sites, "all sites"))
}

fn describe_selector(selector: &Labels, if_empty: &str) -> String {
    if selector.is_empty() { if_empty.to_owned() } else { describe_label_changes(&Labels::new(), selector) }
}

fn policy_changes(before: &State, after: &State) -> Vec<Change> {
    let old = policy::list(before);
    let new = policy::list(after);
    let written = new.iter().filter(|(name, policy)| old.get(*name) != Some(*policy)).map(|(name, policy)| {
        format!("{name}: {}, {}", if old.contains_key(name) { "replaced" } else { "created" }, describe_policy(policy))
    });
    let deleted = old.keys().filter(|name| !new.contains_key(*name)).map(|name| format!("{name}: deleted"));
    written.chain(deleted).map(|text| Change::for_whole_fleet(EventKind::SitePolicyChanged, None, &text)).collect()
}

/// Describes a site policy for the history. Omits the policy's rules and services, because reading the history needs
/// fewer permissions than reading a policy.
fn describe_policy(SitePolicy { from, to, .. }: &SitePolicy) -> String {
    format!("for access from {} to {}", describe_selector(from, "all sites"), describe_selector(to, "the hub"))
}

fn site_change(old: &Site, new: &Site) -> Option<(EventKind, String)> {
    let describe = |device: &Device| format!("device {}", device.ca.fingerprint());
    match (&old.device, &new.device) {
        (None, Some(device)) if old.removed || old.has_pending_device(&device.ca) => {
            Some((EventKind::SiteApproved, describe(device)))
        }
        (None, Some(device)) => Some((EventKind::SiteJoined, describe(device))),
        (Some(former), Some(device)) if former.ca != device.ca => {
            Some((EventKind::SiteReplaced, format!("{} replaces {}", describe(device), describe(former))))
        }
        (former, None) if new.removed && (!old.removed || former.is_some()) => {
            Some((EventKind::SiteRemoved, former.as_ref().map(describe).unwrap_or_default()))
        }
        (Some(_), Some(_)) if old.labels != new.labels => {
            Some((EventKind::SiteLabeled, describe_label_changes(&old.labels, &new.labels)))
        }
        _ => {
            let rejected = old.pending.iter().find(|pending| !new.has_pending_device(&pending.device.ca))?;
            Some((EventKind::DeviceRejected, describe(&rejected.device)))
        }
    }
}

fn detect_emergency_relabeling(old: &Site, new: &Site) -> Option<(EventKind, String)> {
    let is_new = old.emergency_relabeling != new.emergency_relabeling || old.labels != new.labels;
    let text = "the relabeling is an emergency, and ignores maintenance windows";
    (is_new && new.emergency_relabeling.is_some()).then(|| (EventKind::WindowOverridden, text.to_owned()))
}

fn describe_label_changes(old: &Labels, new: &Labels) -> String {
    let keys: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let describe = |key: &String| match (old.get(key), new.get(key)) {
        (None, Some(value)) => Some(format!("{key}={value}")),
        (Some(former), Some(value)) if former != value => Some(format!("{key}={value} (was {former})")),
        (Some(former), None) => Some(format!("{key} removed (was {former})")),
        _ => None,
    };
    keys.into_iter().filter_map(describe).collect::<Vec<_>>().join(", ")
}
