//! Tests of bundles, validation, plans and retention against the replicated state.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::check::{Sites, check};
use super::plan::{Change, Plan};
use super::store::{self, REVISIONS_MAX, Sweep};
use super::*;
use crate::fleet::Labels;
use crate::fleet::blob::{BlobRef, CHUNK_BYTES, SealError};
use crate::state::tables::{Collection, Document, DocumentOp};
use crate::state::{Command, Proposal, Reply, State, apply};

fn parse_labels(pairs: &str) -> Labels {
    pairs.split(' ').filter_map(|pair| pair.split_once('=')).map(|(key, value)| (key.into(), value.into())).collect()
}

fn item(kind: ItemKind, name: &str, content: &str) -> Item {
    Item { kind, name: name.to_owned(), content: BlobRef::of(content.as_bytes()) }
}

/// An assignment of `KEY=VALUE` pairs below `c/`.
fn key_assignment(tier: Tier, name: &str, sites: &str, pairs: &str) -> Assignment {
    let keys = parse_labels(pairs).into_iter().map(|(key, value)| item(ItemKind::Key, &format!("c/{key}"), &value));
    let items = [item(ItemKind::Prefix, "c/", "")].into_iter().chain(keys).collect();
    Assignment { name: name.to_owned(), tier, sites: parse_labels(sites), items, ..Assignment::default() }
}

fn violation_messages(revision: &Revision, sites: &Sites) -> String {
    check(revision, sites).iter().map(|violation| format!("{violation}\n")).collect()
}

#[test]
fn assignments_take_precedence_by_tier_and_then_by_name() {
    let revision = Revision::new(
        1,
        vec![
            key_assignment(Tier::Site, "shop", "", "a=site"),
            key_assignment(Tier::Override, "a", "ring=1", "a=override b=override"),
            key_assignment(Tier::Ordinary, "z", "ring=*", "c=z"),
            key_assignment(Tier::Ordinary, "y", "", "a=y b=y c=y"),
        ],
    );
    let expected =
        |pairs| Revision::new(1, vec![key_assignment(Tier::Ordinary, "x", "", pairs)]).bundle("x", &Labels::new());
    assert_eq!(revision.bundle("shop", &parse_labels("ring=1")), expected("a=site b=override c=z"));
    assert_eq!(revision.bundle("shop2", &parse_labels("")), expected("a=y b=y c=y"));
}

#[test]
fn a_replaced_plugin_file_loses_its_signature_and_release() {
    let plugin = |content| vec![item(ItemKind::Plugin, "p", "{}"), item(ItemKind::PluginFile, "p", content)];
    let companions = [(ItemKind::PluginSignature, "p"), (ItemKind::PluginFile, "p--release")];
    let items = plugin("old").into_iter().chain(companions.map(|(kind, name)| item(kind, name, "old"))).collect();
    let own = Assignment { name: "shop".into(), tier: Tier::Site, items: plugin("new"), ..Assignment::default() };
    let revision = Revision::new(1, vec![Assignment { name: "all".into(), items, ..Assignment::default() }, own]);
    assert_eq!(["shop", "other"].map(|site| revision.bundle(site, &Labels::new()).items.len()), [2, 4]);
}

#[test]
fn assignments_conflict_only_if_they_are_known_to_select_the_same_site() {
    let pair = |tier, sites, pairs| {
        Revision::new(
            1,
            vec![key_assignment(Tier::Ordinary, "one", "ring=1", "a=1"), key_assignment(tier, "two", sites, pairs)],
        )
    };
    let (none, both) = (Sites::new(), Sites::from([("shop".to_owned(), parse_labels("ring=1 land=ch"))]));
    assert_eq!(violation_messages(&pair(Tier::Ordinary, "land=ch", "a=2"), &none), "");
    assert!(
        violation_messages(&pair(Tier::Ordinary, "land=ch", "a=2"), &both).contains("give site shop different content")
    );
    assert!(violation_messages(&pair(Tier::Ordinary, "", "a=2"), &none).contains("for key \"c/a\""));
    assert_eq!(violation_messages(&pair(Tier::Ordinary, "land=ch", "a=1"), &both), "");
    assert_eq!(violation_messages(&pair(Tier::Override, "land=ch", "a=2"), &both), "");
}

#[test]
fn a_revision_is_rejected_for_invalid_names_oversized_files_or_unsorted_assignments() {
    let with = |extra: Vec<Item>| {
        let mut own = key_assignment(Tier::Site, "shop", "", "");
        own.items.extend(extra);
        violation_messages(
            &Revision::new(1, vec![key_assignment(Tier::Ordinary, "all", "", "a=1"), own]),
            &Sites::new(),
        )
    };
    let large = |name: &str| Item {
        content: BlobRef { size: 13 << 20, ..BlobRef::of(b"") },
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
        (vec![large("a"), large("b")], "site \"shop\": 27262976 bytes of plugin files exceed"),
    ] {
        let found = with(items);
        assert!(found.contains(expected), "{expected}: {found}");
    }
    let assignments = vec![key_assignment(Tier::Site, "b", "", ""), key_assignment(Tier::Site, "a", "", "")];
    assert!(violation_messages(&Revision { assignments, ..Revision::default() }, &Sites::new()).contains("sorted"));
}

#[test]
fn a_revision_with_thousands_of_site_blocks_and_keys_is_within_the_limits() {
    let pairs: String = (0..3000).map(|key| format!("settings/group/key-{key}={key} ")).collect();
    let sites: Sites =
        (0..5000).map(|site| (format!("shop-{site}"), parse_labels(&format!("ring={}", site % 4)))).collect();
    let own =
        sites.keys().map(|site| key_assignment(Tier::Site, site, "", &format!("name={site} settings/group/key-1=own")));
    let revision = Revision::new(1, own.chain([key_assignment(Tier::Ordinary, "all", "", &pairs)]).collect());
    assert_eq!(violation_messages(&revision, &sites), "");
    assert_eq!(Plan::new(&Revision::default(), &revision, &sites).sites, 5000);
    let mut state = State::default();
    for document in revision.documents() {
        assert!(write(&mut state, vec![DocumentOp::Put { document: Box::new(document), cas: None }]));
    }
    assert_eq!(state.revision(1).unwrap().bundle("shop-77", &Labels::new()).items.len(), 3002);
}

fn any_revision() -> impl Strategy<Value = Revision> {
    let blocks = [(Tier::Ordinary, "x"), (Tier::Override, "y"), (Tier::Site, "a"), (Tier::Site, "b")];
    let block = |(tier, name): (Tier, &'static str)| {
        prop::option::of(("(ring=[12])?", "([kl]=[12] ){0,2}").prop_map(move |(sites, pairs)| {
            key_assignment(tier, name, if tier == Tier::Site { "" } else { &sites }, &pairs)
        }))
    };
    blocks.map(block).prop_map(|blocks| Revision::new(1, blocks.into_iter().flatten().collect()))
}

proptest! {
    #[test]
    fn a_plan_agrees_with_the_bundle_differences_computed_separately_for_each_site(old in any_revision(), new in any_revision()) {
        let sites = [("a", "ring=1"), ("b", "ring=1"), ("c", "ring=1"), ("d", "ring=2")];
        let sites: Sites = sites.into_iter().map(|(name, pairs)| (name.to_owned(), parse_labels(pairs))).collect();
        let (mut expected, mut changed) = (BTreeMap::new(), BTreeSet::new());
        for (site, labels) in &sites {
            let [before, after] = [&old, &new].map(|revision| revision.bundle(site, labels).items);
            for key in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
                let (old, new) = (before.get(key).copied(), after.get(key).copied());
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
    let (index, command) = (state.index + 1, Command::Documents(ops));
    let reply = apply(state, index, &Proposal { id: index.into(), now_ms: 1, command }).reply;
    assert!(matches!(reply, Reply::Bool(_)), "{reply:?}");
    reply == Reply::Bool(true)
}

/// Uploads the blobs of a revision that sets a single key to `value`, and returns the command that stores the revision.
fn upload_revision_blobs(state: &mut State, value: &str) -> Vec<DocumentOp> {
    let manifest = Revision::new(0, vec![key_assignment(Tier::Ordinary, "all", "", &format!("a={value}"))]).manifest();
    for ops in store::put_single_chunk_blobs(state, &[manifest.clone(), value.into(), Vec::new()], 1) {
        assert!(write(state, ops));
    }
    let (id, manifest) = (store::newest_revision_id(state) + 1, BlobRef::of(&manifest));
    let (author, accessor, message) = Default::default();
    store::put_revision(state, &RevisionHeader { id, created_ms: 1, base: 0, author, accessor, message, manifest })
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

fn run_sweep_to_completion(state: &mut State, mut sweep: Sweep) {
    loop {
        match sweep.next_command_ops(state) {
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
    let sweep = Sweep::after_new_revision(&state);
    run_sweep_to_completion(&mut state, sweep);
    let ids: Vec<_> = state.revision_headers().iter().map(|header| header.id).collect();
    assert_eq!(ids, [2].into_iter().chain(41..=60).collect::<Vec<_>>());
    assert_eq!(
        ["1", "2", "40", "41", "in progress"].map(|value| has_blob_with_content(&state, value)),
        [false, true, false, true, true]
    );

    let sweep = Sweep::for_full_store(&state, &BTreeSet::new());
    run_sweep_to_completion(&mut state, sweep);
    assert_eq!(state.blob_digests(), state.revision_blobs());
}

#[test]
fn a_sweep_does_not_delete_a_revision_that_is_pinned_concurrently() {
    let mut state = hub_with_revisions(REVISIONS_MAX + 1);
    let mut sweep = Sweep::after_new_revision(&state);
    let ops = sweep.next_command_ops(&state);
    make_stable(&mut state, 1);
    assert!(!write(&mut state, ops));
    assert_eq!(sweep.next_command_ops(&state), []);
    assert!(state.revision(1).is_some() && has_blob_with_content(&state, "1"));
}

#[test]
fn the_hub_cannot_both_store_a_revision_and_concurrently_delete_the_blobs_of_the_revision() {
    let mut state = hub_with_revisions(1);
    let revision = upload_revision_blobs(&mut state, "new");
    let mut sweep = Sweep::for_full_store(&state, &BTreeSet::new());
    let deletion = sweep.next_command_ops(&state);

    let mut swept = state.clone();
    assert!(write(&mut swept, deletion.clone()) && !write(&mut swept, revision.clone()));

    assert!(write(&mut state, revision) && !write(&mut state, deletion));
    assert_eq!(sweep.next_command_ops(&state), []);
    assert!(has_blob_with_content(&state, "new"));
}

#[test]
fn an_upload_cannot_be_completed_if_its_chunks_are_corrupt_or_were_deleted() {
    let (mut state, content) = (State::default(), vec![7; 2 * CHUNK_BYTES + 1]);
    let blob = BlobRef::of(&content);
    for data in [&vec![8; CHUNK_BYTES], &content] {
        let ops = store::put_chunks(&state, &blob.digest, 0, data);
        assert!(write(&mut state, ops));
    }
    assert_eq!(store::seal(&state, &blob, 1), Err(SealError::Mismatch));
    let sweep = Sweep::for_corrupt_upload(&state, blob.digest);
    run_sweep_to_completion(&mut state, sweep);

    let ops = store::put_chunks(&state, &blob.digest, 0, &content);
    assert!(write(&mut state, ops));
    assert!(store::stored_bytes(&state) <= limits::blob_storage_bytes(&blob));
    let seal = store::seal(&state, &blob, 1).unwrap();
    let sweep = Sweep::for_full_store(&state, &BTreeSet::new());
    run_sweep_to_completion(&mut state, sweep);
    assert!(!write(&mut state, seal));
}
