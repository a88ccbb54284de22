//! Hints for unknown settings. A hint gives the setting's file and line, and the key that was probably meant.

use std::fmt;
use std::sync::LazyLock;

use agent_compat::hcl::outline::{self, Node, NodeContent};
use agent_compat::spelling;
use agent_mesh_rules::{Kind, entry};
use serde_json::Value;

use super::block_keys::{self, BlockKeys};
use super::schema;

/// The maximum number of hints about unknown keys for one file.
const HINTS_MAX: usize = 10;

/// The blocks that have consul-template's syntax.
const CONSUL_TEMPLATE_BLOCKS: [&str; 6] = ["template", "template_group", "exec", "vault", "wait", "consul"];

static BLOCKS: LazyLock<Vec<BlockKeys>> = LazyLock::new(block_keys::all_block_keys);

/// An unknown key. Its `Display` output is the hint for the user.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct UnknownKey {
    file: String,
    line: Option<usize>,
    pub name: String,
    /// The valid key that was probably meant.
    pub closest: Option<&'static str>,
}

impl fmt::Display for UnknownKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let line = self.line.map(|line| format!(":{line}")).unwrap_or_default();
        write!(out, "{}{line}: `{}` is not a known setting. ", self.file, self.name)?;
        match self.closest {
            Some(closest) => write!(out, "Did you mean `{closest}`?"),
            None => out.write_str("Remove it, or move it to the block that it belongs to."),
        }
    }
}

/// Says how to write a setting that was given by its dotted path.
pub(super) fn dotted_name_hint(path: &str) -> String {
    let opening = path.replace('.', " { ");
    let closing = " }".repeat(path.matches('.').count());
    format!("a name cannot contain a dot, so write `{opening} = ...{closing}`")
}

/// A configuration file or `-hcl` fragment.
#[derive(Clone, Copy)]
pub(super) struct SourceText<'a> {
    pub name: &'a str,
    pub text: &'a str,
}

impl SourceText<'_> {
    /// Returns a hint for each unknown setting, given by its dotted path.
    pub(super) fn hints_for_settings(self, paths: &[String]) -> Vec<String> {
        let hint = |path: &String| {
            if schema::find_key(path).is_some() || schema::has_nested_keys(path) {
                return format!("{}: {}.", self.name, dotted_name_hint(path));
            }
            let (group, name) = path.rsplit_once('.').unwrap_or(("", path));
            let prefix = if group.is_empty() { String::new() } else { format!("{group}.") };
            let siblings = schema::all().filter_map(|(known, _)| known.strip_prefix(&prefix)?.split('.').next());
            let line = self.line_of(&path.split('.').collect::<Vec<_>>());
            self.unknown_key(name, line, spelling::closest(name, siblings)).to_string()
        };
        paths.iter().take(HINTS_MAX).map(hint).collect()
    }

    /// Returns the unknown keys in free-form blocks, whose content the schema does not describe.
    pub(super) fn unknown_keys_in_blocks(self) -> Vec<UnknownKey> {
        let Ok(root) = outline::parse(self.text) else { return Vec::new() };
        let mut found = Vec::new();
        for BlockKeys { path, keys, is_exact } in BLOCKS.iter() {
            let fields = fields_at(&root, &path.split('.').collect::<Vec<_>>());
            found.extend(self.unknown_keys_in_fields(&fields, keys, *is_exact).take(HINTS_MAX));
        }
        for (name, blocks) in fields_at(&root, &[]) {
            found.extend(
                as_node_slice(blocks).iter().filter_map(|block| self.unknown_key_in_template_block(name, block)),
            );
        }
        let entries =
            fields_at(&root, &["config_entries"]).into_iter().filter(|(key, _)| is_same_key(key, "bootstrap"));
        for entry in entries.flat_map(|(_, entries)| as_node_slice(entries)) {
            let kind = fields_at(entry, &[]).into_iter().find(|(key, _)| is_same_key(key, "kind"));
            let kind = kind.and_then(|(_, kind)| Value::from(kind.clone()).as_str()?.parse().ok());
            if let Some(kind) = kind {
                self.collect_unknown_keys_in_entry(kind, entry, &[], &mut found);
            }
        }
        found.truncate(HINTS_MAX);
        found
    }

    fn unknown_keys_in_fields(
        self,
        fields: &[&(String, Node)],
        keys: &[&'static str],
        is_exact: bool,
    ) -> impl Iterator<Item = UnknownKey> {
        let is_known = move |name: &str| keys.iter().any(|key| *key == name || !is_exact && is_same_key(key, name));
        let unknown = fields.iter().filter(move |(name, _)| !is_known(name));
        unknown.map(move |(name, value)| self.unknown_key(name, Some(value.line), closest_key(name, keys)))
    }

    fn unknown_key_in_template_block(self, name: &str, block: &Node) -> Option<UnknownKey> {
        let name = if is_same_key(name, "templates") { "template" } else { name };
        let name = CONSUL_TEMPLATE_BLOCKS.into_iter().find(|known| known.eq_ignore_ascii_case(name))?;
        let unknown = agent_template::settings::find_unknown_key(name, block.clone().into())?;
        let label = (name == "template_group").then_some("*");
        let path: Vec<&str> = label.into_iter().chain(unknown.block.split('.').skip(1)).collect();
        let field = fields_at(block, &path).into_iter().find(|(key, _)| *key == unknown.name);
        Some(self.unknown_key(&unknown.name, field.map(|(_, value)| value.line), unknown.closest))
    }

    /// Adds to `found` the unknown keys of `node` and of its nested blocks. `path` is the location of `node` within a
    /// config entry.
    fn collect_unknown_keys_in_entry(self, kind: Kind, node: &Node, path: &[&str], found: &mut Vec<UnknownKey>) {
        let fields = fields_at(node, &[]);
        if let Some(keys) = entry::field_names_at(kind, path) {
            found.extend(self.unknown_keys_in_fields(&fields, &keys, false).take(HINTS_MAX));
        }
        for (name, value) in fields {
            self.collect_unknown_keys_in_entry(kind, value, &[path, &[name.as_str()]].concat(), found);
        }
    }

    fn unknown_key(self, name: &str, line: Option<usize>, closest: Option<&'static str>) -> UnknownKey {
        UnknownKey { file: self.name.to_owned(), line, name: name.to_owned(), closest }
    }

    fn line_of(self, path: &[&str]) -> Option<usize> {
        find_field_line(&outline::parse(self.text).ok()?, path, false)
    }
}

/// Compares keys regardless of case and underscores.
fn is_same_key(one: &str, other: &str) -> bool {
    one.replace('_', "").eq_ignore_ascii_case(&other.replace('_', ""))
}

/// Returns the key that is most similar to `name`, regardless of case and underscores.
fn closest_key(name: &str, keys: &[&'static str]) -> Option<&'static str> {
    let plain: Vec<String> = keys.iter().map(|key| key.replace('_', "")).collect();
    let closest = spelling::closest(&name.replace('_', ""), plain.iter().map(String::as_str))?;
    keys.iter().copied().find(|key| is_same_key(key, closest))
}

/// Returns the items of `node` if it is a list. Otherwise returns `node` as the only item.
fn as_node_slice(node: &Node) -> &[Node] {
    match &node.content {
        NodeContent::List(items) => items,
        _ => std::slice::from_ref(node),
    }
}

/// Returns the fields of all blocks at `path`. In `path`, `*` matches any key, and `a|b` matches either `a` or `b`.
fn fields_at<'a>(node: &'a Node, path: &[&str]) -> Vec<&'a (String, Node)> {
    match (&node.content, path.split_first()) {
        (NodeContent::Object(fields), None) => fields.iter().collect(),
        (NodeContent::Object(fields), Some((name, rest))) => {
            let named =
                fields.iter().filter(|(key, _)| *name == "*" || name.split('|').any(|name| is_same_key(key, name)));
            named.flat_map(|(_, value)| fields_at(value, rest)).collect()
        }
        (NodeContent::List(items), _) => items.iter().flat_map(|item| fields_at(item, path)).collect(),
        (NodeContent::Scalar(_), _) => Vec::new(),
    }
}

/// Returns the line number of the first field that matches `path`. With `nested`, the match may start in any block
/// below `node`, not only in `node` itself.
fn find_field_line(node: &Node, path: &[&str], nested: bool) -> Option<usize> {
    let Some((name, rest)) = path.split_first() else { return Some(node.line) };
    match &node.content {
        NodeContent::Object(fields) => {
            let mut named = fields.iter().filter(|(key, _)| key.eq_ignore_ascii_case(name));
            let mut others = fields.iter().filter(|_| nested);
            named
                .find_map(|(_, value)| find_field_line(value, rest, true))
                .or_else(|| others.find_map(|(_, value)| find_field_line(value, path, true)))
        }
        NodeContent::List(items) => items.iter().find_map(|item| find_field_line(item, path, nested)),
        NodeContent::Scalar(_) => None,
    }
}
