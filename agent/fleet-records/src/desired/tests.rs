//! Tests of bundles, validation, plans and retention against the replicated state.

use std::collections::{BTreeMap, BTreeSet};

use agent_core::labels::Labels;
use agent_core::state::blob::{BlobRef, BlobVerificationError, CHUNK_BYTES};
use agent_core::state::bundle::RevisionId;
use agent_core::state::restore::issued_ids::newest_revision_id;
use agent_core::state::tables::{Collection, Document, DocumentOp};
use agent_core::state::{Command, Proposal, Reply, State, apply};
use proptest::prelude::*;

use super::check::{LabelsBySite, check};
use super::plan::{Change, Plan};
use super::store::{self, GarbageCollection, REVISIONS_MAX};
use super::*;
use crate::desired::RevisionRecords;
use crate::desired::store::RevisionStorage;

fn parse_labels(pairs: &str) -> Labels {
    pairs.split(' ').filter_map(|pair| pair.split_once('=')).map(|(key, value)| (key.into(), value.into())).collect()
}

fn item(kind: ItemKind, name: &str, content: &str) -> Item {
    Item { kind, name: name.to_owned(), content: BlobRef::of(content.as_bytes()) }
}

/// Returns an `Assignment` that sets the KV key `c/KEY` for each `KEY=VALUE` in `pairs`.
fn key_assignment(tier: AssignmentTier, name: &str, sites: &str, pairs: &str) -> Assignment {
    let keys = parse_labels(pairs).into_iter().map(|(key, value)| item(ItemKind::Key, &format!("c/{key}"), &value));
    let items = [item(ItemKind::Prefix, "c/", "")].into_iter().chain(keys).collect();
    Assignment { name: name.to_owned(), tier, sites: parse_labels(sites), items, ..Assignment::default() }
}

fn violation_messages(revision: &Revision, sites: &LabelsBySite) -> String {
    check(revision, sites).iter().map(|violation| format!("{violation}\n")).collect()
}

#[test]
fn a_bundle_takes_each_key_from_the_assignment_with_the_highest_precedence() {
    let revision = Revision::new(
        1,
        vec![
            key_assignment(AssignmentTier::Site, "shop", "", "a=site"),
            key_assignment(AssignmentTier::Override, "a", "ring=1", "a=override b=override"),
            key_assignment(AssignmentTier::Ordinary, "z", "ring=*", "c=z"),
            key_assignment(AssignmentTier::Ordinary, "y", "", "a=y b=y c=y"),
        ],
    );
    let expected = |pairs| {
        Revision::new(1, vec![key_assignment(AssignmentTier::Ordinary, "x", "", pairs)]).bundle("x", &Labels::new())
    };
    assert_eq!(revision.bundle("shop", &parse_labels("ring=1")), expected("a=site b=override c=z"));
    assert_eq!(revision.bundle("shop2", &parse_labels("")), expected("a=y b=y c=y"));
}

#[test]
fn overriding_a_plugin_file_drops_the_old_signature_and_precompiled_variants() {
    let plugin = |content| vec![item(ItemKind::Plugin, "p", "{}"), item(ItemKind::PluginFile, "p", content)];
    let companions = [(ItemKind::PluginSignature, "p"), (ItemKind::PluginFile, "p--release")];
    let items = plugin("old").into_iter().chain(companions.map(|(kind, name)| item(kind, name, "old"))).collect();
    let own =
        Assignment { name: "shop".into(), tier: AssignmentTier::Site, items: plugin("new"), ..Assignment::default() };
    let revision = Revision::new(1, vec![Assignment { name: "all".into(), items, ..Assignment::default() }, own]);
    assert_eq!(["shop", "other"].map(|site| revision.bundle(site, &Labels::new()).items.len()), [2, 4]);
}

#[test]
fn different_values_for_a_key_conflict_only_if_one_site_would_get_both() {
    let pair = |tier, sites, pairs| {
        Revision::new(
            1,
            vec![
                key_assignment(AssignmentTier::Ordinary, "one", "ring=1", "a=1"),
                key_assignment(tier, "two", sites, pairs),
            ],
        )
    };
    let none = LabelsBySite::new();
    let both = LabelsBySite::from([("shop".to_owned(), parse_labels("ring=1 land=ch"))]);
    assert_eq!(violation_messages(&pair(AssignmentTier::Ordinary, "land=ch", "a=2"), &none), "");
    assert!(
        violation_messages(&pair(AssignmentTier::Ordinary, "land=ch", "a=2"), &both)
            .contains("give site shop different content")
    );
    assert!(violation_messages(&pair(AssignmentTier::Ordinary, "", "a=2"), &none).contains("for key \"c/a\""));
    assert_eq!(violation_messages(&pair(AssignmentTier::Ordinary, "land=ch", "a=1"), &both), "");
    assert_eq!(violation_messages(&pair(AssignmentTier::Override, "land=ch", "a=2"), &both), "");
}

#[test]
fn validation_reports_why_a_malformed_revision_is_invalid() {
    let with = |extra: Vec<Item>| {
        let mut own = key_assignment(AssignmentTier::Site, "shop", "", "");
        own.items.extend(extra);
        violation_messages(
            &Revision::new(1, vec![key_assignment(AssignmentTier::Ordinary, "all", "", "a=1"), own]),
            &LabelsBySite::new(),
        )
    };
    let large = |name: &str| Item {
        content: BlobRef { size: 21 << 20, ..BlobRef::of(b"") },
        ..item(ItemKind::PluginFile, name, "")
    };
    for (items, expected) in [
        (vec![item(ItemKind::Prefix, "lictor/", "")], "reserved"),
        (vec![item(ItemKind::Prefix, "/", "")], "may be empty"),
        (vec![item(ItemKind::Prefix, "c", "")], "must end with a slash"),
        (vec![item(ItemKind::Prefix, "c/", "")], "defined twice"),
        (vec![item(ItemKind::Key, "d/a", "")], "not below a prefix"),
        (vec![item(ItemKind::Policy, "global-management", "")], "built-in"),
        (vec![item(ItemKind::Template, "/etc/../x", "")], "absolute path"),
        (vec![item(ItemKind::Service, "a\u{1b}", "")], "control characters"),
        (vec![large("a"), large("b")], "site \"shop\": 44040192 bytes of plugin files exceed"),
    ] {
        let found = with(items);
        assert!(found.contains(expected), "{expected}: {found}");
    }
    let assignments =
        vec![key_assignment(AssignmentTier::Site, "b", "", ""), key_assignment(AssignmentTier::Site, "a", "", "")];
    assert!(
        violation_messages(&Revision { assignments, ..Revision::default() }, &LabelsBySite::new()).contains("sorted")
    );
}

#[test]
fn a_revision_with_thousands_of_sites_and_keys_passes_validation() {
    let pairs: String = (0..3000).map(|key| format!("settings/group/key-{key}={key} ")).collect();
    let sites: LabelsBySite =
        (0..5000).map(|site| (format!("shop-{site}"), parse_labels(&format!("ring={}", site % 4)))).collect();
    let own = sites
        .keys()
        .map(|site| key_assignment(AssignmentTier::Site, site, "", &format!("name={site} settings/group/key-1=own")));
    let revision = Revision::new(1, own.chain([key_assignment(AssignmentTier::Ordinary, "all", "", &pairs)]).collect());
    assert_eq!(violation_messages(&revision, &sites), "");
    assert_eq!(Plan::new(&Revision::default(), &revision, &sites).sites, 5000);
    let mut state = State::default();
    for document in revision.documents() {
        assert!(write(&mut state, vec![DocumentOp::Put { document: Box::new(document), cas: None }]));
    }
    assert_eq!(state.revision(1).unwrap().bundle("shop-77", &Labels::new()).items.len(), 3002);
}

fn any_revision() -> impl Strategy<Value = Revision> {
    let blocks = [
        (AssignmentTier::Ordinary, "x"),
        (AssignmentTier::Override, "y"),
        (AssignmentTier::Site, "a"),
        (AssignmentTier::Site, "b"),
    ];
    let block = |(tier, name): (AssignmentTier, &'static str)| {
        prop::option::of(("(ring=[12])?", "([kl]=[12] ){0,2}").prop_map(move |(sites, pairs)| {
            key_assignment(tier, name, if tier == AssignmentTier::Site { "" } else { &sites }, &pairs)
        }))
    };
    blocks.map(block).prop_map(|blocks| Revision::new(1, blocks.into_iter().flatten().collect()))
}

proptest! {
    #[test]
    fn a_plan_counts_the_same_changes_as_a_naive_per_site_comparison(old in any_revision(), new in any_revision()) {
        let sites = [("a", "ring=1"), ("b", "ring=1"), ("c", "ring=1"), ("d", "ring=2")];
        let sites: LabelsBySite = sites.into_iter().map(|(name, pairs)| (name.to_owned(), parse_labels(pairs))).collect();
        let mut expected = BTreeMap::new();
        let mut changed = BTreeSet::new();
        for (site, labels) in &sites {
            let [before, after] = [&old, &new].map(|revision| revision.bundle(site, labels).items);
            for key in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
                let old = before.get(key).copied();
                let new = after.get(key).copied();
                if old != new {
                    *expected.entry(Change { kind: key.0, name: key.1.clone(), old, new }).or_insert(0) += 1;
                    changed.insert(site);
                }
            }
        }
        let plan = Plan::new(&old, &new, &sites);
        prop_assert_eq!(plan.sites, changed.len());
        let counts = plan.changes.into_iter().map(|(change, sites)| (change, sites.count));
        prop_assert_eq!(counts.filter(|(_, count)| *count > 0).collect::<BTreeMap<_, _>>(), expected);
    }
}

/// Applies `ops` as one command, and returns whether its check-and-set conditions held.
fn write(state: &mut State, ops: Vec<DocumentOp>) -> bool {
    let index = state.index + 1;
    let command = Command::Documents(ops);
    let reply = apply(state, index, &Proposal { id: index.into(), now_ms: 1, command }).reply;
    assert!(matches!(reply, Reply::Bool(_)), "{reply:?}");
    reply == Reply::Bool(true)
}

/// Uploads the blobs of a revision that sets a single key to `value`, and returns the command that stores the revision.
fn upload_revision_blobs(state: &mut State, value: &str) -> Vec<DocumentOp> {
    let manifest =
        Revision::new(0, vec![key_assignment(AssignmentTier::Ordinary, "all", "", &format!("a={value}"))]).manifest();
    for ops in store::ops_to_put_single_chunk_blobs(state, &[manifest.clone(), value.into(), Vec::new()], 1) {
        assert!(write(state, ops));
    }
    let id = newest_revision_id(state) + 1;
    let manifest = BlobRef::of(&manifest);
    let (author, accessor, message) = Default::default();
    store::ops_to_put_revision(
        state,
        &RevisionHeader { id, created_ms: 1, base: 0, author, accessor, message, manifest },
    )
}

/// Returns a hub with `revisions` stored revisions. Each revision sets a single key to the revision's number.
fn hub_with_revisions(revisions: usize) -> State {
    let mut state = State::default();
    for number in 1..=revisions {
        let ops = upload_revision_blobs(&mut state, &number.to_string());
        assert!(write(&mut state, ops));
    }
    state
}

fn make_stable(state: &mut State, stable: RevisionId) {
    let head = format!("{{\"Stable\": {stable}}}");
    let document = Box::new(Document::new(Collection::Rollout, "head", head.into()));
    assert!(write(state, vec![DocumentOp::Put { document, cas: None }]));
}

fn run_sweep_to_completion(state: &mut State, mut sweep: GarbageCollection) {
    loop {
        match sweep.next_batch(state) {
            ops if ops.is_empty() => return,
            ops => assert!(write(state, ops)),
        }
    }
}

fn has_blob_with_content(state: &State, value: &str) -> bool {
    state.blob(&BlobRef::of(value.as_bytes())).is_some()
}

#[test]
fn old_revisions_and_their_blobs_are_deleted_unless_they_are_pinned() {
    let mut state = hub_with_revisions(REVISIONS_MAX + 40);
    make_stable(&mut state, 2);
    upload_revision_blobs(&mut state, "in progress");
    let sweep = GarbageCollection::plan_after_new_revision(&state);
    run_sweep_to_completion(&mut state, sweep);
    let ids: Vec<_> = state.revision_headers().iter().map(|header| header.id).collect();
    assert_eq!(ids, [2].into_iter().chain(41..=60).collect::<Vec<_>>());
    assert_eq!(
        ["1", "2", "40", "41", "in progress"].map(|value| has_blob_with_content(&state, value)),
        [false, true, false, true, true]
    );

    let sweep = GarbageCollection::plan_to_free_space(&state, &BTreeSet::new());
    run_sweep_to_completion(&mut state, sweep);
    assert_eq!(state.blob_digests(), state.blobs_used_by_revisions());
}

#[test]
fn garbage_collection_keeps_a_revision_that_becomes_stable_during_the_collection() {
    let mut state = hub_with_revisions(REVISIONS_MAX + 1);
    let mut sweep = GarbageCollection::plan_after_new_revision(&state);
    let ops = sweep.next_batch(&state);
    make_stable(&mut state, 1);
    assert!(!write(&mut state, ops));
    assert_eq!(sweep.next_batch(&state), []);
    assert!(state.revision(1).is_some() && has_blob_with_content(&state, "1"));
}

#[test]
fn garbage_collection_racing_with_a_new_revision() {
    let mut state = hub_with_revisions(1);
    let revision = upload_revision_blobs(&mut state, "new");
    let mut sweep = GarbageCollection::plan_to_free_space(&state, &BTreeSet::new());
    let deletion = sweep.next_batch(&state);

    let mut swept = state.clone();
    assert!(write(&mut swept, deletion.clone()) && !write(&mut swept, revision.clone()));

    assert!(write(&mut state, revision) && !write(&mut state, deletion));
    assert_eq!(sweep.next_batch(&state), []);
    assert!(has_blob_with_content(&state, "new"));
}

#[test]
fn an_upload_cannot_be_completed_if_its_chunks_are_corrupt_or_were_deleted() {
    let mut state = State::default();
    let content = vec![7; 2 * CHUNK_BYTES + 1];
    let blob = BlobRef::of(&content);
    for data in [&vec![8; CHUNK_BYTES], &content] {
        let ops = store::ops_to_put_chunks(&state, &blob.digest, 0, data);
        assert!(write(&mut state, ops));
    }
    assert_eq!(store::ops_to_complete_blob(&state, &blob, 1), Err(BlobVerificationError::Mismatch));
    let sweep = GarbageCollection::plan_for_corrupt_upload(&state, blob.digest);
    run_sweep_to_completion(&mut state, sweep);

    let ops = store::ops_to_put_chunks(&state, &blob.digest, 0, &content);
    assert!(write(&mut state, ops));
    assert!(store::stored_bytes(&state) <= limits::blob_storage_bytes(&blob));
    let seal = store::ops_to_complete_blob(&state, &blob, 1).unwrap();
    let sweep = GarbageCollection::plan_to_free_space(&state, &BTreeSet::new());
    run_sweep_to_completion(&mut state, sweep);
    assert!(!write(&mut state, seal));
}

#[test]
fn a_scoped_plugin_is_planned_once_under_a_name_that_no_manifest_may_use() {
    let block = |name: &str| Assignment {
        name: name.to_owned(),
        items: vec![item(ItemKind::Plugin, "script", name)],
        ..Assignment::default()
    };
    let revision = Revision::new(1, vec![block("camera"), block("ups")]);
    let plan = Plan::new(&Revision::default(), &revision, &[("shop".to_owned(), Labels::new())].into());
    assert_eq!(Vec::from_iter(plan.changes.keys().map(|change| &change.name)), ["script", "script/camera"]);
    assert!(check_bundle(&revision.bundle("shop", &Labels::new()).items).is_ok());
    assert!(check_item(ItemKind::Plugin, "script/camera", 1).is_err());
    assert!(check_bundle(&[((ItemKind::Plugin, "script/../x".to_owned()), BlobRef::of(b""))].into()).is_err());
}
