//! Issues tokens at a site, and checks what they permit.

use std::collections::BTreeSet;

use agent_core::acl::enforcement::bootstrap_disabled_at_index;
use agent_core::acl::node_token::*;
use agent_core::acl::record::{ANONYMOUS_ACCESSOR_ID, Record};
use agent_core::acl::resolve::{TokenResolutionContext, resolve};
use agent_core::acl::token::{self, TokenError, TokenRequest};
use agent_core::acl::{Access, DefaultPolicy, Resource};
use agent_core::ca::eligibility::AUTO_ENCRYPT_URI;
use agent_core::ca::enrollment::revoke_node_op;
use agent_core::ca::identity::Principal;
use agent_core::labels::Labels;
use agent_core::state::blob::{BlobRef, ops_to_put_single_chunk_blob};
use agent_core::state::tables::{Collection, DocumentOp};
use agent_core::state::test_harness::{self, StateHarness};
use agent_core::state::{Command, Reply};
use serde_json::json;

use crate::applied::limits::HubPermissions;
use crate::applied::plan::command_to_apply_bundle;
use crate::applied::{AppliedRecords, NamedDefinition};
use crate::desired::{Bundle, ItemKind};
use crate::node_tokens::{HubGrants, Planner, RequiredAccess};
use Access::{Read, Write};

type Item = (ItemKind, &'static str, &'static str);

const CONFIG_PREFIX_ITEM: Item = (ItemKind::Prefix, "config/", "");
const POINT_OF_SALE_POLICY: Item = (
    ItemKind::Policy,
    "pos",
    r#"{"Rules": "key_prefix \"sales/\" { policy = \"write\" } service \"pos\" { policy = \"write\" }"}"#,
);
const ADMIN_POLICY: Item = (ItemKind::Policy, "admin", r#"{"Rules": "acl = \"write\""}"#);
const TILL_SERVICE: Item = (ItemKind::Service, "till", r#"{"Nodes": {"role": "till"}, "Body": {}}"#);
const OFFICE_SERVICE: Item = (ItemKind::Service, "office", r#"{"Nodes": {"name": "office"}, "Body": {}}"#);
const POINT_OF_SALE_TEMPLATE: Item =
    (ItemKind::Template, "/pos", r#"{"Nodes": {"role": "till"}, "Body": ["pos", "absent"]}"#);
const ALL_ITEMS: [Item; 6] =
    [CONFIG_PREFIX_ITEM, POINT_OF_SALE_POLICY, ADMIN_POLICY, TILL_SERVICE, OFFICE_SERVICE, POINT_OF_SALE_TEMPLATE];

/// A simplified decoder for the definitions in these tests. A service needs write access only to its own name, and has
/// no proxy. The body of a template is just a JSON list of policy names.
fn decode(named: &NamedDefinition) -> Option<RequiredAccess> {
    Some(match named.kind {
        ItemKind::Service => RequiredAccess::Service { names: [named.name.clone()].into(), has_proxy: false },
        _ => RequiredAccess::Template { policies: serde_json::from_value(named.definition.body.clone()).ok()? },
    })
}

fn sample_token_request() -> NodeTokenRequest {
    let labels = [("role".to_owned(), "till".to_owned())].into();
    NodeTokenRequest {
        node: "Till-1".to_owned(),
        labels,
        dns_policy: String::new(),
        agent_token: true,
        hub_token: true,
    }
}

fn point_of_sale_purpose() -> NodeTokenPurpose {
    NodeTokenPurpose::Policy("pos".to_owned())
}

struct Site(StateHarness);

impl Site {
    fn new(items: &[Item]) -> Site {
        let mut site = Site(StateHarness::new());
        site.register_sample_node();
        site.apply(items);
        site
    }

    fn register_sample_node(&mut self) {
        self.0.register_successfully(test_harness::registration(test_harness::node("Till-1"), None, Vec::new()));
    }

    fn apply(&mut self, items: &[Item]) {
        let mut bundle = Bundle { revision: self.0.state.applied_revision() + 1, ..Bundle::default() };
        for (kind, name, content) in items {
            self.0.apply(Command::Documents(ops_to_put_single_chunk_blob(content.as_bytes(), 1)));
            bundle.items.insert((*kind, (*name).to_owned()), BlobRef::of(content.as_bytes()));
        }
        let command = command_to_apply_bundle(&self.0.state, "hub", &bundle, &HubPermissions::default());
        assert_eq!(self.0.apply(command.unwrap().unwrap()), Reply::Bool(true));
    }

    fn run_planner(&self, ops: impl Fn(Planner<'_>) -> Vec<DocumentOp>) -> Vec<DocumentOp> {
        ops(Planner { state: &self.0.state, grants: &HubGrants::of(&self.0.state, decode), now_ms: 1 })
    }

    fn write(&mut self, ops: Vec<DocumentOp>) {
        assert!(ops.is_empty() || self.0.apply(Command::Documents(ops)) == Reply::Bool(true));
    }

    fn plan_issuance(&self, needs: &NodeTokenRequest) -> Vec<DocumentOp> {
        self.run_planner(|planner| {
            let mut count = 0;
            planner.plan_issuance(needs, || {
                count += 1;
                format!("secret-{}-{count}", planner.state.index)
            })
        })
    }

    fn issue_tokens(&mut self, needs: &NodeTokenRequest) -> NodeTokens {
        self.write(self.plan_issuance(needs));
        assert_eq!(self.plan_issuance(needs), [], "a second request writes nothing");
        NodeTokens::for_node(&self.0.state, &needs.node)
    }

    fn reconcile_tokens(&mut self) {
        for node in nodes_with_tokens(&self.0.state) {
            self.write(self.run_planner(|planner| planner.plan_reconciliation(&node)));
            assert_eq!(
                self.run_planner(|planner| planner.plan_reconciliation(&node)),
                [],
                "a second pass writes nothing"
            );
        }
    }

    fn allows_at_time(&self, now_ms: u64, secret: Option<&str>, access: Access, resource: Resource<'_>) -> bool {
        let scope = TokenResolutionContext { datacenter: "shop".to_owned(), default: DefaultPolicy::Deny };
        let token = resolve(&self.0.state, secret.expect("the node has this token"), now_ms, &scope);
        token.is_some_and(|token| token.rights.allows(access, resource))
    }

    fn allows(&self, secret: Option<&str>, access: Access, resource: Resource<'_>) -> bool {
        self.allows_at_time(1, secret, access, resource)
    }
}

#[test]
fn each_node_token_grants_only_the_permissions_for_its_purpose() {
    let mut site = Site::new(&ALL_ITEMS);
    let tokens = site.issue_tokens(&NodeTokenRequest { dns_policy: "pos".to_owned(), ..sample_token_request() });
    assert_eq!(tokens.secrets().count(), 4, "no token for a policy that no template names, or that is absent");
    for (access, resource, expected) in [
        (Write, Resource::Node("Till-1"), [true, false, false, false]),
        (Write, Resource::Node("office"), [false; 4]),
        (Read, Resource::Key("lictor/plugins/redis"), [true, false, false, false]),
        (Read, Resource::Service("db"), [true, true, false, false]),
        (Write, Resource::Service("till"), [false, true, false, false]),
        (Write, Resource::Service("office"), [false; 4]),
        (Read, Resource::Key("config/currency"), [false, true, false, false]),
        (Write, Resource::Key("config/currency"), [false; 4]),
        (Read, Resource::Key("sales/1"), [false, false, false, true]),
        (Read, Resource::Service("pos"), [true; 4]),
        (Write, Resource::Service("pos"), [false, false, false, true]),
        (Read, Resource::Acl, [false; 4]),
    ] {
        let allowed = [NodeTokenPurpose::Agent, NodeTokenPurpose::Hub, NodeTokenPurpose::Dns, point_of_sale_purpose()]
            .map(|purpose| site.allows(tokens.get(&purpose), access, resource));
        assert_eq!(allowed, expected, "{access:?} {resource:?}");
    }
}

#[test]
fn a_node_gets_only_the_tokens_that_it_needs() {
    let mut site = Site::new(&[CONFIG_PREFIX_ITEM, TILL_SERVICE]);
    let configured = NodeTokenRequest {
        agent_token: false,
        hub_token: false,
        dns_policy: "dns".to_owned(),
        ..sample_token_request()
    };
    assert_eq!(site.issue_tokens(&configured), NodeTokens::default());
    let unselected = site.issue_tokens(&NodeTokenRequest { labels: Labels::new(), ..sample_token_request() });
    assert_eq!(unselected.secrets().collect::<Vec<_>>(), [unselected.get(&NodeTokenPurpose::Agent).unwrap()]);
    let without_template = site.issue_tokens(&sample_token_request());
    assert!(!site.allows(without_template.get(&NodeTokenPurpose::Hub), Read, Resource::Key("config/currency")));
}

#[test]
fn the_leader_deletes_a_node_token_that_the_revision_no_longer_grants() {
    let moved = (ItemKind::Template, "/pos", r#"{"Nodes": {"role": "office"}, "Body": ["pos"]}"#);
    for remaining in [&[POINT_OF_SALE_POLICY][..], &[POINT_OF_SALE_TEMPLATE], &[POINT_OF_SALE_POLICY, moved]] {
        let mut site = Site::new(&ALL_ITEMS);
        let tokens = site.issue_tokens(&sample_token_request());
        site.reconcile_tokens();
        assert_eq!(NodeTokens::for_node(&site.0.state, "till-1"), tokens);
        site.apply(remaining);
        site.reconcile_tokens();
        assert!(!site.allows(tokens.get(&NodeTokenPurpose::Hub), Write, Resource::Service("till")));
        site.apply(&ALL_ITEMS);
        assert_ne!(
            site.issue_tokens(&sample_token_request()).get(&point_of_sale_purpose()),
            tokens.get(&point_of_sale_purpose())
        );
        assert!(!site.allows(tokens.get(&point_of_sale_purpose()), Write, Resource::Key("sales/1")));
    }
}

#[test]
fn node_tokens_expire_only_after_the_node_has_left_the_catalog_for_days() {
    let mut site = Site::new(&ALL_ITEMS);
    let tokens = site.issue_tokens(&sample_token_request());
    let works_after_days = |site: &Site, days: u64| {
        site.allows_at_time(
            days * 24 * 3_600_000,
            tokens.get(&point_of_sale_purpose()),
            Write,
            Resource::Key("sales/1"),
        )
    };
    site.0.deregister("Till-1", None, None);
    site.reconcile_tokens();
    assert_eq!([2, 4].map(|days| works_after_days(&site, days)), [true, false]);
    assert_eq!(site.issue_tokens(&sample_token_request()), tokens);
    site.register_sample_node();
    site.reconcile_tokens();
    assert!(works_after_days(&site, 4));
}

#[test]
fn a_revoked_node_loses_its_tokens_and_gets_no_new_ones() {
    let mut site = Site::new(&ALL_ITEMS);
    let office = site.issue_tokens(&NodeTokenRequest { node: "office".to_owned(), ..sample_token_request() });
    site.issue_tokens(&sample_token_request());
    let in_flight = site.plan_issuance(&NodeTokenRequest { dns_policy: "pos".to_owned(), ..sample_token_request() });
    site.write(vec![revoke_node_op("till-1")]);
    assert_eq!(site.0.apply(Command::Documents(in_flight)), Reply::Bool(false));
    site.reconcile_tokens();
    assert_eq!(nodes_with_tokens(&site.0.state), ["office".to_owned()].into());
    assert_eq!(site.issue_tokens(&sample_token_request()), NodeTokens::default());
    assert_eq!(NodeTokens::for_node(&site.0.state, "office"), office);
}

#[test]
fn deleted_tokens_are_reissued_with_new_secrets() {
    let mut site = Site::new(&ALL_ITEMS);
    site.issue_tokens(&NodeTokenRequest { node: "office".to_owned(), ..sample_token_request() });
    let old = site.issue_tokens(&sample_token_request());
    site.write(delete_node_tokens_ops(&site.0.state, "TILL-1"));
    assert_eq!(nodes_with_tokens(&site.0.state), ["office".to_owned()].into());
    assert!(site.issue_tokens(&sample_token_request()).secrets().all(|new| old.secrets().all(|old| old != new)));
    site.write(delete_all_node_tokens_ops(&site.0.state));
    assert_eq!(nodes_with_tokens(&site.0.state), BTreeSet::new());
}

#[test]
fn the_token_for_hub_definitions_inherits_anonymous_permissions() {
    let mut site = Site::new(&ALL_ITEMS);
    let tokens = site.issue_tokens(&sample_token_request());
    let mut anonymous = Record::by_id(&site.0.state, Collection::AclToken, ANONYMOUS_ACCESSOR_ID).unwrap();
    for (identities, expected) in [(json!([{"ServiceName": "web"}]), true), (json!([]), false)] {
        anonymous.set("ServiceIdentities", identities);
        site.write(vec![DocumentOp::Put { document: Box::new(anonymous.to_document()), cas: None }]);
        site.reconcile_tokens();
        assert_eq!(site.allows(tokens.get(&NodeTokenPurpose::Hub), Write, Resource::Service("web")), expected);
    }
}

#[test]
fn node_tokens_do_not_disable_acl_bootstrap_and_cannot_be_updated_or_cloned() {
    let mut site = Site::new(&[]);
    site.issue_tokens(&sample_token_request());
    let state = &site.0.state;
    let id = accessor_id("till-1", &NodeTokenPurpose::Agent);
    assert_eq!(bootstrap_disabled_at_index(state), None);
    assert_eq!(agent_compat::go::uuid_error(&id), None);
    let request = TokenRequest { local: true, ..TokenRequest::default() };
    assert_eq!(token::update(state, &id, &request, 1).err(), Some(TokenError::NodeToken));
    let original = token::find(state, &id, 1).unwrap();
    assert_eq!(token::clone_token(original, "", 1, String::new).err(), Some(TokenError::NodeToken));
}

#[test]
fn an_auto_encrypt_certificate_cannot_obtain_node_tokens() {
    let client =
        |node: Option<&str>| Principal::Client { datacenter: "shop".to_owned(), node: node.map(str::to_owned) };
    assert_eq!(node_name_from_certificate(&client(Some("till")), &[]), Some("till"));
    assert_eq!(node_name_from_certificate(&client(Some("till")), &[AUTO_ENCRYPT_URI.to_owned()]), None);
    assert_eq!(node_name_from_certificate(&client(None), &[]), None);
    assert_eq!(node_name_from_certificate(&Principal::Anonymous, &[]), None);
}
