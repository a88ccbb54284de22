//! Issues tokens at a site, and checks what they permit.

use serde_json::json;

use super::*;
use crate::acl::enforcement::index_when_bootstrap_was_disabled;
use crate::acl::record::ANONYMOUS_ID;
use crate::acl::resolve::{TokenResolutionContext, resolve};
use crate::acl::token::{self, TokenError, TokenRequest};
use crate::acl::{Access, Default as DefaultPolicy, Resource};
use crate::ca::enrollment::revoke_node_op;
use crate::fleet::applied::NamedDefinition;
use crate::fleet::applied::limits::HubPermissions;
use crate::fleet::applied::plan::apply_bundle_command;
use crate::fleet::blob::{BlobRef, put_single_chunk_blob};
use crate::fleet::desired::{Bundle, ItemKind};
use crate::state::trial::{self, StateHarness};
use crate::state::{Command, Reply};

use Access::{Read, Write};

type Item = (ItemKind, &'static str, &'static str);

const CONFIG_KEY_PREFIX: Item = (ItemKind::Prefix, "config/", "");
const POS_POLICY: Item = (
    ItemKind::Policy,
    "pos",
    r#"{"Rules": "key_prefix \"sales/\" { policy = \"write\" } service \"pos\" { policy = \"write\" }"}"#,
);
const ADMIN_POLICY: Item = (ItemKind::Policy, "admin", r#"{"Rules": "acl = \"write\""}"#);
const TILL_SERVICE: Item = (ItemKind::Service, "till", r#"{"Nodes": {"role": "till"}, "Body": {}}"#);
const OFFICE_SERVICE: Item = (ItemKind::Service, "office", r#"{"Nodes": {"name": "office"}, "Body": {}}"#);
const POS_TEMPLATE: Item = (ItemKind::Template, "/pos", r#"{"Nodes": {"role": "till"}, "Body": ["pos", "absent"]}"#);
const ALL_ITEMS: [Item; 6] = [CONFIG_KEY_PREFIX, POS_POLICY, ADMIN_POLICY, TILL_SERVICE, OFFICE_SERVICE, POS_TEMPLATE];

/// Decodes the simplified definitions of these tests.
fn decode(named: &NamedDefinition) -> Option<DefinitionRequirements> {
    Some(match named.kind {
        ItemKind::Service => DefinitionRequirements::Service { names: [named.name.clone()].into(), has_proxy: false },
        _ => DefinitionRequirements::Template { policies: serde_json::from_value(named.definition.body.clone()).ok()? },
    })
}

fn till() -> Needs {
    let labels = [("role".to_owned(), "till".to_owned())].into();
    Needs { node: "Till-1".to_owned(), labels, dns_policy: String::new(), agent_token: true, hub_token: true }
}

fn pos() -> Purpose {
    Purpose::Policy("pos".to_owned())
}

struct Site(StateHarness);

impl Site {
    fn new(items: &[Item]) -> Site {
        let mut site = Site(StateHarness::new());
        site.register_till();
        site.apply(items);
        site
    }

    fn register_till(&mut self) {
        self.0.register_successfully(trial::registration(trial::node("Till-1"), None, Vec::new()));
    }

    fn apply(&mut self, items: &[Item]) {
        let mut bundle = Bundle { revision: self.0.state.applied_revision() + 1, ..Bundle::default() };
        for (kind, name, content) in items {
            self.0.apply(Command::Documents(put_single_chunk_blob(content.as_bytes(), 1)));
            bundle.items.insert((*kind, (*name).to_owned()), BlobRef::of(content.as_bytes()));
        }
        let command = apply_bundle_command(&self.0.state, "hub", &bundle, &HubPermissions::default());
        assert_eq!(self.0.apply(command.unwrap().unwrap()), Reply::Bool(true));
    }

    fn plan(&self, ops: impl Fn(Planner<'_>) -> Vec<DocumentOp>) -> Vec<DocumentOp> {
        ops(Planner { state: &self.0.state, grants: &HubGrants::of(&self.0.state, decode), now_ms: 1 })
    }

    fn write(&mut self, ops: Vec<DocumentOp>) {
        assert!(ops.is_empty() || self.0.apply(Command::Documents(ops)) == Reply::Bool(true));
    }

    fn issue_ops(&self, needs: &Needs) -> Vec<DocumentOp> {
        self.plan(|planner| {
            let mut count = 0;
            planner.issue_ops(needs, || {
                count += 1;
                format!("secret-{}-{count}", planner.state.index)
            })
        })
    }

    fn issue(&mut self, needs: &Needs) -> NodeTokens {
        self.write(self.issue_ops(needs));
        assert_eq!(self.issue_ops(needs), [], "a second request writes nothing");
        NodeTokens::of(&self.0.state, &needs.node)
    }

    fn upkeep(&mut self) {
        for node in holders(&self.0.state) {
            self.write(self.plan(|planner| planner.upkeep_ops(&node)));
            assert_eq!(self.plan(|planner| planner.upkeep_ops(&node)), [], "a second pass writes nothing");
        }
    }

    fn allows_at(&self, now_ms: u64, secret: Option<&str>, access: Access, resource: Resource<'_>) -> bool {
        let scope = TokenResolutionContext { datacenter: "shop".to_owned(), default: DefaultPolicy::Deny };
        let token = resolve(&self.0.state, secret.expect("the node has this token"), now_ms, &scope);
        token.is_some_and(|token| token.rights.allows(access, resource))
    }

    fn allows(&self, secret: Option<&str>, access: Access, resource: Resource<'_>) -> bool {
        self.allows_at(1, secret, access, resource)
    }
}

#[test]
fn each_token_grants_only_the_permissions_for_its_purpose() {
    let mut site = Site::new(&ALL_ITEMS);
    let tokens = site.issue(&Needs { dns_policy: "pos".to_owned(), ..till() });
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
        let allowed = [Purpose::Agent, Purpose::Hub, Purpose::Dns, pos()]
            .map(|purpose| site.allows(tokens.get(&purpose), access, resource));
        assert_eq!(allowed, expected, "{access:?} {resource:?}");
    }
}

#[test]
fn a_node_gets_only_the_tokens_that_it_needs() {
    let mut site = Site::new(&[CONFIG_KEY_PREFIX, TILL_SERVICE]);
    let configured = Needs { agent_token: false, hub_token: false, dns_policy: "dns".to_owned(), ..till() };
    assert_eq!(site.issue(&configured), NodeTokens::default());
    let unselected = site.issue(&Needs { labels: Labels::new(), ..till() });
    assert_eq!(unselected.secrets().collect::<Vec<_>>(), [unselected.get(&Purpose::Agent).unwrap()]);
    let without_template = site.issue(&till());
    assert!(!site.allows(without_template.get(&Purpose::Hub), Read, Resource::Key("config/currency")));
}

#[test]
fn the_leader_deletes_the_token_of_an_absent_node_if_the_template_or_policy_no_longer_applies() {
    let moved = (ItemKind::Template, "/pos", r#"{"Nodes": {"role": "office"}, "Body": ["pos"]}"#);
    for remaining in [&[POS_POLICY][..], &[POS_TEMPLATE], &[POS_POLICY, moved]] {
        let mut site = Site::new(&ALL_ITEMS);
        let tokens = site.issue(&till());
        site.upkeep();
        assert_eq!(NodeTokens::of(&site.0.state, "till-1"), tokens);
        site.apply(remaining);
        site.upkeep();
        assert!(!site.allows(tokens.get(&Purpose::Hub), Write, Resource::Service("till")));
        site.apply(&ALL_ITEMS);
        assert_ne!(site.issue(&till()).get(&pos()), tokens.get(&pos()));
        assert!(!site.allows(tokens.get(&pos()), Write, Resource::Key("sales/1")));
    }
}

#[test]
fn tokens_expire_only_if_the_node_is_absent_from_the_catalog_for_several_days() {
    let mut site = Site::new(&ALL_ITEMS);
    let tokens = site.issue(&till());
    let works_after_days = |site: &Site, days: u64| {
        site.allows_at(days * 24 * 3_600_000, tokens.get(&pos()), Write, Resource::Key("sales/1"))
    };
    site.0.deregister("Till-1", None, None);
    site.upkeep();
    assert_eq!([2, 4].map(|days| works_after_days(&site, days)), [true, false]);
    assert_eq!(site.issue(&till()), tokens);
    site.register_till();
    site.upkeep();
    assert!(works_after_days(&site, 4));
}

#[test]
fn a_revoked_node_loses_its_tokens_and_gets_no_new_ones() {
    let mut site = Site::new(&ALL_ITEMS);
    let office = site.issue(&Needs { node: "office".to_owned(), ..till() });
    site.issue(&till());
    let in_flight = site.issue_ops(&Needs { dns_policy: "pos".to_owned(), ..till() });
    site.write(vec![revoke_node_op("till-1")]);
    assert_eq!(site.0.apply(Command::Documents(in_flight)), Reply::Bool(false));
    site.upkeep();
    assert_eq!(holders(&site.0.state), ["office".to_owned()].into());
    assert_eq!(site.issue(&till()), NodeTokens::default());
    assert_eq!(NodeTokens::of(&site.0.state, "office"), office);
}

#[test]
fn deleted_tokens_are_reissued_with_new_secrets() {
    let mut site = Site::new(&ALL_ITEMS);
    site.issue(&Needs { node: "office".to_owned(), ..till() });
    let old = site.issue(&till());
    site.write(delete_ops(&site.0.state, "TILL-1"));
    assert_eq!(holders(&site.0.state), ["office".to_owned()].into());
    assert!(site.issue(&till()).secrets().all(|new| old.secrets().all(|old| old != new)));
    site.write(delete_all_ops(&site.0.state));
    assert_eq!(holders(&site.0.state), BTreeSet::new());
}

#[test]
fn the_token_for_hub_definitions_inherits_the_permissions_of_the_anonymous_token() {
    let mut site = Site::new(&ALL_ITEMS);
    let tokens = site.issue(&till());
    let mut anonymous = Record::by_id(&site.0.state, Collection::AclToken, ANONYMOUS_ID).unwrap();
    for (identities, expected) in [(json!([{"ServiceName": "web"}]), true), (json!([]), false)] {
        anonymous.set("ServiceIdentities", identities);
        site.write(vec![DocumentOp::Put { document: Box::new(anonymous.document()), cas: None }]);
        site.upkeep();
        assert_eq!(site.allows(tokens.get(&Purpose::Hub), Write, Resource::Service("web")), expected);
    }
}

#[test]
fn node_tokens_do_not_disable_acl_bootstrap_and_cannot_be_updated_or_cloned() {
    let mut site = Site::new(&[]);
    site.issue(&till());
    let (state, id) = (&site.0.state, accessor_id("till-1", &Purpose::Agent));
    assert_eq!(index_when_bootstrap_was_disabled(state), None);
    assert_eq!(agent_compat::go::uuid_error(&id), None);
    let request = TokenRequest { local: true, ..TokenRequest::default() };
    assert_eq!(token::update(state, &id, &request, 1).err(), Some(TokenError::NodeToken));
    let original = token::find(state, &id, 1).unwrap();
    assert_eq!(token::clone(original, "", 1, String::new).err(), Some(TokenError::NodeToken));
}

#[test]
fn a_certificate_yields_tokens_only_if_it_names_a_node_and_is_not_from_auto_encrypt() {
    let client =
        |node: Option<&str>| Principal::Client { datacenter: "shop".to_owned(), node: node.map(str::to_owned) };
    assert_eq!(certified_node(&client(Some("till")), &[]), Some("till"));
    assert_eq!(certified_node(&client(Some("till")), &[AUTO_ENCRYPT_URI.to_owned()]), None);
    assert_eq!(certified_node(&client(None), &[]), None);
    assert_eq!(certified_node(&Principal::Anonymous, &[]), None);
}
