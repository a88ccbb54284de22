//! Prints a fleet plan: the changes that applying a fleet directory would make.

use std::collections::BTreeSet;

use agent_cli::command::{Failure, Invocation};
use agent_core::labels::{NAME_LABEL, is_datacenter};
use agent_core::state::bundle::RevisionId;
use agent_fleet_records::desired::check::LabelsBySite;
use agent_fleet_records::desired::placeholder::PlaceholderValues;
use agent_fleet_records::desired::plan::{AffectedSites, Change, Plan, changed_assignments};
use agent_fleet_records::desired::{Assignment, AssignmentTier, ItemKind, Revision};
use agent_fleet_records::release::KEY_PREFIX as RELEASE_KEY_PREFIX;
use agent_fleet_records::release::transfer::release_part_for_bundle_item;
use agent_fleet_records::values::KEY_PREFIX as VALUES_KEY_PREFIX;
use serde_json::{Value, json};

use super::directory::Directory;
use super::hub::HubClient;
use super::{diff, format_count, printable, releases};

/// The size limit for showing a diff, in bytes. Larger content is shown only by its size and digest.
const DIFF_BYTES_MAX: u64 = 32 << 10;

/// The output of `fleet plan -format=json`.
#[derive(Default, serde::Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct JsonPlan {
    pub base_revision: RevisionId,
    /// The number of affected sites.
    pub sites: usize,
    pub assignments: Vec<String>,
    pub changes: Vec<Value>,
}

/// Prints the differences between the old revision on the hub and the local fleet directory.
pub struct PlanPrinter<'a> {
    hub: &'a HubClient,
    old: &'a Revision,
    directory: &'a Directory,
    sites: &'a LabelsBySite,
    /// The key prefixes and definitions that are marked as sensitive for any site. Covers both the old and the new
    /// revision.
    sensitive: BTreeSet<&'a str>,
}

impl<'a> PlanPrinter<'a> {
    pub fn new(hub: &'a HubClient, old: &'a Revision, directory: &'a Directory, sites: &'a LabelsBySite) -> Self {
        let assignments = old.assignments.iter().chain(&directory.revision.assignments);
        let sensitive = assignments.flat_map(|assignment| &assignment.sensitive).map(String::as_str).collect();
        PlanPrinter { hub, old, directory, sites, sensitive }
    }

    /// Prints the plan.
    pub fn print(&self, run: &mut Invocation, plan: &Plan) -> Result<(), Failure> {
        let shows_diffs = !run.flags.is_set("diff") || run.flags.bool("diff");
        let shows_config = run.flags.bool("show-config");
        if run.wants_json()? {
            return run.print_json(&self.to_json(plan, shows_diffs, shows_config)?);
        }
        run.print_line(&format!("Changes from revision {}:\n", self.old.id));
        for pair in changed_assignments(self.old, &self.directory.revision) {
            if let Some(line) = describe_assignment_change(pair) {
                run.print_line(&printable(&line));
            }
        }
        let changes = self.changes_to_print(plan);
        for (change, audience) in &changes {
            let sign = change_symbol(change);
            let kind = change.kind.name();
            run.print_line(&printable(&format!("{sign} {kind} {} ({})", change.name, format_affected_sites(audience))));
            let is_own_prefix = [VALUES_KEY_PREFIX, RELEASE_KEY_PREFIX].contains(&change.name.as_str());
            if (change.kind, sign) == (ItemKind::Prefix, '+') && !is_own_prefix {
                run.print_line(
                    "    Warning: the sites delete their own keys below this prefix. An undo restores them.",
                );
            }
            if shows_diffs {
                self.change_detail_lines(change, &audience.example, shows_config)?
                    .iter()
                    .for_each(|line| run.print_line(&printable(&format!("    {line}"))));
            }
        }
        let [added, changed, removed] =
            ['+', '~', '-'].map(|of| changes.iter().filter(|(it, _)| change_symbol(it) == of).count());
        run.print_line(&format!(
            "\nPlan: {added} to add, {changed} to change, {removed} to remove, at {} of {}.",
            plan.sites,
            format_count(self.sites.len(), if self.sites.values().any(is_datacenter) { "target" } else { "site" })
        ));
        Ok(())
    }

    fn to_json(&self, plan: &Plan, shows_diffs: bool, shows_config: bool) -> Result<JsonPlan, Failure> {
        let mut changes = Vec::new();
        for (change, audience) in self.changes_to_print(plan) {
            let diff =
                shows_diffs.then(|| self.change_detail_lines(change, &audience.example, shows_config)).transpose()?;
            changes.push(json!({
                "Action": change_symbol(change), "Kind": change.kind.name(), "Name": change.name,
                "Sites": audience.count, "Diff": diff,
            }));
        }
        let assignments = changed_assignments(self.old, &self.directory.revision)
            .into_iter()
            .filter_map(describe_assignment_change)
            .collect();
        Ok(JsonPlan { base_revision: self.old.id, sites: plan.sites, assignments, changes })
    }

    /// Returns the changes to print. A change to a key prefix is left out if it has no effect, which is the case if
    /// both revisions contain the prefix and no site is affected.
    fn changes_to_print<'p>(&self, plan: &'p Plan) -> Vec<(&'p Change, &'p AffectedSites)> {
        let [before, after]: [BTreeSet<&str>; 2] = [self.old, &self.directory.revision].map(|revision| {
            revision.items().filter(|item| item.kind == ItemKind::Prefix).map(|item| item.name.as_str()).collect()
        });
        let is_repeated = |Change { kind, name, .. }: &Change| {
            *kind == ItemKind::Prefix && before.contains(name.as_str()) && after.contains(name.as_str())
        };
        plan.changes.iter().filter(|(change, audience)| audience.count > 0 || !is_repeated(change)).collect()
    }

    fn is_sensitive(&self, Change { kind, name, .. }: &Change) -> bool {
        match kind {
            ItemKind::Key => name.match_indices('/').any(|(slash, _)| self.sensitive.contains(&name[..=slash])),
            ItemKind::Service | ItemKind::Check | ItemKind::Template => self.sensitive.contains(name.as_str()),
            _ => false,
        }
    }

    /// Returns the content of the changed item, with its placeholders expanded for `site`. Returns `None` if `revision`
    /// does not assign the item to that site, if the item has no placeholders there, or if expansion fails.
    fn expanded_content(&self, revision: &Revision, change: &Change, site: &str) -> Option<Vec<u8>> {
        let labels = self.sites.get(site)?;
        let items = revision.expanded_items(&revision.matching_assignment_positions(site, labels));
        let (_, item) = items.into_iter().find(|(_, item)| (item.kind, &item.name) == (change.kind, &change.name))?;
        item.expand_for_site(PlaceholderValues { name: site, labels }).ok()
    }

    /// Returns the lines that describe the new content of a changed item. Placeholders are expanded for the site named
    /// `example`.
    fn change_detail_lines(&self, change: &Change, example: &str, shows_config: bool) -> Result<Vec<String>, Failure> {
        if change.new.is_none() && release_part_for_bundle_item(change.kind, &change.name).is_some() {
            let warning = "Warning: nodes that have confirmed this release keep it, and report a problem. To keep a release \
                and add another, list both: release = [\"A\", \"B\"]";
            return Ok(vec![warning.to_owned()]);
        }
        let Some(new) = change.new.filter(|_| !matches!(change.kind, ItemKind::Prefix | ItemKind::PluginSignature))
        else {
            return Ok(Vec::new());
        };
        if self.is_sensitive(change) {
            return Ok(vec![diff::SECRET_PLACEHOLDER.to_owned()]);
        }
        let summary = vec![format!("({} bytes, {})", new.size, new.digest)];
        if let Some(part) = release_part_for_bundle_item(change.kind, &change.name) {
            let old = change.old.map(|old| self.hub.content(&old)).transpose()?.flatten();
            let lines =
                self.directory.content(&new).and_then(|new| releases::release_summary_lines(part, old.as_deref(), new));
            return Ok(lines.unwrap_or(summary));
        }
        if change.kind == ItemKind::PluginFile || change.old.iter().chain([&new]).any(|it| it.size > DIFF_BYTES_MAX) {
            return Ok(summary);
        }
        let [before, after] = [self.old, &self.directory.revision].map(|it| self.expanded_content(it, change, example));
        let heading = (before.is_some() || after.is_some()).then(|| format!("With the values of {example}:"));
        let old = match change.old.filter(|_| before.is_none()).map(|old| self.hub.content(&old)).transpose()? {
            Some(None) => return Ok(vec!["(the token may not read the previous content)".to_owned()]),
            stored => before.or(stored.flatten()),
        };
        let new = after.as_deref().or(self.directory.content(&new));
        let lines = new.and_then(|new| diff::diff_item(change.kind, old.as_deref(), new, shows_config));
        Ok(lines.map_or(summary, |lines| heading.into_iter().chain(lines).collect()))
    }
}

fn change_symbol(change: &Change) -> char {
    match (change.old, change.new) {
        (None, _) => '+',
        (_, None) => '-',
        _ => '~',
    }
}

fn format_affected_sites(audience: &AffectedSites) -> String {
    match audience.count {
        0 => "no sites".to_owned(),
        1 => format!("1 site: {}", audience.example),
        sites => format_count(sites, "site"),
    }
}

/// Describes how an `assignment` or `site` block has changed, ignoring its items. Returns `None` if there is no change.
///
/// The block may have been added or removed. It may also differ in its site selector, its `override` setting, or the
/// items that it marks as sensitive.
fn describe_assignment_change([old, new]: [Option<&Assignment>; 2]) -> Option<String> {
    let scope = |assignment: &Assignment| {
        let pairs: Vec<_> = assignment.sites.iter().map(|(key, pattern)| format!("{key}={pattern}")).collect();
        let sites = if pairs.is_empty() { "all sites".to_owned() } else { pairs.join(",") };
        let sites = match assignment.datacenters.get(NAME_LABEL) {
            Some(pattern) if assignment.can_select_sites() => format!("{sites} and datacenters {pattern}"),
            Some(pattern) => format!("datacenters {pattern}"),
            None => sites,
        };
        let scope = match assignment.tier {
            AssignmentTier::Ordinary => sites,
            AssignmentTier::Override => format!("override for {sites}"),
            AssignmentTier::Site => "override".to_owned(),
        };
        assignment.sensitive.iter().fold(scope, |scope, name| format!("{scope}, sensitive {name}"))
    };
    match (old, new) {
        (None, Some(new)) => Some(format!("+ {} ({})", new.title(), scope(new))),
        (Some(old), None) => Some(format!("- {} ({})", old.title(), scope(old))),
        (Some(old), Some(new)) if scope(old) != scope(new) => {
            Some(format!("~ {} ({} -> {})", new.title(), scope(old), scope(new)))
        }
        _ => None,
    }
}
