//! Delivery, validation and application of bundles, without a network.

use std::sync::Arc;

use agent_core::acl::record::Record;
use agent_core::acl::rules::{RuleSyntax, parse};
use agent_core::acl::{Access, Resource};
use agent_core::digest::Digest;
use agent_core::signature::SigningKey;
use agent_core::state::blob::{self, BlobRef, CHUNK_BYTES};
use agent_core::state::command::{KvOp, KvWrite};
use agent_core::state::tables::Collection;
use agent_core::state::test_harness::StateHarness;
use agent_core::state::{Command, Reply};

use super::limits::{HubPermissions, SiteLimits};
use super::{plan, replaced_keys, transfer};
use crate::applied::{AppliedDefinitions, AppliedRecords, item_id};
use crate::delivery::{BaseBundleMismatch, BundleUpdate};
use crate::desired::{Bundle, ItemKind};
use crate::hub;
use ItemKind::{Key, PluginFile, Policy, Prefix};

type BundleContents<'a> = [(ItemKind, &'a str, &'a [u8])];

const READ_POLICY_JSON: &[u8] = br#"{"Rules": "key_prefix \"a/\" { policy = \"read\" }"}"#;
const WRITE_POLICY_JSON: &[u8] = br#"{"Rules": "key_prefix \"a/\" { policy = \"write\" }"}"#;

fn build_bundle(revision: u64, contents: &BundleContents<'_>) -> Bundle {
    let items = contents.iter().map(|(kind, name, content)| ((*kind, (*name).to_owned()), BlobRef::of(content)));
    Bundle { revision, items: items.collect() }
}

pub(super) fn site_limits(hub_policy: Option<&str>) -> SiteLimits {
    let rules = hub_policy.map(|text| parse(text, RuleSyntax::Current).unwrap());
    SiteLimits {
        replaceable_plugins: Default::default(),
        hub: None,
        permissions: HubPermissions::new(rules.as_deref()),
        plugin_trust: Vec::new(),
        kv_value_bytes_max: 16,
        definitions: Arc::new(|_, _| Ok(())),
        summary: Arc::default(),
    }
}

pub(super) fn new_site_state() -> StateHarness {
    let mut site = StateHarness::new();
    join_hub(&mut site, "hub");
    site
}

fn join_hub(site: &mut StateHarness, name: &str) {
    let joined = hub::update_hub_op(&site.state, name, |hub| hub.ticket = "ticket".to_owned());
    site.apply(Command::Documents(joined.into_iter().collect()));
}

pub(super) fn store_bundle_blobs(site: &mut StateHarness, revision: u64, contents: &BundleContents<'_>) -> Bundle {
    for (_, _, content) in contents {
        site.apply(Command::Documents(blob::ops_to_put_single_chunk_blob(content, 1)));
    }
    build_bundle(revision, contents)
}

fn command_to_apply(site: &StateHarness, bundle: &Bundle) -> Option<Command> {
    plan::command_to_apply_bundle(&site.state, "hub", bundle, &HubPermissions::default()).unwrap()
}

fn apply(site: &mut StateHarness, revision: u64, contents: &BundleContents<'_>) -> Bundle {
    let bundle = store_bundle_blobs(site, revision, contents);
    site_limits(None).check(&site.state, &bundle).unwrap();
    assert_eq!(site.apply(command_to_apply(site, &bundle).unwrap()), Reply::Bool(true));
    assert_eq!((site.state.applied_bundle(), command_to_apply(site, &bundle)), (bundle.clone(), None));
    for ops in transfer::ops_to_delete_unused_blobs(&site.state, &bundle, &[]) {
        assert_eq!(site.apply(Command::Documents(ops)), Reply::Bool(true));
    }
    bundle
}

pub(super) fn stored_keys(site: &StateHarness) -> Vec<String> {
    let entries = site.state.kv_list("").value.into_iter().filter(|entry| !entry.key.starts_with("lictor/"));
    entries.map(|entry| format!("{}={}", entry.key, String::from_utf8_lossy(&entry.value))).collect()
}

fn stored_policy(site: &StateHarness, name: &str) -> Option<Record> {
    Record::by_name(&site.state, Collection::AclPolicy, name)
}

#[test]
fn a_bundle_update_contains_only_the_changed_items() {
    let value = [7; 1024];
    let names = (0..1000).map(|number| format!("config/{number}")).collect::<Vec<_>>();
    let mut contents: Vec<_> = names.iter().map(|name| (Key, name.as_str(), &b"old"[..])).collect();
    let old = build_bundle(1, &contents);
    contents[5].2 = &value;
    contents.pop();
    let new = build_bundle(2, &contents);
    let update = BundleUpdate::between(Some(&old.items), &new, |_| Some(value.to_vec()));
    assert!(postcard::to_vec(&update).unwrap().len() < 1024 + 100);

    let mut at_site = old.clone();
    assert_eq!(update.clone().apply_to(&mut at_site), Ok([(Digest::of(&value), value.to_vec())].into()));
    assert_eq!(at_site, new);
    let mut other = build_bundle(1, &[(Key, "other", b"")]);
    assert_eq!(update.apply_to(&mut other.clone()), Err(BaseBundleMismatch));
    let inline = BundleUpdate::between(None, &new, |_| Some(value.to_vec())).apply_to(&mut other).unwrap();
    assert_eq!((other, inline.len()), (new, 0));
}

#[test]
fn a_revision_replaces_the_previous_revision_in_a_single_command() {
    let mut site = new_site_state();
    ["a/local", "b/local"].iter().for_each(|key| site.set(key, "own"));
    let first = [(Prefix, "a/", &b""[..]), (Key, "a/1", b"1"), (Key, "c", b"1"), (Policy, "till", READ_POLICY_JSON)];
    apply(&mut site, 1, &[&first[..], &[(PluginFile, "ping", b"v1"), (PluginFile, "ping--release", b"r1")]].concat());
    assert_eq!(stored_keys(&site), ["a/1=1", "b/local=own", "c=1"]);
    assert_eq!(site.state.plugins.keys().collect::<Vec<_>>(), ["ping--hub", "ping--hub--release"]);
    assert_eq!(site.state.plugins["ping--hub--release"].versions[0].version, Digest::of(b"v1").hex());
    let id = stored_policy(&site, "till").unwrap().id;

    apply(&mut site, 2, &[(Key, "a/2", b"2"), (Policy, "till", WRITE_POLICY_JSON), (PluginFile, "ping", b"v2")]);
    assert_eq!(stored_keys(&site), ["a/2=2", "b/local=own"]);
    assert_eq!(site.state.plugin("ping--hub").value.unwrap().version().unwrap().digest, Digest::of(b"v2"));
    assert_eq!(
        stored_policy(&site, "till").map(|policy| (policy.string_field("Rules").contains("write"), policy.id)),
        Some((true, id))
    );

    apply(&mut site, 3, &[]);
    assert_eq!((stored_keys(&site), site.state.plugins.len()), (vec!["b/local=own".to_owned()], 0));
    assert!(stored_policy(&site, "till").is_none());
}

#[test]
fn a_failed_or_stale_command_to_apply_a_bundle_changes_nothing() {
    let mut site = new_site_state();
    let stored = store_bundle_blobs(&mut site, 1, &[(Key, "a", b"1")]);
    let outdated = command_to_apply(&site, &stored).unwrap();
    let incomplete = build_bundle(1, &[(Key, "a", b"1"), (PluginFile, "ping", b"missing")]);
    assert_eq!(site.apply(command_to_apply(&site, &incomplete).unwrap()), Reply::Bool(false));
    assert_eq!((stored_keys(&site).len(), site.state.applied_bundle_record()), (0, None));
    apply(&mut site, 2, &[(Key, "a", b"2")]);
    assert_eq!((site.apply(outdated), stored_keys(&site)), (Reply::Bool(false), vec!["a=2".to_owned()]));
}

#[test]
fn local_changes_to_managed_items_are_detected_and_reverted() {
    let mut site = new_site_state();
    let applied = apply(&mut site, 1, &[(Prefix, "a/", b""), (Key, "a/1", b"1"), (Key, "b", b"1")]);
    let index = site.state.applied_bundle_index();
    for (key, is_managed) in [("a/1", true), ("a/new", true), ("b", true), ("c", false)] {
        site.set(key, "local");
        assert_eq!(
            plan::topics_of_bundle_items(&applied).iter().any(|topic| site.last_command_wakes(topic)),
            is_managed,
            "{key}"
        );
    }
    site.apply(command_to_apply(&site, &applied).unwrap());
    assert_eq!(stored_keys(&site), ["a/1=1", "b=1", "c=local"]);
    assert_eq!(site.state.applied_bundle_index(), index);
}

#[test]
fn the_blobs_of_the_previous_revision_are_kept_for_an_undo() {
    let mut site = new_site_state();
    for (revision, value) in [(1, b"1"), (2, b"2"), (3, b"3")] {
        apply(&mut site, revision, &[(Key, "a", value)]);
    }
    assert_eq!(site.state.blob_digests(), [Digest::of(b"2"), Digest::of(b"3")].into());
    assert!(!site.state.applied_bundle_record().unwrap().is_undo);
    assert_eq!(site.apply(command_to_apply(&site, &build_bundle(2, &[(Key, "a", b"2")])).unwrap()), Reply::Bool(true));
    assert!(site.state.node_definitions().is_undo);
}

#[test]
fn a_transfer_continues_at_the_first_missing_chunk() {
    let mut site = new_site_state();
    let content = (0..9 * CHUNK_BYTES + 5).map(|at| (at % 251) as u8).collect::<Vec<_>>();
    let blob = BlobRef::of(&content);
    let mut offset = 0;
    while let Some(batch) = transfer::missing_chunk_batches(&site.state, [&blob]).first() {
        assert_eq!(batch.chunks()[0].number as usize * CHUNK_BYTES, offset);
        assert_eq!(batch.ops_to_store(&content[offset + 1..offset + batch.size()], 1), None);
        let ops = batch.ops_to_store(&content[offset..offset + batch.size()], 1).unwrap();
        assert_eq!(site.apply(Command::Documents(ops)), Reply::Bool(true));
        offset += batch.size();
    }
    site.apply(Command::Documents(vec![blob::verify_and_mark_complete(&site.state, &blob, 1).unwrap()]));
    assert_eq!(site.state.blob(&blob), Some(content));
    assert_eq!(transfer::missing_chunk_batches(&site.state, [&BlobRef::of(b"a")])[0].ops_to_store(b"b", 1), None);
}

#[test]
fn a_bundle_that_violates_the_site_limits_is_rejected() {
    let mut site = new_site_state();
    site.apply(Command::Documents(vec![Record::new(Collection::AclPolicy, "local-id", "own").conditional_put_op()]));
    let keys_only = Some(r#"key_prefix "a/" { policy = "write" } key "a/x/secret" { policy = "deny" }"#);
    let trusting = SiteLimits { plugin_trust: vec![SigningKey::from_seed(&[1; 32]).0.public()], ..site_limits(None) };
    let cases: [(SiteLimits, (ItemKind, &str, &[u8]), &str); 9] = [
        (site_limits(None), (Policy, "own", READ_POLICY_JSON), "has its own ACL policy"),
        (site_limits(None), (Policy, "global-management", READ_POLICY_JSON), "has its own ACL policy"),
        (site_limits(None), (Policy, "till", br#"{"Rules": "key {"}"#), "policy \"till\""),
        (site_limits(None), (Key, "a", &[0; 17]), "kv_max_value_size"),
        (site_limits(keys_only), (Key, "b", b""), "wan.hub_policy"),
        (site_limits(keys_only), (Prefix, "a/x/", b""), "wan.hub_policy"),
        (site_limits(keys_only), (Policy, "till", READ_POLICY_JSON), "wan.hub_policy"),
        (site_limits(keys_only), (PluginFile, "ping", b"v1"), "lictor/plugins/ping"),
        (trusting, (PluginFile, "ping", b"v1"), "not signed"),
    ];
    for (limits, item, expected) in cases {
        let bundle = store_bundle_blobs(&mut site, 1, &[(Key, "a/1", b"1"), item]);
        let error = limits.check(&site.state, &bundle).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
    let allowed = store_bundle_blobs(&mut site, 1, &[(Prefix, "a/y/", b""), (Key, "a/1", b"1")]);
    site_limits(keys_only).check(&site.state, &allowed).unwrap();
}

#[test]
fn wildcard_node_access_needs_a_hub_policy_without_exceptions() {
    let all = r#"node_prefix "" { policy = "read" }"#;
    for (rules, is_allowed) in [
        (all.to_owned(), true),
        (r#"node "" { policy = "read" }"#.to_owned(), false),
        (format!(r#"{all} node "vault" {{ policy = "deny" }}"#), false),
        (format!(r#"{all} node_prefix "v" {{ policy = "deny" }} node "v" {{ policy = "read" }}"#), false),
    ] {
        let result = site_limits(Some(&rules)).permissions.require_wildcard_access(
            Access::Read,
            |name| Resource::Node(name),
            "",
        );
        assert_eq!(result.is_ok(), is_allowed, "{rules}");
    }
}

#[test]
fn a_site_takes_its_desired_state_from_one_hub_until_it_leaves_that_hub() {
    let mut site = new_site_state();
    join_hub(&mut site, "backup");
    let provider = |site: &StateHarness, configured| site.state.managing_hub(configured);
    assert_eq!(provider(&site, None).as_deref(), Some("hub"));
    assert_eq!((provider(&site, Some("backup")).as_deref(), provider(&site, Some("other"))), (Some("backup"), None));
    apply(
        &mut site,
        1,
        &[(Key, "a", b"1"), (Policy, "till", READ_POLICY_JSON), (ItemKind::Check, "c", br#"{"Body": {}}"#)],
    );
    assert_eq!(
        (plan::command_to_delete_bundle_records(&site.state), site.state.node_definitions().definitions.len()),
        (None, 1)
    );

    site.apply(Command::Documents(hub::leave_hub_ops(&site.state, "hub")));
    site.apply(plan::command_to_delete_bundle_records(&site.state).unwrap());
    assert_eq!((site.state.node_definitions(), stored_keys(&site)), (Default::default(), vec!["a=1".to_owned()]));
    assert!(stored_policy(&site, "till").is_some() && !transfer::has_blobs_of_former_hub(&site.state));
    assert_eq!(provider(&site, None).as_deref(), Some("backup"));
    site.apply(Command::Documents(hub::leave_hub_ops(&site.state, "backup")));
    assert!(transfer::has_blobs_of_former_hub(&site.state));
}

#[test]
fn a_key_is_recorded_where_the_state_machine_looks_for_it() {
    assert_eq!(item_id(ItemKind::Key, "a/b"), format!("{}a/b", agent_core::state::bundle::APPLIED_KEY_ID_PREFIX));
}

#[test]
fn an_undo_restores_a_key_that_was_written_after_its_first_copy() {
    let mut site = new_site_state();
    let contents: &BundleContents<'_> = &[(Prefix, "a/", b""), (Key, "a/b", b"hub")];
    let bundle = build_bundle(1, contents);
    for value in ["early", "late"] {
        site.apply(Command::Kv(KvOp::Set(KvWrite { key: "a/b".into(), value: value.as_bytes().into(), flags: 0 })));
        assert_eq!(replaced_keys::keys_replaced_by(&site.state, &bundle), ["a/b".to_owned()].into());
        for command in replaced_keys::commands_to_save_key(&site.state, "a/b", 1, 1) {
            site.apply(command);
        }
        assert!(replaced_keys::keys_replaced_by(&site.state, &bundle).is_empty());
    }

    apply(&mut site, 1, contents);
    apply(&mut site, 0, &[]);
    assert_eq!(stored_keys(&site), ["a/b=late"]);
}
