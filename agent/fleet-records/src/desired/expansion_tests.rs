//! Tests revisions that have placeholders: the bundle that a site gets, the `Plan`, and which sites a change affects.

use std::collections::BTreeMap;

use agent_core::labels::Labels;
use agent_core::state::blob::BlobRef;

use super::check::{LabelsBySite, check};
use super::placeholder::PlaceholderValues;
use super::plan::Plan;
use super::*;

/// Describes a test assignment that sets the KV key `c/k`: its `AssignmentTier`, its name, the key's value, and whether
/// placeholders in that value are expanded.
type AssignmentSpec<'a> = (AssignmentTier, &'a str, &'a str, bool);

fn revision(blocks: &[AssignmentSpec<'_>]) -> Revision {
    let assignment = |&(tier, name, value, expands): &AssignmentSpec<'_>| {
        let item =
            |kind, name: &str, text: &str| Item { kind, name: name.into(), content: BlobRef::of(text.as_bytes()) };
        Assignment {
            name: name.to_owned(),
            tier,
            items: vec![item(ItemKind::Prefix, "c/", ""), item(ItemKind::Key, "c/k", value)],
            expanded: expands.then(|| ExpandedItem::new(ItemKind::Key, "c/k".into())).into_iter().collect(),
            ..Assignment::default()
        }
    };
    let contents: BTreeMap<_, _> = blocks.iter().map(|block| (BlobRef::of(block.2.as_bytes()), block.2)).collect();
    let mut revision = Revision::new(1, blocks.iter().map(assignment).collect());
    revision.load_patterns(|blob| Some(contents.get(blob)?.as_bytes().to_vec()));
    revision
}

fn revision_with_placeholder_value(value: &str) -> Revision {
    revision(&[(AssignmentTier::Ordinary, "all", value, true)])
}

fn city_labels(name: &str) -> Labels {
    Labels::from([("city".to_owned(), name.to_owned())])
}

fn expanded_value_blob(revision: &Revision, name: &str, labels: &Labels) -> Result<BlobRef, ExpansionErrorKind> {
    let (bundle, _) = revision.expanded_bundle(PlaceholderValues { name, labels }).map_err(|error| error.cause)?;
    Ok(bundle.items[&(ItemKind::Key, "c/k".to_owned())])
}

#[test]
fn a_site_block_can_override_a_placeholder_with_literal_text() {
    let revision = revision(&[
        (AssignmentTier::Ordinary, "all", "${label.city}", true),
        (AssignmentTier::Site, "b", "${site}", false),
    ]);
    assert_eq!(expanded_value_blob(&revision, "a", &city_labels("Bern")), Ok(BlobRef::of(b"Bern")));
    assert_eq!(expanded_value_blob(&revision, "b", &Labels::new()), Ok(BlobRef::of(b"${site}")));
    assert!(matches!(expanded_value_blob(&revision, "c", &Labels::new()), Err(ExpansionErrorKind::Value(_))));
}

#[test]
fn placeholders_must_be_parsed_before_they_can_be_expanded() {
    let assignments = serde_json::from_slice(&revision_with_placeholder_value("${site}").manifest()).unwrap();
    assert_eq!(
        expanded_value_blob(&Revision::new(1, assignments), "a", &Labels::new()),
        Err(ExpansionErrorKind::Unreadable)
    );
}

#[test]
fn a_manifest_without_placeholders_has_no_list_of_items_to_expand() {
    let manifest = revision(&[(AssignmentTier::Ordinary, "all", "${site}", false)]).manifest();
    assert!(!String::from_utf8(manifest).unwrap().contains("Expanded"));
}

#[test]
fn size_limits_apply_after_placeholders_are_expanded() {
    let max = limits::item_bytes_max(ItemKind::Key);
    let nearly_full = revision_with_placeholder_value(&("x".repeat(max as usize - 20) + "${label.city}"));
    assert_eq!(expanded_value_blob(&nearly_full, "a", &city_labels(&"x".repeat(20))).map(|blob| blob.size), Ok(max));
    assert_eq!(
        expanded_value_blob(&nearly_full, "a", &city_labels(&"x".repeat(21))),
        Err(ExpansionErrorKind::ItemTooLarge { max })
    );
    assert_eq!(
        expanded_value_blob(&revision_with_placeholder_value(&"${site}".repeat(1001)), "a", &Labels::new()),
        Err(ExpansionErrorKind::TotalTooLarge)
    );
}

#[test]
fn enabling_placeholders_for_an_unknown_item_is_rejected() {
    let mut revision = revision_with_placeholder_value("${site}");
    assert_eq!(check(&revision, &LabelsBySite::new()), []);
    revision.assignments[0].expanded[0].name = "c/other".to_owned();
    assert!(check(&revision, &LabelsBySite::new())[0].message.contains("must be its own items"));
}

#[test]
fn replacing_literals_with_a_placeholder_affects_only_sites_whose_value_changes() {
    let mut sites: LabelsBySite =
        (0..5000).map(|number| (format!("shop-{number}"), city_labels(&number.to_string()))).collect();
    let blocks: Vec<AssignmentSpec> =
        sites.iter().map(|(name, labels)| (AssignmentTier::Site, &**name, &*labels["city"], false)).collect();
    let old = revision(&blocks);
    let new = revision_with_placeholder_value("${label.city}");
    sites.insert("shop-7".to_owned(), city_labels("8"));
    let mut comparison = RevisionComparison::new(&old, &new);
    let affected: Vec<_> = sites.keys().filter(|name| comparison.affects_site(name, &sites[*name])).collect();
    assert_eq!(affected, ["shop-7"]);
    assert_eq!(Plan::new(&old, &new, &sites).sites, 1);
}

#[test]
fn a_plan_groups_the_sites_affected_by_an_edited_placeholder() {
    let sites = LabelsBySite::from(["a", "b", "c"].map(|name| (name.to_owned(), city_labels("a"))));
    let plan = Plan::new(
        &revision_with_placeholder_value("${site}"),
        &revision_with_placeholder_value("${label.city}"),
        &sites,
    );
    assert_eq!(plan.changes.values().map(|sites| (sites.count, &*sites.example)).collect::<Vec<_>>(), [(2, "b")]);
    let literal = revision(&[(AssignmentTier::Ordinary, "all", "${site}", false)]);
    assert_eq!(Plan::new(&literal, &revision_with_placeholder_value("${site}"), &sites).sites, 3);
}

#[test]
fn a_revision_does_not_affect_a_site_that_lacks_the_label_for_a_placeholder() {
    let plain = revision_with_placeholder_value("${site}");
    let labeled = revision_with_placeholder_value("${label.city}");
    assert!(!RevisionComparison::new(&plain, &labeled).affects_site("a", &Labels::new()));
    assert!(RevisionComparison::new(&labeled, &plain).affects_site("a", &Labels::new()));
}
