//! Decides which items of a revision a token without `acl:write` may read or change.
//!
//! A site applies a revision with the site's own privileges, not the token's. The `fleet` ACL rule therefore allows a
//! change only if the token also has the permissions that the changed items need. Revisions are compared without regard
//! to which sites exist, because more sites can join later.

use std::collections::{BTreeMap, BTreeSet};

use super::blob::BlobRef;
use super::desired::plan::changed_assignments;
use super::desired::{Assignment, Item, ItemKind, Revision};
use crate::acl::node_token::POLICY_TOKEN_FUNCTION;
use crate::acl::{Access, Permissions, Resource};
use crate::digest::Digest;
use crate::state::State;
use crate::state::plugin::plugin_version_key;

/// A permission that an item needs.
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
            RequiredPermission::ReadAllKeys => token.allows_all(Access::Read, |name| Resource::Key(name)),
            RequiredPermission::ReadAllServices => token.allows_all(Access::Read, |name| Resource::Service(name)),
            RequiredPermission::WriteAllServices => token.allows_all(Access::Write, |name| Resource::Service(name)),
            RequiredPermission::WriteAllNodes => token.allows_all(Access::Write, |name| Resource::Node(name)),
            RequiredPermission::ReadAcls => token.allows(Access::Read, Resource::Acl),
            RequiredPermission::WriteAcls => token.allows(Access::Write, Resource::Acl),
        }
    }
}

/// Why a token may not store or roll out a revision.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum ItemDenied {
    #[error("changing the {} {name:?} needs {need}", .kind.name())]
    Change { kind: ItemKind, name: String, need: RequiredPermission },
    #[error(
        "the {} {name:?} has the same content as a stored item that the token may not read: grant read access to that \
        item, or change the content",
        .kind.name()
    )]
    CopiedContent { kind: ItemKind, name: String },
}

/// Authorizes one token's access to items.
pub struct ItemAuthorizer<'a> {
    /// The hub's state, which has the content of the items.
    pub state: &'a State,
    /// The token's permissions.
    pub token: &'a Permissions,
    /// Returns the permissions that are required by a service or check definition, given the item's kind and content.
    /// The caller supplies this function, because this crate cannot decode definitions.
    pub definition_needs: fn(ItemKind, &[u8]) -> Vec<RequiredPermission>,
}

impl ItemAuthorizer<'_> {
    /// Authorizes the replacement of one revision with another.
    ///
    /// # Errors
    /// The first changed item for which the token lacks a permission.
    pub fn require_change(&self, old: &Revision, new: &Revision) -> Result<(), ItemDenied> {
        changed_items(old, new).try_for_each(|item| match self.unmet_need(item, Access::Write) {
            Some(need) => Err(ItemDenied::Change { kind: item.kind, name: item.name.clone(), need }),
            None => Ok(()),
        })
    }

    /// Checks that the token may use the content that a new revision refers to. Items share content by digest, so
    /// without this check a token could copy a secret into an item that the token may read.
    ///
    /// # Errors
    /// The content of a new item is already stored, but the token may not read any of the stored items that have this
    /// content. The error names the first such new item.
    pub fn authorize_content_reuse(&self, new: &Revision) -> Result<(), ItemDenied> {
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
            Some((_, kind, name)) => Err(ItemDenied::CopiedContent { kind, name }),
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
        item.content.size == 0 || self.unmet_need(item, Access::Read).is_none()
    }

    /// Whether the template in `content` might render an ACL token that is linked to one of the hub's policies. Such a
    /// template would expose that token to nodes.
    fn may_render_tokens(&self, content: &BlobRef) -> bool {
        // Parse and re-encode the JSON before searching it, because an escape sequence could hide the function's name.
        let json = self.state.blob(content).and_then(|bytes| serde_json::from_slice::<serde_json::Value>(&bytes).ok());
        json.is_none_or(|json| json.to_string().contains(POLICY_TOKEN_FUNCTION))
    }

    /// Returns the first permission that the token lacks for reading or writing the item, if any. Reading a definition
    /// needs the same permissions as changing it, because definitions can contain credentials.
    fn unmet_need(&self, Item { kind, name, content }: &Item, access: Access) -> Option<RequiredPermission> {
        let needs = match (kind, access) {
            (ItemKind::Prefix, _) => vec![RequiredPermission::WriteKeyPrefix(name.clone())],
            (ItemKind::Key, Access::Write) => vec![RequiredPermission::WriteKey(name.clone())],
            (ItemKind::Key, _) => vec![RequiredPermission::ReadKey(name.clone())],
            (ItemKind::Policy, Access::Write) => vec![RequiredPermission::WriteAcls],
            (ItemKind::Policy, _) => vec![RequiredPermission::ReadAcls],
            (ItemKind::Plugin | ItemKind::PluginFile | ItemKind::PluginSignature, _) => {
                vec![RequiredPermission::WriteKey(plugin_version_key(name))]
            }
            (ItemKind::Template, Access::Write) if self.may_render_tokens(content) => {
                vec![RequiredPermission::WriteAcls]
            }
            // A template needs these broad permissions, because it reads data with the node's token, and passes the
            // data to a file and a command on the node.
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
pub fn changes_policies(old: &Revision, new: &Revision) -> bool {
    changed_items(old, new).any(|item| item.kind == ItemKind::Policy)
}

/// Finds the items that can differ between two revisions at some site, and returns all versions of those items. The
/// result includes the versions in unchanged assignments, because a change to an overriding assignment can make a site
/// start or stop using such a version.
fn changed_items<'a>(old: &'a Revision, new: &'a Revision) -> impl Iterator<Item = &'a Item> {
    let mut changed = BTreeSet::new();
    for pair in changed_assignments(old, new) {
        let [before, after] = pair.map(item_versions);
        let differing: Vec<_> = match pair {
            [Some(old), Some(new)] if (old.tier, &old.sites) == (new.tier, &new.sites) => {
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
    items.map(|item| (item.kind, item.name.as_str(), item.content.digest, assignment.expands(item))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::Default as DefaultPolicy;
    use crate::acl::rules::{RuleSyntax, parse};
    use crate::fleet::Labels;
    use crate::fleet::blob::put_single_chunk_blob;
    use crate::fleet::desired::{ExpandedItem, Tier};
    use crate::state::Command;
    use crate::state::tables::DocumentOp;
    use crate::state::trial::StateHarness;

    const APP_KEYS: &str = r#"key_prefix "app/" { policy = "write" }"#;
    const PLAIN_TEMPLATE: &str = r#"{"Body": {"contents": "text"}}"#;
    const TOKEN_TEMPLATE: &str = r#"{"Body": {"contents": "{{ \u0070olicyToken `admin` }}"}}"#;

    fn assignment(name: &str, items: &[(ItemKind, &str, &str)]) -> Assignment {
        let item = |(kind, name, content): &(ItemKind, &str, &str)| Item {
            kind: *kind,
            name: (*name).to_owned(),
            content: BlobRef::of(content.as_bytes()),
        };
        Assignment { name: name.to_owned(), items: items.iter().map(item).collect(), ..Assignment::default() }
    }

    /// Runs `work` for a token with these rules, at a hub that has stored `stored`.
    fn with_authorizer<T>(rules: &str, stored: &Revision, work: impl FnOnce(ItemAuthorizer<'_>) -> T) -> T {
        let mut hub = StateHarness::new();
        let put = |document| DocumentOp::Put { document: Box::new(document), cas: None };
        hub.apply(Command::Documents(stored.documents().into_iter().map(put).collect()));
        for template in [PLAIN_TEMPLATE, TOKEN_TEMPLATE] {
            hub.apply(Command::Documents(put_single_chunk_blob(template.as_bytes(), 1)));
        }
        let token = Permissions::new(parse(rules, RuleSyntax::Current).unwrap(), DefaultPolicy::Deny);
        work(ItemAuthorizer { state: &hub.state, token: &token, definition_needs: |_, _| Vec::new() })
    }

    fn unmet_need(rules: &str, old: Vec<Assignment>, new: Vec<Assignment>) -> Option<RequiredPermission> {
        let (old, new) = (Revision::new(1, old), Revision::new(2, new));
        match with_authorizer(rules, &old, |authorizer| authorizer.require_change(&old, &new)) {
            Err(ItemDenied::Change { need, .. }) => Some(need),
            _ => None,
        }
    }

    #[test]
    fn permissions_are_required_only_for_changed_items() {
        let with =
            |value, rules| vec![assignment("all", &[(ItemKind::Key, "app/a", value), (ItemKind::Policy, "p", rules)])];
        assert_eq!(unmet_need(APP_KEYS, with("1", "old"), with("2", "old")), None);
        assert_eq!(
            unmet_need("", with("1", "old"), with("2", "old")),
            Some(RequiredPermission::WriteKey("app/a".into()))
        );
        assert_eq!(unmet_need(APP_KEYS, with("1", "old"), with("1", "new")), Some(RequiredPermission::WriteAcls));
    }

    #[test]
    fn moving_or_removing_an_assignment_requires_write_access_to_its_items() {
        let old = assignment("all", &[(ItemKind::Policy, "p", "rules")]);
        for new in [
            vec![Assignment { sites: Labels::from([("ring".into(), "0".into())]), ..old.clone() }],
            vec![Assignment { tier: Tier::Override, ..old.clone() }],
            vec![Assignment { name: "renamed".into(), ..old.clone() }],
            Vec::new(),
        ] {
            assert_eq!(unmet_need(APP_KEYS, vec![old.clone()], new), Some(RequiredPermission::WriteAcls));
        }
    }

    #[test]
    fn write_access_to_a_key_is_required_to_enable_its_placeholders() {
        let old = assignment("all", &[(ItemKind::Key, "db/host", "${site}")]);
        let new = Assignment { expanded: vec![ExpandedItem::new(ItemKind::Key, "db/host".into())], ..old.clone() };
        assert_eq!(unmet_need(APP_KEYS, vec![old], vec![new]), Some(RequiredPermission::WriteKey("db/host".into())));
    }

    #[test]
    fn a_template_needs_read_access_to_every_key() {
        let all = r#"key_prefix "" { policy = "read" } service_prefix "" { policy = "read" } node_prefix "" { policy = "write" }"#;
        let new = || vec![assignment("all", &[(ItemKind::Template, "/etc/a", PLAIN_TEMPLATE)])];
        assert_eq!(unmet_need(all, Vec::new(), new()), None);
        let with_exception = format!(r#"{all} key "secret" {{ policy = "deny" }}"#);
        assert_eq!(unmet_need(&with_exception, Vec::new(), new()), Some(RequiredPermission::ReadAllKeys));
    }

    #[test]
    fn a_template_that_renders_a_token_needs_acl_write() {
        let new = vec![assignment("all", &[(ItemKind::Template, "/etc/a", TOKEN_TEMPLATE)])];
        assert_eq!(unmet_need("", Vec::new(), new), Some(RequiredPermission::WriteAcls));
    }

    #[test]
    fn a_token_may_leave_an_unreadable_item_in_a_revision_but_may_not_copy_the_content() {
        let with = |value| {
            Revision::new(
                1,
                vec![assignment("all", &[(ItemKind::Key, "app/a", value), (ItemKind::Key, "db/password", "secret")])],
            )
        };
        with_authorizer(APP_KEYS, &with("1"), |authorizer| {
            assert_eq!(
                ["1", "secret"].map(|text| authorizer.may_read_content(&Digest::of(text.as_bytes()))),
                [true, false]
            );
            assert_eq!(authorizer.authorize_content_reuse(&with("2")), Ok(()));
            let denied = ItemDenied::CopiedContent { kind: ItemKind::Key, name: "app/a".into() };
            assert_eq!(authorizer.authorize_content_reuse(&with("secret")), Err(denied));
        });
    }
}
