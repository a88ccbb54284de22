//! Predicts which sites would reject a directory, from the limits that the sites have reported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_core::fleet::applied::limits::SiteLimits;
use agent_core::fleet::blob::BlobRef;
use agent_core::fleet::desired::check::Sites;
use agent_core::fleet::desired::placeholder::SiteValues;
use agent_core::fleet::desired::{Assignment, ItemKind, Items};
use agent_core::fleet::report::LimitGroup;

use super::directory::Directory;
use super::format_site_list;
use crate::agent::limits_from_summary;

type ItemName<'a> = (ItemKind, &'a str);

/// The sites that would reject items for one reason.
struct Rejection<'a> {
    /// One of the rejected items.
    example: ItemName<'a>,
    sites: BTreeSet<&'a str>,
}

/// Returns one warning for each reason why sites would reject the directory.
pub fn rejection_warnings(directory: &Directory, sites: &Sites, groups: &[LimitGroup]) -> Vec<String> {
    let mut rejections = BTreeMap::new();
    let reported: BTreeSet<&String> = groups.iter().flat_map(|group| &group.sites).collect();
    // Also validate the sites that report no limits, because a site's labels can still make a definition invalid.
    let others = sites.keys().filter(|name| !reported.contains(name)).cloned().collect();
    let others = LimitGroup { limits: Arc::default(), sites: others };
    for group in groups.iter().chain([&others]) {
        let mut validator = Validator { directory, limits: limits_from_summary(&group.limits), known: BTreeMap::new() };
        for (name, labels) in group.sites.iter().filter_map(|name| sites.get_key_value(name)) {
            for (reason, example) in validator.rejected_items(SiteValues { name, labels }) {
                rejections.entry(reason).or_insert(Rejection { example, sites: BTreeSet::new() }).sites.insert(name);
            }
        }
    }
    let describe = |(reason, Rejection { example: (kind, name), sites }): (String, Rejection)| {
        format!("{} would reject this revision: {} {name:?}: {reason}", format_site_list(&sites), kind.name())
    };
    rejections.into_iter().map(describe).collect()
}

/// Validates the directory for sites that have the same limits.
struct Validator<'a> {
    directory: &'a Directory,
    limits: SiteLimits,
    /// A cache of the rejected items that have no placeholders, keyed by the position of their assignment and then by
    /// the reason for rejection.
    known: BTreeMap<usize, BTreeMap<String, Vec<ItemName<'a>>>>,
}

impl<'a> Validator<'a> {
    /// Returns the reasons why a site rejects items. Each reason comes with an example of a rejected item.
    fn rejected_items(&mut self, site: SiteValues<'_>) -> Vec<(String, ItemName<'a>)> {
        let (directory, mut rejected) = (self.directory, Vec::new());
        let assignments = &directory.revision.assignments;
        let selection = directory.revision.matching_assignment_positions(site.name, site.labels);
        for (index, &position) in selection.iter().enumerate() {
            let later_items = || selection[index + 1..].iter().flat_map(|later| &assignments[*later].items);
            let is_delivered = |name: &ItemName| later_items().all(|item| (item.kind, item.name.as_str()) != *name);
            let validate = || rejected_unexpanded_items(directory, &self.limits, &assignments[position]);
            for (reason, items) in &*self.known.entry(position).or_insert_with(validate) {
                rejected.extend(items.iter().copied().find(is_delivered).map(|item| (reason.clone(), item)));
            }
        }
        for (_, item) in directory.revision.expanded_items(&selection) {
            let Ok(content) = item.expand(site) else { continue };
            let (name, read) = ((item.kind, item.name.as_str()), |_: &BlobRef| Some(content.clone()));
            let checked = self.limits.check_item(&read, &Items::new(), name, &BlobRef::of(&content));
            rejected.extend(checked.err().map(|reason| (reason.to_string(), name)));
        }
        rejected
    }
}

fn rejected_unexpanded_items<'a>(
    directory: &Directory,
    limits: &SiteLimits,
    assignment: &'a Assignment,
) -> BTreeMap<String, Vec<ItemName<'a>>> {
    let signatures = assignment.items.iter().filter(|item| item.kind == ItemKind::PluginSignature);
    let signatures: Items = signatures.map(|item| ((item.kind, item.name.clone()), item.content)).collect();
    let read = |blob: &BlobRef| directory.content(blob).map(<[u8]>::to_vec);
    let mut rejected = BTreeMap::<_, Vec<_>>::new();
    for item in assignment.items.iter().filter(|item| !assignment.expands(item)) {
        let name = (item.kind, item.name.as_str());
        if let Err(reason) = limits.check_item(&read, &signatures, name, &item.content) {
            rejected.entry(reason.to_string()).or_default().push(name);
        }
    }
    rejected
}
