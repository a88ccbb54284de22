//! Hints for unknown settings: where they are written, and what was probably meant.

use agent_api::definition::PLUGIN_TLS_KEYS;
use agent_compat::hcl::outline::{self, Content, Node};
use agent_compat::spelling;
use agent_local::discovery::settings as discover;
use agent_local::plugin::settings as plugin;

use super::{notify, schema, shared};

/// The fields of service and check definitions, one on each line, as in `weights.passing Weights.Passing | ...`.
pub(crate) const DEFINITION_FIELDS: &str = include_str!("../cli/docs/definitions.txt");

/// The maximum number of hints for one file. Each hint parses the file again.
const HINTS_MAX: usize = 10;

/// The keys of the blocks that are decoded only after all sources have been merged. `*` stands for a block's name.
const NAMED_BLOCKS: [(&[&str], &[&[&str]]); 7] = [
    (&["plugin", "*"], &[plugin::BLOCK_KEYS]),
    (&["plugin", "*", "allow"], &[plugin::GRANT_KEYS]),
    (&["plugin", "*", "limits"], &[plugin::LIMIT_KEYS]),
    (&["notify", "*"], &[&notify::KEYS, PLUGIN_TLS_KEYS]),
    (&["discover", "*"], &[discover::DISCOVER_BLOCK_KEYS, PLUGIN_TLS_KEYS]),
    (&["discover", "*", "allow"], &[discover::ALLOW_KEYS]),
    (&["secret", "*"], &[shared::SECRET_KEYS]),
];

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
            let (group, name) = path.rsplit_once('.').unwrap_or(("", path));
            let prefix = if group.is_empty() { String::new() } else { format!("{group}.") };
            let siblings = schema::all().filter_map(|(known, _)| known.strip_prefix(&prefix)?.split('.').next());
            self.hint(name, self.line_of(&path.split('.').collect::<Vec<_>>()), spelling::closest(name, siblings))
        };
        paths.iter().take(HINTS_MAX).map(hint).collect()
    }

    /// Returns a hint for the unknown field `name`, at any depth of a definition in one of the `blocks`.
    pub(super) fn hint_for_definition(self, blocks: [&str; 2], name: &str) -> String {
        let rows = DEFINITION_FIELDS.lines().filter(|line| line.contains('|'));
        let known = rows.filter_map(|row| row.split(' ').next()?.rsplit('.').next());
        // A field that is valid in another block is in the wrong place, not misspelled.
        let closest = spelling::closest(name, known).filter(|known| !known.eq_ignore_ascii_case(name));
        self.hint(name, blocks.into_iter().find_map(|block| self.line_of(&[block, name])), closest)
    }

    /// Returns a hint for each unknown key in a `plugin`, `notify`, `discover` or `secret` block.
    pub(super) fn hints_for_named_blocks(self) -> Vec<String> {
        let Ok(root) = outline::parse(self.text) else { return Vec::new() };
        let normalize = |name: &str| name.replace('_', "").to_ascii_lowercase();
        let mut hints = Vec::new();
        for (path, keys) in NAMED_BLOCKS {
            let keys = keys.concat();
            let is_known = |name: &str| keys.iter().any(|key| normalize(key) == normalize(name));
            for (name, value) in fields_at(&root, path).into_iter().filter(|(name, _)| !is_known(name)).take(HINTS_MAX)
            {
                hints.push(self.hint(name, Some(value.line), spelling::closest(name, keys.iter().copied())));
            }
        }
        hints
    }

    fn hint(self, name: &str, line: Option<usize>, closest: Option<&str>) -> String {
        let line = line.map(|line| format!(":{line}")).unwrap_or_default();
        let advice = match closest {
            Some(closest) => format!("Did you mean `{closest}`?"),
            None => "Remove it, or move it to the block that it belongs to.".to_owned(),
        };
        format!("{}{line}: `{name}` is not a known setting. {advice}", self.name)
    }

    fn line_of(self, path: &[&str]) -> Option<usize> {
        find_line(&outline::parse(self.text).ok()?, path, false)
    }
}

/// Returns the fields of all blocks at `path`.
fn fields_at<'a>(node: &'a Node, path: &[&str]) -> Vec<&'a (String, Node)> {
    match (&node.content, path.split_first()) {
        (Content::Object(fields), None) => fields.iter().collect(),
        (Content::Object(fields), Some((name, rest))) => {
            let named = fields.iter().filter(|(key, _)| *name == "*" || key.eq_ignore_ascii_case(name));
            named.flat_map(|(_, value)| fields_at(value, rest)).collect()
        }
        (Content::List(items), _) => items.iter().flat_map(|item| fields_at(item, path)).collect(),
        (Content::Scalar(_), _) => Vec::new(),
    }
}

/// Returns the line of the first key at `path`. With `nested`, the key may also be in a block below that path.
fn find_line(node: &Node, path: &[&str], nested: bool) -> Option<usize> {
    let Some((name, rest)) = path.split_first() else { return Some(node.line) };
    match &node.content {
        Content::Object(fields) => {
            let mut named = fields.iter().filter(|(key, _)| key.eq_ignore_ascii_case(name));
            let mut others = fields.iter().filter(|_| nested);
            named
                .find_map(|(_, value)| find_line(value, rest, true))
                .or_else(|| others.find_map(|(_, value)| find_line(value, path, true)))
        }
        Content::List(items) => items.iter().find_map(|item| find_line(item, path, nested)),
        Content::Scalar(_) => None,
    }
}
