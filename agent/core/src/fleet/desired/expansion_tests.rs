//! Bundles, plans and affected sites of revisions that have placeholders.

use std::collections::BTreeMap;

use super::check::{Sites, check};
use super::placeholder::SiteValues;
use super::plan::Plan;
use super::*;
use crate::fleet::Labels;
use crate::fleet::blob::BlobRef;

/// Describes a block: its tier, its name, the value of its key `c/k`, and whether placeholders in that value are
/// expanded.
type Block<'a> = (Tier, &'a str, &'a str, bool);

fn revision(blocks: &[Block<'_>]) -> Revision {
    let assignment = |&(tier, name, value, expands): &Block<'_>| {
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

fn revision_with_expanded_key(value: &str) -> Revision {
    revision(&[(Tier::Ordinary, "all", value, true)])
}

fn city(name: &str) -> Labels {
    Labels::from([("city".to_owned(), name.to_owned())])
}

fn key_blob_for_site(revision: &Revision, name: &str, labels: &Labels) -> Result<BlobRef, ExpansionCause> {
    let (bundle, _) = revision.expanded_bundle(SiteValues { name, labels }).map_err(|error| error.cause)?;
    Ok(bundle.items[&(ItemKind::Key, "c/k".to_owned())])
}

#[test]
fn an_overriding_item_does_not_inherit_placeholder_expansion() {
    let revision = revision(&[(Tier::Ordinary, "all", "${label.city}", true), (Tier::Site, "b", "${site}", false)]);
    assert_eq!(key_blob_for_site(&revision, "a", &city("Bern")), Ok(BlobRef::of(b"Bern")));
    assert_eq!(key_blob_for_site(&revision, "b", &Labels::new()), Ok(BlobRef::of(b"${site}")));
    assert!(matches!(key_blob_for_site(&revision, "c", &Labels::new()), Err(ExpansionCause::Value(_))));
}

#[test]
fn placeholder_expansion_fails_if_the_item_content_is_not_loaded() {
    let assignments = serde_json::from_slice(&revision_with_expanded_key("${site}").manifest()).unwrap();
    assert_eq!(key_blob_for_site(&Revision::new(1, assignments), "a", &Labels::new()), Err(ExpansionCause::Unreadable));
}

#[test]
fn a_manifest_without_placeholders_has_only_the_fields_of_version_0_7() {
    let manifest = revision(&[(Tier::Ordinary, "all", "${site}", false)]).manifest();
    assert!(!String::from_utf8(manifest).unwrap().contains("Expanded"));
}

#[test]
fn size_limits_apply_after_expansion() {
    let max = limits::item_bytes_max(ItemKind::Key);
    let nearly_full = revision_with_expanded_key(&("x".repeat(max as usize - 20) + "${label.city}"));
    assert_eq!(key_blob_for_site(&nearly_full, "a", &city(&"x".repeat(20))).map(|blob| blob.size), Ok(max));
    assert_eq!(key_blob_for_site(&nearly_full, "a", &city(&"x".repeat(21))), Err(ExpansionCause::ItemTooLarge { max }));
    assert_eq!(
        key_blob_for_site(&revision_with_expanded_key(&"${site}".repeat(1001)), "a", &Labels::new()),
        Err(ExpansionCause::TotalTooLarge)
    );
}

#[test]
fn an_assignment_cannot_enable_placeholders_for_an_item_that_it_does_not_contain() {
    let mut revision = revision_with_expanded_key("${site}");
    assert_eq!(check(&revision, &Sites::new()), []);
    revision.assignments[0].expanded[0].name = "c/other".to_owned();
    assert!(check(&revision, &Sites::new())[0].message.contains("must be its own items"));
}

#[test]
fn a_switch_from_site_blocks_to_a_placeholder_affects_only_sites_whose_content_changes() {
    let mut sites: Sites = (0..5000).map(|number| (format!("shop-{number}"), city(&number.to_string()))).collect();
    let blocks: Vec<Block> =
        sites.iter().map(|(name, labels)| (Tier::Site, &**name, &*labels["city"], false)).collect();
    let (old, new) = (revision(&blocks), revision_with_expanded_key("${label.city}"));
    sites.insert("shop-7".to_owned(), city("8"));
    let mut comparison = Comparison::new(&old, &new);
    let affected: Vec<_> = sites.keys().filter(|name| comparison.affects(name, &sites[*name])).collect();
    assert_eq!(affected, ["shop-7"]);
    assert_eq!(Plan::new(&old, &new, &sites).sites, 1);
}

#[test]
fn a_plan_lists_a_placeholder_change_once_even_if_the_change_affects_several_sites() {
    let sites = Sites::from(["a", "b", "c"].map(|name| (name.to_owned(), city("a"))));
    let plan = Plan::new(&revision_with_expanded_key("${site}"), &revision_with_expanded_key("${label.city}"), &sites);
    assert_eq!(plan.changes.values().map(|sites| (sites.count, &*sites.example)).collect::<Vec<_>>(), [(2, "b")]);
    let literal = revision(&[(Tier::Ordinary, "all", "${site}", false)]);
    assert_eq!(Plan::new(&literal, &revision_with_expanded_key("${site}"), &sites).sites, 3);
}

#[test]
fn a_revision_does_not_affect_a_site_that_lacks_a_required_label() {
    let (plain, labeled) = (revision_with_expanded_key("${site}"), revision_with_expanded_key("${label.city}"));
    assert!(!Comparison::new(&plain, &labeled).affects("a", &Labels::new()));
    assert!(Comparison::new(&labeled, &plain).affects("a", &Labels::new()));
}
