//! Predicts which sites would reject the revision that a fleet directory defines. The prediction uses the limits that
//! the sites have reported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_core::labels::is_datacenter;
use agent_core::state::blob::BlobRef;
use agent_daemon::agent::limits_from_summary;
use agent_fleet_records::applied::limits::{RejectionCause, SiteLimits};
use agent_fleet_records::desired::check::LabelsBySite;
use agent_fleet_records::desired::placeholder::PlaceholderValues;
use agent_fleet_records::desired::{Assignment, ItemKind, Items};
use agent_fleet_records::report::{ReportedLimits, SitesWithSameLimits};

use super::directory::Directory;
use super::{format_name_list, format_site_list};

type ItemName<'a> = (ItemKind, &'a str);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Reason {
    text: String,
    /// What the `fleet` block lacks.
    missing_setting: Option<String>,
}

impl Reason {
    fn of(cause: RejectionCause) -> Reason {
        match cause {
            RejectionCause::Definition(it) => Reason { text: it.reason, missing_setting: it.missing_setting },
            other => Reason { text: other.to_string(), missing_setting: None },
        }
    }
}

/// The sites that would reject items for one reason.
struct Rejection<'a> {
    /// One of the rejected items.
    example: ItemName<'a>,
    sites: BTreeSet<&'a str>,
}

/// Returns one warning for each reason why sites would reject the revision that the fleet directory defines.
pub fn rejection_warnings(directory: &Directory, sites: &LabelsBySite, groups: &[SitesWithSameLimits]) -> Vec<String> {
    let reported: BTreeSet<&String> = groups.iter().flat_map(|group| &group.sites).collect();
    let unreported = || sites.iter().filter(|(name, _)| !reported.contains(name));
    // Also validate the sites that have reported no limits. Even without limits, a site's labels can make a definition
    // invalid.
    let others =
        SitesWithSameLimits { limits: Arc::default(), sites: unreported().map(|(name, _)| name.clone()).collect() };
    let mut warnings = Vec::new();
    for (reason, Rejection { example: (kind, name), sites }) in
        predict(directory, sites, groups.iter().chain([&others]))
    {
        let remedy = reason
            .missing_setting
            .map(|setting| format!(". The nodes lack: fleet {{ {setting} }}"))
            .unwrap_or_default();
        warnings.push(format!(
            "{} would reject this revision: {} {name:?}: {}{remedy}",
            format_site_list(&sites),
            kind.name(),
            reason.text
        ));
    }
    // A datacenter reports its limits only once a revision has selected it.
    let new_datacenters = SitesWithSameLimits {
        limits: Arc::new(ReportedLimits::of_empty_fleet_block()),
        sites: unreported().filter(|(_, labels)| is_datacenter(labels)).map(|(name, _)| name.clone()).collect(),
    };
    for (reason, Rejection { example: (kind, name), sites }) in predict(directory, sites, [&new_datacenters]) {
        warnings.extend(reason.missing_setting.map(|setting| {
            format!(
                "the limits of {} are not known yet. For the {} {name:?}, the nodes need: fleet {{ {setting} }}",
                format_name_list(&sites),
                kind.name()
            )
        }));
    }
    warnings
}

fn predict<'a, 'g>(
    directory: &'a Directory,
    sites: &'a LabelsBySite,
    groups: impl IntoIterator<Item = &'g SitesWithSameLimits>,
) -> BTreeMap<Reason, Rejection<'a>> {
    let mut rejections = BTreeMap::new();
    for group in groups {
        let mut validator = SiteLimitsValidator {
            directory,
            limits: limits_from_summary(&group.limits),
            rejection_cache: BTreeMap::new(),
        };
        for (name, labels) in group.sites.iter().filter_map(|name| sites.get_key_value(name)) {
            for (reason, example) in validator.rejected_items(PlaceholderValues { name, labels }) {
                rejections.entry(reason).or_insert(Rejection { example, sites: BTreeSet::new() }).sites.insert(name);
            }
        }
    }
    rejections
}

/// Validates the fleet directory against one set of site limits. Sites with equal limits share a validator.
struct SiteLimitsValidator<'a> {
    directory: &'a Directory,
    limits: SiteLimits,
    /// A cache of validation results, keyed by the assignment's index in the revision. Each result maps a rejection
    /// reason to the rejected items. Items with placeholders are not cached.
    rejection_cache: BTreeMap<usize, BTreeMap<Reason, Vec<ItemName<'a>>>>,
}

impl<'a> SiteLimitsValidator<'a> {
    /// Returns the reasons why a site rejects items. Each reason comes with an example of a rejected item.
    fn rejected_items(&mut self, site: PlaceholderValues<'_>) -> Vec<(Reason, ItemName<'a>)> {
        let directory = self.directory;
        let mut rejected = Vec::new();
        let assignments = &directory.revision.assignments;
        let selection = directory.revision.matching_assignment_positions(site.name, site.labels);
        let scoped = directory.revision.scoped_plugins(&selection);
        for (index, &position) in selection.iter().enumerate() {
            let later_items = || selection[index + 1..].iter().flat_map(|later| &assignments[*later].items);
            let is_scoped =
                |name| scoped.iter().any(|it| it.position == position && (it.item.kind, &*it.item.name) == name);
            let is_delivered = |name: &ItemName<'a>| {
                is_scoped(*name) || later_items().all(|item| (item.kind, item.name.as_str()) != *name)
            };
            let validate = || validate_items_without_placeholders(directory, &self.limits, &assignments[position]);
            for (reason, items) in &*self.rejection_cache.entry(position).or_insert_with(validate) {
                rejected.extend(items.iter().copied().find(is_delivered).map(|item| (reason.clone(), item)));
            }
        }
        for (_, item) in directory.revision.expanded_items(&selection) {
            let Ok(content) = item.expand_for_site(site) else { continue };
            let name = (item.kind, item.name.as_str());
            let read = |_: &BlobRef| Some(content.clone());
            let checked = self.limits.check_item(&read, &Items::new(), name, &BlobRef::of(&content));
            rejected.extend(checked.err().map(|reason| (Reason::of(reason), name)));
        }
        rejected
    }
}

fn validate_items_without_placeholders<'a>(
    directory: &Directory,
    limits: &SiteLimits,
    assignment: &'a Assignment,
) -> BTreeMap<Reason, Vec<ItemName<'a>>> {
    let signatures = assignment.items.iter().filter(|item| item.kind == ItemKind::PluginSignature);
    let signatures: Items = signatures.map(|item| ((item.kind, item.name.clone()), item.content)).collect();
    let read = |blob: &BlobRef| directory.content(blob).map(<[u8]>::to_vec);
    let mut rejected = BTreeMap::<_, Vec<_>>::new();
    for item in assignment.items.iter().filter(|item| !assignment.has_placeholders_in(item)) {
        let name = (item.kind, item.name.as_str());
        if let Err(reason) = limits.check_item(&read, &signatures, name, &item.content) {
            rejected.entry(Reason::of(reason)).or_default().push(name);
        }
    }
    rejected
}
