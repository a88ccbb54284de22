//! Decides which items of a revision a token without `acl:write` may read or change.
//!
//! A site applies a revision with the site's own privileges, not the token's. The `fleet` ACL rule therefore allows a
//! change only if the token also has the permissions that the changed items need. Revisions are compared without regard
//! to which sites exist, because more sites can join later.

use std::collections::{BTreeMap, BTreeSet};

use agent_core::acl::node_token::POLICY_TOKEN_FUNCTION_NAME;
use agent_core::acl::{Access, Permissions, Resource};
use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::blob::BlobRef;
use agent_core::state::plugin::plugin_version_key;
use agent_fleet_records::desired::plan::changed_assignments;
use agent_fleet_records::desired::{Assignment, Item, ItemKind, Revision, RevisionRecords};

/// A permission that a token needs to read or change an item of a revision.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum RequiredPermission {
    #[error("read on the key {0:?}")]
    ReadKey(String),
    #[error("write on the key {0:?}")]
    WriteKey(String),
    #[error("write on all keys below {0:?}")]
    WriteKeyPrefix(String),
    #[error("write on the service {0:?}")]
    WriteService(String),
    #[error("read on the query {0:?}")]
    ReadQuery(String),
    #[error("write on the query {0:?}")]
    WriteQuery(String),
    #[error("read on all keys")]
    ReadAllKeys,
    #[error("read on all services")]
    ReadAllServices,
    #[error("write on all services")]
    WriteAllServices,
    #[error("write on all nodes")]
    WriteAllNodes,
    #[error("acl = \"read\"")]
    ReadAcls,
    #[error("acl = \"write\"")]
    WriteAcls,
}

impl RequiredPermission {
    fn is_met_by(&self, token: &Permissions) -> bool {
        match self {
            RequiredPermission::ReadKey(key) => token.allows(Access::Read, Resource::Key(key)),
            RequiredPermission::WriteKey(key) => token.allows(Access::Write, Resource::Key(key)),
            RequiredPermission::WriteKeyPrefix(prefix) => token.allows(Access::Write, Resource::KeyPrefix(prefix)),
            RequiredPermission::WriteService(name) => token.allows(Access::Write, Resource::Service(name)),
            RequiredPermission::ReadQuery(name) => token.allows(Access::Read, Resource::Query(name)),
            RequiredPermission::WriteQuery(name) => token.allows(Access::Write, Resource::Query(name)),
            RequiredPermission::ReadAllKeys => token.allows_all_names(Access::Read, |name| Resource::Key(name)),
            RequiredPermission::ReadAllServices => token.allows_all_names(Access::Read, |name| Resource::Service(name)),
            RequiredPermission::WriteAllServices => {
                token.allows_all_names(Access::Write, |name| Resource::Service(name))
            }
            RequiredPermission::WriteAllNodes => token.allows_all_names(Access::Write, |name| Resource::Node(name)),
            RequiredPermission::ReadAcls => token.allows(Access::Read, Resource::Acl),
            RequiredPermission::WriteAcls => token.allows(Access::Write, Resource::Acl),
        }
    }
}

/// Why a token may not store or roll out a revision.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum ItemAccessError {
    #[error("changing the {} {name:?} needs {need}", .kind.name())]
    Change { kind: ItemKind, name: String, need: RequiredPermission },
    #[error(
        "the {} {name:?} has the same content as a stored item that the token may not read: grant read access to that \
        item, or change the content",
        .kind.name()
    )]
    CopiedContent { kind: ItemKind, name: String },
}

/// Authorizes one token's access to the items of revisions, such as keys, policies and templates.
pub struct RevisionItemAuthorizer<'a> {
    /// The hub's state, which has the content of the items.
    pub state: &'a State,
    /// The token's permissions.
    pub token: &'a Permissions,
    /// Returns the permissions that are required by a service or check definition, given the item's kind and content.
    /// The caller supplies this function, because this crate cannot decode definitions.
    pub definition_needs: fn(ItemKind, &[u8]) -> Vec<RequiredPermission>,
}

impl RevisionItemAuthorizer<'_> {
    /// Authorizes the replacement of one revision with another.
    ///
    /// # Errors
    /// The first changed item for which the token lacks a permission.
    pub fn authorize_change(&self, old: &Revision, new: &Revision) -> Result<(), ItemAccessError> {
        changed_items(old, new).try_for_each(|item| match self.missing_permission(item, Access::Write) {
            Some(need) => Err(ItemAccessError::Change { kind: item.kind, name: item.name.clone(), need }),
            None => Ok(()),
        })
    }

    /// Checks that the token may read the stored content that the revision `new` refers to.
    ///
    /// Items refer to their content by digest. Without this check, a token could put the digest of a secret into one of
    /// its own items, and then read the secret there.
    ///
    /// # Errors
    /// A new item refers to stored content that appears only in items that the token cannot read. The error names the
    /// first such new item.
    pub fn authorize_content_references(&self, new: &Revision) -> Result<(), ItemAccessError> {
        let mut new_items: BTreeSet<_> =
            new.items().map(|item| (item.content.digest, item.kind, item.name.clone())).collect();
        let wanted: BTreeSet<Digest> = new.items().map(|item| item.content.digest).collect();
        let mut is_readable = BTreeMap::new();
        for revision in self.stored_revisions() {
            for item in revision.items().filter(|item| wanted.contains(&item.content.digest)) {
                new_items.remove(&(item.content.digest, item.kind, item.name.clone()));
                let known = is_readable.entry(item.content.digest).or_insert(false);
                *known = *known || self.may_read(item);
            }
        }
        match new_items.into_iter().find(|(digest, ..)| is_readable.get(digest) == Some(&false)) {
            Some((_, kind, name)) => Err(ItemAccessError::CopiedContent { kind, name }),
            None => Ok(()),
        }
    }

    /// Whether some stored revision has an item with this `digest` that the token may read.
    pub fn may_read_content(&self, digest: &Digest) -> bool {
        let is_readable_copy = |item: &Item| item.content.digest == *digest && self.may_read(item);
        self.stored_revisions().any(|revision| revision.items().any(is_readable_copy))
    }

    /// Decodes the stored revisions, newest first.
    fn stored_revisions(&self) -> impl Iterator<Item = Revision> {
        self.state.revision_headers().into_iter().rev().filter_map(|header| self.state.revision(header.id))
    }

    fn may_read(&self, item: &Item) -> bool {
        item.content.size == 0 || self.missing_permission(item, Access::Read).is_none()
    }

    /// Whether the template in `content` might call `policyToken`. That function renders an ACL token for one of the
    /// hub's policies, and thereby exposes the token on the nodes.
    fn might_expose_acl_token(&self, content: &BlobRef) -> bool {
        // Parse and re-encode the JSON before searching it, because an escape sequence could hide the name
        // `policyToken`.
        let json = self.state.blob(content).and_then(|bytes| serde_json::from_slice::<serde_json::Value>(&bytes).ok());
        json.is_none_or(|json| json.to_string().contains(POLICY_TOKEN_FUNCTION_NAME))
    }

    /// Returns the first permission that the token lacks for reading or writing the item, if any. Reading a definition
    /// needs the same permissions as changing it, because definitions can contain credentials.
    fn missing_permission(&self, Item { kind, name, content }: &Item, access: Access) -> Option<RequiredPermission> {
        let needs = match (kind, access) {
            (ItemKind::Prefix, _) => vec![RequiredPermission::WriteKeyPrefix(name.clone())],
            (ItemKind::Key, Access::Write) => vec![RequiredPermission::WriteKey(name.clone())],
            (ItemKind::Key, _) => vec![RequiredPermission::ReadKey(name.clone())],
            (ItemKind::Policy, Access::Write) => vec![RequiredPermission::WriteAcls],
            (ItemKind::Policy, _) => vec![RequiredPermission::ReadAcls],
            (ItemKind::Query, Access::Write) => vec![RequiredPermission::WriteQuery(name.clone())],
            (ItemKind::Query, _) => vec![RequiredPermission::ReadQuery(name.clone())],
            (ItemKind::Plugin | ItemKind::PluginFile | ItemKind::PluginSignature, _) => {
                vec![RequiredPermission::WriteKey(plugin_version_key(name))]
            }
            (ItemKind::Template, Access::Write) if self.might_expose_acl_token(content) => {
                vec![RequiredPermission::WriteAcls]
            }
            // A template reads keys and services with the node's token, writes a file on the node, and runs a command
            // there. It therefore needs these broad permissions.
            (ItemKind::Template, _) => vec![
                RequiredPermission::ReadAllKeys,
                RequiredPermission::ReadAllServices,
                RequiredPermission::WriteAllNodes,
            ],
            (ItemKind::Service | ItemKind::Check, _) => match self.state.blob(content) {
                Some(bytes) => (self.definition_needs)(*kind, &bytes),
                None => vec![RequiredPermission::WriteAcls],
            },
        };
        needs.into_iter().find(|need| !need.is_met_by(self.token))
    }
}

/// Whether replacing one revision with another can change an ACL policy at some site.
pub fn has_policy_changes(old: &Revision, new: &Revision) -> bool {
    changed_items(old, new).any(|item| item.kind == ItemKind::Policy)
}

/// Finds the items that can differ between `old` and `new` at some site.
///
/// Several assignments can define an item with the same kind and name, such as a default and an override. If one of
/// these definitions changes, all of them are returned, from both revisions. For example, if the override is removed,
/// sites start to use the default, although the default itself has not changed.
fn changed_items<'a>(old: &'a Revision, new: &'a Revision) -> impl Iterator<Item = &'a Item> {
    let mut changed = BTreeSet::new();
    for pair in changed_assignments(old, new) {
        let [before, after] = pair.map(item_versions);
        let differing: Vec<_> = match pair {
            [Some(old), Some(new)]
                if (old.tier, &old.sites, &old.datacenters) == (new.tier, &new.sites, &new.datacenters) =>
            {
                before.symmetric_difference(&after).collect()
            }
            _ => before.union(&after).collect(),
        };
        changed.extend(differing.into_iter().map(|(kind, name, ..)| (*kind, *name)));
    }
    old.items().chain(new.items()).filter(move |item| changed.contains(&(item.kind, item.name.as_str())))
}

/// Returns the kind, name and digest of each item, and whether its placeholders are expanded.
fn item_versions(assignment: Option<&Assignment>) -> BTreeSet<(ItemKind, &str, Digest, bool)> {
    let Some(assignment) = assignment else { return BTreeSet::new() };
    let items = assignment.items.iter();
    items
        .map(|item| (item.kind, item.name.as_str(), item.content.digest, assignment.has_placeholders_in(item)))
        .collect()
}

#[cfg(test)]
mod tests {
    use agent_core::acl::DefaultPolicy;
    use agent_core::acl::rules::{RuleSyntax, parse};
    use agent_core::labels::Labels;
    use agent_core::state::Command;
    use agent_core::state::blob::ops_to_put_single_chunk_blob;
    use agent_core::state::tables::DocumentOp;
    use agent_core::state::test_harness::StateHarness;
    use agent_fleet_records::desired::{AssignmentTier, ExpandedItem};

    use super::*;

    const APP_KEYS_WRITE_RULE: &str = r#"key_prefix "app/" { policy = "write" }"#;
    const PLAIN_TEMPLATE: &str = r#"{"Body": {"contents": "text"}}"#;
    const POLICY_TOKEN_TEMPLATE: &str = r#"{"Body": {"contents": "{{ \u0070olicyToken `admin` }}"}}"#;

    fn assignment(name: &str, items: &[(ItemKind, &str, &str)]) -> Assignment {
        let item = |(kind, name, content): &(ItemKind, &str, &str)| Item {
            kind: *kind,
            name: (*name).to_owned(),
            content: BlobRef::of(content.as_bytes()),
        };
        Assignment { name: name.to_owned(), items: items.iter().map(item).collect(), ..Assignment::default() }
    }

    /// Runs `work` for a token with these rules, at a hub that has stored `stored`.
    fn with_authorizer<T>(rules: &str, stored: &Revision, work: impl FnOnce(RevisionItemAuthorizer<'_>) -> T) -> T {
        let mut hub = StateHarness::new();
        let put = |document| DocumentOp::Put { document: Box::new(document), cas: None };
        hub.apply(Command::Documents(stored.documents().into_iter().map(put).collect()));
        for template in [PLAIN_TEMPLATE, POLICY_TOKEN_TEMPLATE] {
            hub.apply(Command::Documents(ops_to_put_single_chunk_blob(template.as_bytes(), 1)));
        }
        let token = Permissions::new(parse(rules, RuleSyntax::Current).unwrap(), DefaultPolicy::Deny);
        work(RevisionItemAuthorizer { state: &hub.state, token: &token, definition_needs: |_, _| Vec::new() })
    }

    fn missing_permission(rules: &str, old: Vec<Assignment>, new: Vec<Assignment>) -> Option<RequiredPermission> {
        let old = Revision::new(1, old);
        let new = Revision::new(2, new);
        match with_authorizer(rules, &old, |authorizer| authorizer.authorize_change(&old, &new)) {
            Err(ItemAccessError::Change { need, .. }) => Some(need),
            _ => None,
        }
    }

    #[test]
    fn a_new_revision_requires_permissions_only_for_the_items_that_it_changes() {
        let with =
            |value, rules| vec![assignment("all", &[(ItemKind::Key, "app/a", value), (ItemKind::Policy, "p", rules)])];
        assert_eq!(missing_permission(APP_KEYS_WRITE_RULE, with("1", "old"), with("2", "old")), None);
        assert_eq!(
            missing_permission("", with("1", "old"), with("2", "old")),
            Some(RequiredPermission::WriteKey("app/a".into()))
        );
        assert_eq!(
            missing_permission(APP_KEYS_WRITE_RULE, with("1", "old"), with("1", "new")),
            Some(RequiredPermission::WriteAcls)
        );
    }

    #[test]
    fn changing_which_sites_get_a_policy_requires_acl_write() {
        let old = assignment("all", &[(ItemKind::Policy, "p", "rules")]);
        for new in [
            vec![Assignment { sites: Labels::from([("ring".into(), "0".into())]), ..old.clone() }],
            vec![Assignment { tier: AssignmentTier::Override, ..old.clone() }],
            vec![Assignment { name: "renamed".into(), ..old.clone() }],
            Vec::new(),
        ] {
            assert_eq!(
                missing_permission(APP_KEYS_WRITE_RULE, vec![old.clone()], new),
                Some(RequiredPermission::WriteAcls)
            );
        }
    }

    #[test]
    fn enabling_placeholder_expansion_for_a_key_requires_write_access_to_the_key() {
        let old = assignment("all", &[(ItemKind::Key, "db/host", "${site}")]);
        let new = Assignment { expanded: vec![ExpandedItem::new(ItemKind::Key, "db/host".into())], ..old.clone() };
        assert_eq!(
            missing_permission(APP_KEYS_WRITE_RULE, vec![old], vec![new]),
            Some(RequiredPermission::WriteKey("db/host".into()))
        );
    }

    #[test]
    fn adding_a_template_requires_read_access_to_the_whole_kv_store() {
        let all = r#"key_prefix "" { policy = "read" } service_prefix "" { policy = "read" } node_prefix "" { policy = "write" }"#;
        let new = || vec![assignment("all", &[(ItemKind::Template, "/etc/a", PLAIN_TEMPLATE)])];
        assert_eq!(missing_permission(all, Vec::new(), new()), None);
        let with_exception = format!(r#"{all} key "secret" {{ policy = "deny" }}"#);
        assert_eq!(missing_permission(&with_exception, Vec::new(), new()), Some(RequiredPermission::ReadAllKeys));
    }

    #[test]
    fn a_template_that_renders_a_token_needs_acl_write() {
        let new = vec![assignment("all", &[(ItemKind::Template, "/etc/a", POLICY_TOKEN_TEMPLATE)])];
        assert_eq!(missing_permission("", Vec::new(), new), Some(RequiredPermission::WriteAcls));
    }

    #[test]
    fn a_token_cannot_copy_a_secret_key_into_a_key_that_it_can_read() {
        let with = |value| {
            Revision::new(
                1,
                vec![assignment("all", &[(ItemKind::Key, "app/a", value), (ItemKind::Key, "db/password", "secret")])],
            )
        };
        with_authorizer(APP_KEYS_WRITE_RULE, &with("1"), |authorizer| {
            assert_eq!(
                ["1", "secret"].map(|text| authorizer.may_read_content(&Digest::of(text.as_bytes()))),
                [true, false]
            );
            assert_eq!(authorizer.authorize_content_references(&with("2")), Ok(()));
            let denied = ItemAccessError::CopiedContent { kind: ItemKind::Key, name: "app/a".into() };
            assert_eq!(authorizer.authorize_content_references(&with("secret")), Err(denied));
        });
    }
}
