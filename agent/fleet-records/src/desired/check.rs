//! Validates the structure of a revision: names, order, limits and conflicts. The content of items is not read here.

use std::collections::{BTreeMap, BTreeSet};

use agent_core::labels::{
    LabelError, Labels, NAME_LABEL, check_selector, datacenter_labels, is_datacenter, is_valid_name,
};
use agent_core::state::blob::BlobRef;

use super::limits::{
    ASSIGNMENTS_MAX, BundleUsage, MANIFEST_BYTES_MAX, PARSED_CONTENT_BYTES_MAX, PLUGINS_MAX, REVISION_BYTES_MAX,
    blob_storage_bytes, check_item,
};
use super::plugin_scope::can_share;
use super::{Assignment, AssignmentTier, ItemKind, Revision};
use crate::release;

/// The labels of each site, by name.
pub type LabelsBySite = BTreeMap<String, Labels>;

/// A rule that a revision violates.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Violation {
    /// The index in `Revision::assignments` of the invalid assignment. `None` if the violation concerns the whole
    /// revision.
    pub assignment: Option<usize>,
    /// The type and name of the invalid item in `assignment`, if the violation concerns one item.
    pub item: Option<(ItemKind, String)>,
    /// For a conflict, the position of the earlier of the two conflicting assignments.
    pub other: Option<usize>,
    /// The cause and the remedy.
    pub message: String,
}

impl Violation {
    fn new(assignment: Option<usize>, message: String) -> Violation {
        Violation { assignment, item: None, other: None, message }
    }
}

/// Validates a revision.
///
/// Each site gets a different combination of assignments, so conflicts and bundle limits must be checked site by site.
/// This function checks:
///
/// - each registered site, from `sites`
/// - each site that has a `site` block in the revision, but has not joined yet
/// - for each selector, an imaginary future site with exactly the labels that the selector requires
pub fn check(revision: &Revision, sites: &LabelsBySite) -> Vec<Violation> {
    let mut violations: Vec<_> =
        check_revision_limits_and_order(revision).map(|message| Violation::new(None, message)).collect();
    if !violations.is_empty() {
        return violations;
    }
    for (position, assignment) in revision.assignments.iter().enumerate() {
        violations.extend(check_assignment(position, assignment));
    }
    if violations.is_empty() {
        let mut reported = BTreeSet::new();
        for (selection, group) in group_sites_by_assignments(revision, sites) {
            let found = find_conflicts(revision, &selection, &group.example).into_iter();
            let found = found.chain(check_bundle_limits(revision, &selection, &group));
            violations.extend(found.filter(|one| reported.insert((one.assignment, one.other, one.item.clone()))));
        }
    }
    violations
}

/// The distinct blobs of a revision, without its manifest.
pub fn distinct_blobs(revision: &Revision) -> BTreeSet<BlobRef> {
    revision.items().map(|item| item.content).collect()
}

fn check_revision_limits_and_order(revision: &Revision) -> impl Iterator<Item = String> {
    let manifest = BlobRef::of(&revision.manifest());
    let bytes = distinct_blobs(revision)
        .iter()
        .map(blob_storage_bytes)
        .fold(blob_storage_bytes(&manifest), u64::saturating_add);
    let patterns: BTreeSet<_> = revision.items_with_placeholders().map(|item| (item.kind, item.content)).collect();
    let pattern_bytes = patterns.iter().map(|(_, content)| content.size).fold(0, u64::saturating_add);
    let totals = [
        (
            revision.shared_assignments().len() as u64,
            ASSIGNMENTS_MAX as u64,
            "assignment blocks: use site blocks for single sites",
        ),
        (manifest.size, MANIFEST_BYTES_MAX, "bytes for the list of its items: remove some items"),
        (bytes, REVISION_BYTES_MAX, "bytes of storage: remove some plugins or keys"),
        (
            pattern_bytes,
            PARSED_CONTENT_BYTES_MAX,
            "bytes of content with placeholders: move shared text to other items",
        ),
    ];
    let exceeded = totals.into_iter().filter(|(used, max, _)| used > max);
    let unsorted = !revision.assignments.is_sorted_by(|one, next| one.sort_key() < next.sort_key());
    exceeded
        .map(|(used, max, unit)| format!("the revision needs {used} of at most {max} {unit}"))
        .chain(unsorted.then(|| "the assignments must be unique, and sorted by tier and name".to_owned()))
}

/// Why the name or a selector of an assignment is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AssignmentError {
    /// The name is invalid.
    #[error("the name must have 1 to 63 lowercase letters, digits, dashes or underscores")]
    InvalidName,
    /// A `site` block has a selector.
    #[error("a site block cannot have a selector")]
    SelectorInSiteBlock,
    /// The `sites` selector is invalid.
    #[error("sites: {0}")]
    Sites(LabelError),
    /// The `datacenters` selector is invalid.
    #[error("datacenters must have only a name, such as {{ name = \"*\" }}, because a datacenter has no labels")]
    Datacenters,
    /// The `nodes` selector of a definition is invalid.
    #[error("nodes: {0}")]
    Nodes(LabelError),
}

/// Validates the name and the selector of an assignment.
///
/// # Errors
/// The name or the selector is invalid.
pub fn check_name_and_selector(assignment: &Assignment) -> Result<(), AssignmentError> {
    if !is_valid_name(&assignment.name) {
        return Err(AssignmentError::InvalidName);
    }
    if assignment.tier == AssignmentTier::Site && !(assignment.sites.is_empty() && assignment.datacenters.is_empty()) {
        return Err(AssignmentError::SelectorInSiteBlock);
    }
    if assignment.datacenters.keys().any(|key| key != NAME_LABEL) || check_selector(&assignment.datacenters).is_err() {
        return Err(AssignmentError::Datacenters);
    }
    check_selector(&assignment.sites).map_err(AssignmentError::Sites)
}

/// Validates the `nodes` selector of a definition. Its keys are node metadata, which may have uppercase letters.
///
/// # Errors
/// A key or pattern is invalid.
pub fn check_node_selector(nodes: &Labels) -> Result<(), AssignmentError> {
    let lowercase = nodes.iter().map(|(key, pattern)| (key.to_ascii_lowercase(), pattern.clone())).collect();
    check_selector(&lowercase).map_err(AssignmentError::Nodes)
}

fn check_assignment(position: usize, assignment: &Assignment) -> Vec<Violation> {
    let violation = |reason: String| Violation::new(Some(position), format!("{}: {reason}", assignment.title()));
    let named = |kind| assignment.items.iter().filter(move |item| item.kind == kind).map(|item| item.name.as_str());
    let prefixes: BTreeSet<&str> = named(ItemKind::Prefix).collect();
    let mut violations: Vec<_> =
        check_name_and_selector(assignment).err().into_iter().map(|error| violation(error.to_string())).collect();
    if named(ItemKind::Plugin).count() > PLUGINS_MAX || named(ItemKind::PluginFile).count() > 2 * PLUGINS_MAX {
        violations.push(violation(format!("at most {PLUGINS_MAX} plugins are allowed")));
    }
    let concealable: BTreeSet<&str> = [ItemKind::Prefix, ItemKind::Service, ItemKind::Check, ItemKind::Template]
        .into_iter()
        .flat_map(named)
        .collect();
    if !assignment.sensitive.iter().all(|name| concealable.contains(name.as_str())) {
        violations.push(violation("a sensitive name is not one of its prefixes or definitions".to_owned()));
    }
    if assignment.items.iter().filter(|item| assignment.has_placeholders_in(item)).count() != assignment.expanded.len()
    {
        violations.push(violation("the expanded names must be its own items, sorted by type and name".to_owned()));
    }
    let has_prefix = |key: &str| key.match_indices('/').any(|(slash, _)| prefixes.contains(&key[..=slash]));
    let mut seen = BTreeSet::new();
    for item in &assignment.items {
        let reason = match check_item(item.kind, &item.name, item.content.size) {
            Err(error) => error.to_string(),
            Ok(()) if !seen.insert((item.kind, &item.name)) => "the item is defined twice".to_owned(),
            Ok(()) if item.kind == ItemKind::Key && !has_prefix(&item.name) => {
                "the key is not below a prefix of this assignment".to_owned()
            }
            Ok(()) if !assignment.datacenters.is_empty() && item.kind == ItemKind::Policy => {
                "only sites get policies: create it with `lictor acl policy create`, which covers a federation"
                    .to_owned()
            }
            Ok(())
                if !assignment.datacenters.is_empty()
                    && item.kind == ItemKind::Key
                    && item.name.starts_with(release::KEY_PREFIX) =>
            {
                "only sites get releases: move it to an assignment without datacenters".to_owned()
            }
            Ok(()) if assignment.can_select_sites() && item.kind == ItemKind::Query => {
                "only datacenters get queries: move it to an assignment with datacenters and without sites".to_owned()
            }
            Ok(()) => continue,
        };
        let violation = violation(format!("{} {:?}: {reason}", item.kind.name(), item.name));
        violations.push(Violation { item: Some((item.kind, item.name.clone())), ..violation });
    }
    violations
}

/// Sites that match the same assignments. `site` blocks are ignored for this grouping, because each applies to only one
/// site.
struct SiteGroup {
    /// A description of one site in the group, for error messages.
    example: String,
    /// The indexes in `Revision::assignments` of the `site` blocks for this group.
    site_blocks: Vec<usize>,
}

/// Returns each combination of assignments that a current or future site gets, without `site` blocks.
pub fn distinct_selections(revision: &Revision, sites: &LabelsBySite) -> Vec<Vec<usize>> {
    group_sites_by_assignments(revision, sites).into_keys().collect()
}

fn group_sites_by_assignments(revision: &Revision, sites: &LabelsBySite) -> BTreeMap<Vec<usize>, SiteGroup> {
    let mut groups = BTreeMap::new();
    let mut add = |selection: Vec<usize>, example: String, site_block: Option<usize>| {
        let group = groups.entry(selection).or_insert(SiteGroup { example, site_blocks: Vec::new() });
        group.site_blocks.extend(site_block);
    };
    let shared = revision.shared_assignments();
    let unregistered = (shared.len()..revision.assignments.len()).map(|position| &revision.assignments[position].name);
    let no_labels = Labels::new();
    let unregistered = unregistered.filter(|name| !sites.contains_key(*name)).map(|name| (name, &no_labels));
    for (name, labels) in sites.iter().chain(unregistered) {
        add(
            revision.matching_selector_positions(name, labels),
            format!("{} {name}", if is_datacenter(labels) { "datacenter" } else { "site" }),
            revision.site_block_position(name, labels),
        );
    }
    // Also check sites that do not exist yet. For each selector, add a hypothetical site with exactly the selector's
    // labels. Other selectors may match that site too: a site with `ring=1 land=ch` also matches the selector `ring=1`.
    for assignment in shared.iter().filter(|assignment| assignment.can_select_sites()) {
        let is_implied = |other: &Assignment| {
            other.can_select_sites() && other.sites.iter().all(|(key, is)| assignment.sites.get(key) == Some(is))
        };
        let selection = (0..shared.len()).filter(|position| is_implied(&shared[*position])).collect();
        add(selection, format!("the sites of {}", assignment.title()), None);
    }
    for pattern in revision.datacenter_patterns() {
        let selection = revision.matching_selector_positions(pattern, &datacenter_labels());
        add(selection, format!("the datacenters named {pattern:?}"), None);
    }
    groups
}

/// Returns a violation for each conflict among the assignments at the indexes in `selection`. Two assignments conflict
/// if they have the same `AssignmentTier` and set different content for one item, other than a
/// [shared plugin](super::plugin_scope).
///
/// If a bundle is built despite a conflict, the later assignment wins.
pub fn find_conflicts(revision: &Revision, selection: &[usize], sites: &str) -> Vec<Violation> {
    let mut earlier = BTreeMap::new();
    let mut violations = Vec::new();
    for &position in selection {
        let assignment = &revision.assignments[position];
        for (item, content) in assignment.item_overrides() {
            let Some((other, its_content)) = earlier.insert((assignment.tier, item.clone()), (position, content))
            else {
                continue;
            };
            let is_shared =
                || item.0 == ItemKind::Plugin && can_share(&item.1, &revision.assignments[other], assignment);
            if its_content != content && !is_shared() {
                let remedy = match assignment.tier {
                    AssignmentTier::Ordinary => "narrow their selectors, or set override = true in one of them",
                    AssignmentTier::Override | AssignmentTier::Site => {
                        "narrow their selectors, because both are overrides"
                    }
                };
                let first = revision.assignments[other].title();
                let second = assignment.title();
                let what = format!("{} {:?}", item.0.name(), item.1);
                let message = format!("{first} and {second} give {sites} different content for {what}: {remedy}");
                violations.push(Violation {
                    assignment: Some(position),
                    item: Some(item),
                    other: Some(other),
                    message,
                });
            }
        }
    }
    violations
}

/// Checks the bundle limits for each site in `group`. `selection` holds the indexes of the assignments that all these
/// sites share.
///
/// The size of the shared items is computed only once. A site can also have its own `site` block, which overrides some
/// items. For such a site, the shared size is adjusted by those items and checked again.
fn check_bundle_limits(revision: &Revision, selection: &[usize], group: &SiteGroup) -> Vec<Violation> {
    let items = revision.merge_assignments(selection);
    let mut shared = BundleUsage::of(&items);
    if revision.has_placeholders() {
        shared.reserve_space_for_expansion();
    }
    if let Err(reason) = shared.check_limits() {
        return vec![Violation::new(selection.last().copied(), format!("{}: {reason}", group.example))];
    }
    let check_site = |&position: &usize| {
        let assignment = &revision.assignments[position];
        let mut usage = shared;
        for (key, content) in assignment.item_overrides() {
            usage.replace(key.0, items.get(&key), content.as_ref());
        }
        usage
            .check_limits()
            .err()
            .map(|reason| Violation::new(Some(position), format!("{}: {reason}", assignment.title())))
    };
    group.site_blocks.iter().filter_map(check_site).collect()
}
