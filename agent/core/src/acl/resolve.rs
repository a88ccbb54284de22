//! Resolves a secret to its token's permissions.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::node_token;
use super::record::{ANONYMOUS_SECRET, MANAGEMENT_POLICY_ID, Record};
use super::rights::{DefaultPolicy, Permissions};
use super::rules::{Grant, ResourceKind, Rule, RuleSyntax, parse};
use super::templated::{NODE_TEMPLATE_NAME, SERVICE_TEMPLATE_NAME, rules_of};
use crate::digest::Digest;
use crate::state::State;
use crate::state::tables::{Collection, Index, UnixMs};
use crate::watch::Topic;

/// The datacenter's settings that affect how a token is resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenResolutionContext {
    /// The datacenter in which the token is used. Policies and identities that are restricted to other datacenters
    /// grant nothing.
    pub datacenter: String,
    /// The default policy, which applies if no rule matches.
    pub default: DefaultPolicy,
}

/// A resolved token and its permissions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedToken {
    /// The token's permissions.
    pub rights: Permissions,
    /// A fingerprint of the permissions. Two tokens have the same fingerprint only if their permissions are identical.
    pub mark: Digest,
    /// The accessor ID, which is not secret.
    pub accessor: String,
    /// The expiration time; zero if the token never expires.
    pub expires_ms: UnixMs,
    /// The index of the last change to the token, its roles or its policies. It is not serialized, because an index has
    /// no meaning in another cluster.
    #[serde(skip)]
    pub modify_index: Index,
}

impl ResolvedToken {
    /// Creates a resolved token that never expires.
    #[must_use]
    pub fn new(rules: Vec<Rule>, default: DefaultPolicy, accessor: &str) -> ResolvedToken {
        let rights = Permissions::new(rules, default);
        let mark = Digest::of(&postcard::to_vec(&rights).unwrap_or_default());
        ResolvedToken { rights, mark, accessor: accessor.to_owned(), expires_ms: 0, modify_index: 0 }
    }

    /// Returns the permissions that the down policy gives to a token that could not be resolved.
    #[must_use]
    pub fn from_down_policy(default: DefaultPolicy) -> ResolvedToken {
        ResolvedToken::new(Vec::new(), default, "")
    }

    /// Whether this token was created by [`ResolvedToken::from_down_policy`].
    #[must_use]
    pub fn is_from_down_policy(&self) -> bool {
        self.accessor.is_empty()
    }

    /// Whether the token could not be resolved and the down policy grants nothing.
    #[must_use]
    pub fn is_denied_by_down_policy(&self) -> bool {
        self.is_from_down_policy() && self.rights.denies_everything()
    }

    /// Whether the token has not expired.
    #[must_use]
    pub fn is_unexpired(&self, now_ms: UnixMs) -> bool {
        self.expires_ms == 0 || now_ms < self.expires_ms
    }
}

/// Returns the index of the last change to anything that permissions depend on.
#[must_use]
pub fn acl_state_index(state: &State) -> Index {
    state.last_permission_change_index()
}

/// Returns the topics that signal a change to a token's permissions. Without an accessor ID, the topics cover all
/// tokens.
#[must_use]
pub fn permission_change_topics(accessor: Option<&str>) -> [Topic; 3] {
    let token = accessor.map_or(Topic::documents(Collection::AclToken), |id| Topic::document(Collection::AclToken, id));
    [token, Topic::documents(Collection::AclRole), Topic::documents(Collection::AclPolicy)]
}

/// Resolves a secret to its token's permissions, or `None` if there is no such token. An empty secret selects the
/// anonymous token.
#[must_use]
pub fn resolve(state: &State, secret: &str, now_ms: UnixMs, place: &TokenResolutionContext) -> Option<ResolvedToken> {
    let secret = if secret.is_empty() { ANONYMOUS_SECRET } else { secret };
    let token = Record::by_name(state, Collection::AclToken, secret).filter(|token| token.is_unexpired(now_ms))?;
    let mut modify_index = token.modify_index;
    let resolved = match token_rules(state, &token, &place.datacenter, &mut modify_index) {
        Some(rules) => ResolvedToken::new(rules, place.default, &token.id),
        // Deny everything, because a rule that this version cannot parse may be a restriction.
        None => {
            let denied = management_rules().into_iter().map(|rule| Rule { grant: Grant::Deny, ..rule });
            ResolvedToken::new(denied.collect(), DefaultPolicy::Deny, &token.id)
        }
    };
    Some(ResolvedToken { expires_ms: token.expires_ms, modify_index, ..resolved })
}

/// Returns all rules of a token, or `None` if some rules cannot be parsed. Raises `modify_index` to the highest modify
/// index of the token's roles and policies.
fn token_rules(state: &State, token: &Record, datacenter: &str, modify_index: &mut Index) -> Option<Vec<Rule>> {
    match token.string_field("Type") {
        "" => {}
        "management" => return Some(management_rules()),
        _ => return parse(token.string_field("Rules"), RuleSyntax::Legacy).ok(),
    }
    let mut linked = |collection: Collection, id: &str| {
        *modify_index = state.document(collection, id).index.max(*modify_index);
        Record::by_id(state, collection, id)
    };
    let roles = token.string_list_field("Roles").filter_map(|id| linked(Collection::AclRole, id));
    let holders: Vec<Record> = roles.chain([token.clone()]).collect();
    let mut rules = node_token::embedded_rules(token)?;
    let policies: BTreeSet<&str> = holders.iter().flat_map(|holder| holder.string_list_field("Policies")).collect();
    for id in policies {
        if id == MANAGEMENT_POLICY_ID {
            rules.extend(management_rules());
        } else if let Some(policy) = linked(Collection::AclPolicy, id)
            && applies_in_datacenter(policy.list_field("Datacenters"), datacenter)
        {
            rules.extend(parse(policy.string_field("Rules"), RuleSyntax::Current).ok()?);
        }
    }
    let mut add = |template: &Value, name: &Value| {
        rules.extend(rules_of(template.as_str().unwrap_or_default(), name.as_str().unwrap_or_default()));
    };
    for holder in &holders {
        let here =
            |member: &str| holder.list_field(member).iter().filter(|one| link_applies_in_datacenter(one, datacenter));
        here("ServiceIdentities").for_each(|identity| add(&SERVICE_TEMPLATE_NAME.into(), &identity["ServiceName"]));
        here("TemplatedPolicies").for_each(|one| add(&one["TemplateName"], &one["TemplateVariables"]["Name"]));
        let nodes = holder.list_field("NodeIdentities").iter().filter(|identity| identity["Datacenter"] == datacenter);
        nodes.for_each(|identity| add(&NODE_TEMPLATE_NAME.into(), &identity["NodeName"]));
    }
    Some(rules)
}

/// Whether a service identity or templated policy applies in `datacenter`. Its `Datacenters` and `Datacenter` fields
/// can have any JSON type, because older records were stored before these fields were validated.
fn link_applies_in_datacenter(link: &Value, datacenter: &str) -> bool {
    ["Datacenters", "Datacenter"].into_iter().all(|field| match &link[field] {
        Value::Null => true,
        Value::Array(names) => applies_in_datacenter(names, datacenter),
        Value::String(name) => name.is_empty() || name == datacenter,
        Value::Bool(_) | Value::Number(_) | Value::Object(_) => false,
    })
}

fn applies_in_datacenter(named: &[Value], datacenter: &str) -> bool {
    named.is_empty() || named.iter().any(|named| named == datacenter)
}

/// Returns the rules that allow everything.
fn management_rules() -> Vec<Rule> {
    let whole = [
        ResourceKind::Acl,
        ResourceKind::Keyring,
        ResourceKind::Operator,
        ResourceKind::Mesh,
        ResourceKind::Peering,
        ResourceKind::Fleet,
        ResourceKind::Rollout,
        ResourceKind::Forward,
    ]
    .map(|kind| Rule::exact(kind, "", Grant::Write));
    let named = [
        ResourceKind::Agent,
        ResourceKind::Event,
        ResourceKind::Key,
        ResourceKind::Node,
        ResourceKind::Query,
        ResourceKind::Service,
        ResourceKind::Intention,
        ResourceKind::Session,
    ];
    whole.into_iter().chain(named.map(|kind| Rule::for_all_names(kind, Grant::Write))).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::record::ANONYMOUS_ACCESSOR_ID;
    use super::super::{Access, Resource};
    use super::*;
    use crate::state::command::DocumentOp;
    use crate::state::{Command, Proposal, Reply, apply};

    fn apply_command(state: &mut State, command: Command) {
        let index = state.index + 1;
        let reply = apply(state, index, &Proposal { id: 1, now_ms: 1, command }).reply;
        assert!(!matches!(reply, Reply::Refused(_) | Reply::Bool(false)), "{reply:?}");
    }

    fn store_acl_record(state: &mut State, collection: Collection, id: &str, name: &str, members: Value) {
        let mut record = Record::by_id(state, collection, id).unwrap_or(Record::new(collection, id, name));
        record.members = members.as_object().expect("an object").clone();
        record.expires_ms = if id == "t1" { 100 } else { 0 };
        apply_command(state, Command::Documents(vec![record.conditional_put_op()]));
    }

    fn resolution_context(default: DefaultPolicy) -> TokenResolutionContext {
        TokenResolutionContext { datacenter: "dc1".to_owned(), default }
    }

    #[test]
    fn a_token_has_the_rules_of_its_policies_roles_and_identities() {
        let mut state = State::default();
        store_acl_record(
            &mut state,
            Collection::AclPolicy,
            "p1",
            "p1",
            json!({"Rules": "key \"a\" { policy = \"read\" }"}),
        );
        store_acl_record(
            &mut state,
            Collection::AclPolicy,
            "p2",
            "p2",
            json!({"Rules": "operator = \"write\"", "Datacenters": ["dc9"]}),
        );
        store_acl_record(&mut state, Collection::AclRole, "r1", "r1", json!({"Policies": ["p1", "p2", "gone"]}));
        let token = json!({
            "Roles": ["r1", "gone"],
            "ServiceIdentities": [{"ServiceName": "web"}, {"ServiceName": "far", "Datacenters": ["dc9"]}],
            "NodeIdentities": [{"NodeName": "n1", "Datacenter": "dc1"}, {"NodeName": "n2", "Datacenter": "dc2"}],
        });
        store_acl_record(&mut state, Collection::AclToken, "t1", "secret", token);
        let resolved = resolve(&state, "secret", 99, &resolution_context(DefaultPolicy::Deny)).expect("it is there");
        for (access, resource, expected) in [
            (Access::Read, Resource::Key("a"), true),
            (Access::Write, Resource::Key("a"), false),
            (Access::Write, Resource::Operator, false),
            (Access::Write, Resource::Service("web"), true),
            (Access::Write, Resource::Service("web-sidecar-proxy"), true),
            (Access::Write, Resource::Service("far"), false),
            (Access::Read, Resource::Service("db"), true),
            (Access::Write, Resource::Node("n1"), true),
            (Access::Write, Resource::Node("n2"), false),
        ] {
            assert_eq!(resolved.rights.allows(access, resource), expected, "{access:?} {resource:?}");
        }
        assert_eq!((resolved.accessor.as_str(), resolved.expires_ms), ("t1", 100));
        assert_eq!(resolve(&state, "secret", 100, &resolution_context(DefaultPolicy::Deny)), None, "it has expired");
        assert_eq!(
            resolve(&state, "t1", 99, &resolution_context(DefaultPolicy::Deny)),
            None,
            "an accessor is no secret"
        );
        assert_eq!(acl_state_index(&state), state.index);
    }

    #[test]
    fn a_malformed_datacenter_restriction_is_still_enforced() {
        for (field, value, expected) in [
            ("Datacenters", json!("dc1"), true),
            ("Datacenters", json!("dc2"), false),
            ("Datacenters", json!(null), true),
            ("Datacenters", json!([]), true),
            ("Datacenters", json!({"dc1": true}), false),
            ("Datacenters", json!(1), false),
            ("Datacenter", json!("dc1"), true),
            ("Datacenter", json!("dc2"), false),
            ("Datacenter", json!(true), false),
        ] {
            let mut state = State::default();
            let token = json!({
                "ServiceIdentities": [{"ServiceName": "web", field: value}],
                "TemplatedPolicies": [{"TemplateName": SERVICE_TEMPLATE_NAME, "TemplateVariables": {"Name": "db"}, field: value}],
            });
            store_acl_record(&mut state, Collection::AclToken, "t", "secret", token);
            let rights = resolve(&state, "secret", 1, &resolution_context(DefaultPolicy::Deny)).unwrap().rights;
            let allowed = ["web", "db"].map(|name| rights.allows(Access::Write, Resource::Service(name)));
            assert_eq!(allowed, [expected; 2], "{field}: {value}");
        }
    }

    #[test]
    fn an_empty_secret_resolves_to_the_anonymous_token() {
        let mut state = State::default();
        for (default, expected) in [(DefaultPolicy::Allow, true), (DefaultPolicy::Deny, false)] {
            let resolved = resolve(&state, "", 1, &resolution_context(default)).expect("it is built in");
            assert_eq!(resolved.rights.allows(Access::Write, Resource::Key("a")), expected);
        }
        store_acl_record(
            &mut state,
            Collection::AclPolicy,
            "p1",
            "p1",
            json!({"Rules": "key \"a\" { policy = \"write\" }"}),
        );
        store_acl_record(&mut state, Collection::AclToken, ANONYMOUS_ACCESSOR_ID, "", json!({"Policies": ["p1"]}));
        for secret in ["", ANONYMOUS_SECRET] {
            let resolved = resolve(&state, secret, 1, &resolution_context(DefaultPolicy::Deny)).expect("it is there");
            assert!(resolved.rights.allows(Access::Write, Resource::Key("a")));
        }
    }

    #[test]
    fn legacy_management_and_client_tokens_keep_their_permissions() {
        let rights = Permissions::new(management_rules(), DefaultPolicy::Deny);
        let mut state = State::default();
        let built_in = Record::by_id(&state, Collection::AclPolicy, MANAGEMENT_POLICY_ID).expect("it is built in");
        let mut read = parse(built_in.string_field("Rules"), RuleSyntax::Current).expect("they are right");
        // This test compares `management_rules` with the parsed text of the built-in management policy. The text has no
        // rules for these 4 kinds, because its `operator` and `acl` rules imply them. Add them here so that both sides
        // match.
        //
        // `management_rules` lists them explicitly because a token can have a second policy. That policy's rule, such
        // as `mesh = "read"`, would override a permission that is merely implied.
        read.extend(
            [ResourceKind::Mesh, ResourceKind::Peering, ResourceKind::Fleet, ResourceKind::Rollout]
                .map(|kind| Rule::exact(kind, "", Grant::Write)),
        );
        // Add a `forward` rule too. `management_rules` has one, but the policy text does not, because it matches
        // Consul, and Consul has no `forward` rules.
        read.push(Rule::exact(ResourceKind::Forward, "", Grant::Write));
        assert_eq!(rights, Permissions::new(read, DefaultPolicy::Deny), "what people read is what holds");
        store_acl_record(&mut state, Collection::AclToken, "a", "old", json!({"Type": "management"}));
        let rules = json!({"Type": "client", "Rules": "key \"a\" { policy = \"read\" }"});
        store_acl_record(&mut state, Collection::AclToken, "b", "older", rules);
        let may_read = |secret: &str, key: &str| {
            let resolved = resolve(&state, secret, 1, &resolution_context(DefaultPolicy::Deny)).expect("it is there");
            resolved.rights.allows(Access::Read, Resource::Key(key))
        };
        assert_eq!([("old", "x"), ("older", "ab"), ("older", "x")].map(|(a, b)| may_read(a, b)), [true, true, false]);
    }

    #[test]
    fn a_token_with_an_unparsable_policy_is_denied_all_access() {
        let mut state = State::default();
        store_acl_record(
            &mut state,
            Collection::AclPolicy,
            "p1",
            "p1",
            json!({"Rules": "key \"a\" { policy = \"read\" }"}),
        );
        store_acl_record(
            &mut state,
            Collection::AclPolicy,
            "p2",
            "p2",
            json!({"Rules": "key \"a\" { policy = \"never\" }"}),
        );
        store_acl_record(&mut state, Collection::AclToken, "t", "secret", json!({"Policies": ["p1", "p2"]}));
        assert!(
            resolve(&state, "secret", 1, &resolution_context(DefaultPolicy::Allow)).unwrap().rights.denies_everything()
        );
    }

    #[test]
    fn the_modify_index_of_a_resolved_token_is_not_affected_by_unrelated_policies() {
        let mut state = State::default();
        let index =
            |state: &State| resolve(state, "secret", 1, &resolution_context(DefaultPolicy::Deny)).unwrap().modify_index;
        store_acl_record(&mut state, Collection::AclToken, "t", "secret", json!({"Roles": ["r"]}));
        store_acl_record(&mut state, Collection::AclRole, "r", "r", json!({"Policies": ["p"]}));
        store_acl_record(&mut state, Collection::AclPolicy, "p", "p", json!({}));
        store_acl_record(&mut state, Collection::AclPolicy, "other", "other", json!({}));
        assert_eq!(index(&state), 3);
        let delete = DocumentOp::Delete { collection: Collection::AclPolicy, id: "p".into(), cas: None };
        apply_command(&mut state, Command::Documents(vec![delete]));
        assert_eq!(index(&state), 5);
    }

    #[test]
    fn the_down_policy_decides_whether_a_failed_token_lookup_is_denied() {
        assert!(ResolvedToken::from_down_policy(DefaultPolicy::Deny).is_denied_by_down_policy());
        assert!(!ResolvedToken::from_down_policy(DefaultPolicy::Allow).is_denied_by_down_policy());
        assert!(!ResolvedToken::new(Vec::new(), DefaultPolicy::Deny, "accessor").is_denied_by_down_policy());
    }
}
