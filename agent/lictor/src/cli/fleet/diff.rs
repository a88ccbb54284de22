//! Line diffs between two versions of a revision's item, such as a key or a service. The values of fields that commonly
//! hold secrets are hidden.

use agent_fleet_records::desired::{Definition, ItemKind, PolicyItem};
use serde_json::Value;

/// The placeholder for a value that is not shown.
pub const SECRET_PLACEHOLDER: &str = "(sensitive)";

/// The substrings that mark a field name as secret. Such a field is concealed, with everything inside it.
const SECRET_NAME_PARTS: [&str; 8] = ["token", "secret", "passw", "credential", "key", "auth", "header", "body"];

/// The maximum number of lines to compare. The time and memory of a comparison grow with the square of the line count.
const COMPARED_LINES_MAX: usize = 2000;

/// The number of unchanged lines that are shown around a change.
const CONTEXT_LINES: usize = 2;

/// A line of a diff. `shown` is the text to print. `concealed` is the real value, which may be secret and is never
/// printed.
///
/// Equality compares both fields, so a changed secret counts as a change.
#[derive(PartialEq)]
struct DiffLine {
    shown: String,
    concealed: String,
}

fn plain_line(text: &str) -> DiffLine {
    DiffLine { shown: text.to_owned(), concealed: String::new() }
}

/// Returns the diff between two versions of an item. `None` if either version is not text, or is too long.
///
/// Any value in a plugin's config and any part of a script can be a secret, so they appear only with `shows_config`.
pub fn diff_item(kind: ItemKind, old: Option<&[u8]>, new: &[u8], shows_config: bool) -> Option<Vec<String>> {
    let lines = |content| item_lines(kind, content, shows_config);
    let before = old.map_or(Some(Vec::new()), lines)?;
    let after = lines(new)?;
    if old.is_some() && before == after {
        return Some(vec!["(only the formatting or the final newline differs)".to_owned()]);
    }
    (before.len().max(after.len()) <= COMPARED_LINES_MAX)
        .then(|| changes_with_context(&compute_line_edits(&before, &after)))
}

fn item_lines(kind: ItemKind, content: &[u8], shows_config: bool) -> Option<Vec<DiffLine>> {
    let text = std::str::from_utf8(content).ok().filter(|text| !text.contains('\0'))?;
    let mut lines = Vec::new();
    match kind {
        ItemKind::Key => lines.extend(text.split_terminator('\n').map(plain_line)),
        ItemKind::Query => {
            let fields: serde_json::Map<String, Value> = serde_json::from_str(text).ok()?;
            fields.iter().for_each(|(name, value)| flatten(name, value, shows_config, &mut lines));
            lines.retain(|line| !["\"\"", "null", "false", "0"].contains(&line.concealed.as_str()));
        }
        ItemKind::Policy => {
            let PolicyItem { description, rules } = serde_json::from_str(text).ok()?;
            lines.extend(
                description.lines().map(|line| plain_line(&format!("# {line}"))).chain(rules.lines().map(plain_line)),
            );
        }
        _ => {
            let Definition { nodes, body, plugin_scopes, config_order } = serde_json::from_str(text).ok()?;
            lines.extend(nodes.iter().map(|(key, pattern)| plain_line(&format!("nodes.{key} = {pattern:?}"))));
            body.as_object()?.iter().for_each(|(name, value)| flatten(name, value, shows_config, &mut lines));
            lines.extend(
                plugin_scopes
                    .iter()
                    .map(|name| plain_line(&format!("# uses the plugin blocks of assignment {name:?}"))),
            );
            let order = |(at, keys): (&String, &Vec<String>)| {
                format!("# order of config{}: {}", at.replace('/', "."), keys.join(", "))
            };
            lines.extend(config_order.unsorted_objects().map(|object| plain_line(&order(object))));
        }
    }
    Some(lines)
}

/// Adds a line such as `check.interval = "10s"` for each value.
fn flatten(path: &str, value: &Value, shows_config: bool, lines: &mut Vec<DiffLine>) {
    let lowercase = path.to_ascii_lowercase();
    let in_config = lowercase.split_once("config").map(|(_, field)| field);
    let is_secret = || SECRET_NAME_PARTS.iter().any(|name| lowercase.contains(name));
    let line = |shown: &str| DiffLine { shown: format!("{path} = {shown}"), concealed: value.to_string() };
    match value {
        Value::Object(fields) => {
            fields.iter().for_each(|(name, inner)| flatten(&format!("{path}.{name}"), inner, shows_config, lines))
        }
        Value::Array(items) => {
            items
                .iter()
                .enumerate()
                .for_each(|(index, inner)| flatten(&format!("{path}[{index}]"), inner, shows_config, lines));
        }
        _ if is_secret() || in_config.is_some() && !shows_config => lines.push(line(SECRET_PLACEHOLDER)),
        Value::String(text) if path == "contents" || matches!(in_config, Some(".source" | "[0].source")) => {
            lines.push(plain_line(&format!("{path}:")));
            lines.extend(text.split_terminator('\n').map(|line| plain_line(&format!("  {line}"))));
        }
        Value::String(text) => lines.push(line(&format!("{:?}", conceal_url_credentials(text)))),
        _ => lines.push(line(&value.to_string())),
    }
}

/// Conceals the user information and the query of a URL.
fn conceal_url_credentials(text: &str) -> String {
    let Some((scheme, rest)) = text.split_once("://") else { return text.to_owned() };
    let (address, query) =
        rest.split_once('?').map_or((rest, String::new()), |(rest, _)| (rest, format!("?{SECRET_PLACEHOLDER}")));
    match (rest.contains('@'), address.rsplit_once('@')) {
        (_, Some((_, host))) => format!("{scheme}://{SECRET_PLACEHOLDER}@{host}{query}"),
        // The `@` comes after the first `?`. That `?` could be part of a password rather than the start of the query,
        // so conceal everything after the scheme.
        (true, None) => format!("{scheme}://{SECRET_PLACEHOLDER}"),
        (false, None) => format!("{scheme}://{address}{query}"),
    }
}

/// Returns all lines of `old` and `new`, each marked as removed, added or unchanged according to their longest common
/// subsequence.
fn compute_line_edits<'a>(old: &'a [DiffLine], new: &'a [DiffLine]) -> Vec<(char, &'a DiffLine)> {
    let mut common = vec![vec![0_u16; new.len() + 1]; old.len() + 1];
    for i in (0..old.len()).rev() {
        for j in (0..new.len()).rev() {
            common[i][j] =
                if old[i] == new[j] { common[i + 1][j + 1] + 1 } else { common[i + 1][j].max(common[i][j + 1]) };
        }
    }
    let mut i = 0;
    let mut j = 0;
    let mut edits = Vec::new();
    while i < old.len() || j < new.len() {
        let (sign, line) = match (old.get(i), new.get(j)) {
            (Some(before), Some(after)) if before == after => (' ', before),
            (Some(before), after) if after.is_none() || common[i + 1][j] >= common[i][j + 1] => ('-', before),
            _ => ('+', &new[j]),
        };
        edits.push((sign, line));
        (i, j) = (i + usize::from(sign != '+'), j + usize::from(sign != '-'));
    }
    edits
}

fn changes_with_context(edits: &[(char, &DiffLine)]) -> Vec<String> {
    let mut lines = Vec::new();
    let mut was_shown = true;
    for (index, (sign, line)) in edits.iter().enumerate() {
        let near = &edits[index.saturating_sub(CONTEXT_LINES)..edits.len().min(index + CONTEXT_LINES + 1)];
        let is_shown = near.iter().any(|(sign, _)| *sign != ' ');
        if is_shown {
            lines.push(format!("{sign} {}", line.shown));
        } else if was_shown {
            lines.push("  ...".to_owned());
        }
        was_shown = is_shown;
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_line_diff_is_produced_for_text_but_not_for_binary_content() {
        let diff = diff_item(ItemKind::Key, Some(b"1\n2\n3\n4\n5\n6\n"), b"1\n2\n3\n4\nfive\n6\n7\n", false);
        assert_eq!(diff.unwrap(), ["  ...", "  3", "  4", "- 5", "+ five", "  6", "+ 7"]);
        assert_eq!(diff_item(ItemKind::Key, Some(b"a"), b"\xff", false), None);
    }

    #[test]
    fn a_diff_lists_a_changed_secret_field_but_hides_its_value() {
        let service = |secret: &str| {
            let url = format!("https://user:{secret}@host/health?code={secret}");
            let check = json!({"HTTP": url, "Header": {"X-Code": [secret]}, "Config": {"dsn": secret}});
            json!({"Body": {"name": "web", "checks": [check]}}).to_string().into_bytes()
        };
        let diff =
            diff_item(ItemKind::Service, Some(&service("hunter1")), &service("hunter2"), false).unwrap().join("\n");
        assert!(!diff.contains("hunter"), "{diff}");
        assert!(diff.contains("+ checks[0].Header.X-Code[0] = (sensitive)"), "{diff}");
        assert!(diff.contains("+ checks[0].HTTP = \"https://(sensitive)@host/health?(sensitive)\""), "{diff}");
    }

    #[test]
    fn a_diff_shows_a_script_and_its_config_only_on_request() {
        let check = |limit: u32| {
            let source = format!("c.write(`\nsesame\n`); // sesame\nunlock(4711);\nmeasure('volts', {limit});\n");
            let config =
                json!({"source": source, "limit": limit, "kennwort": ["sesame"], "code": 4711, "token": limit});
            json!({"Body": {"config": config}}).to_string().into_bytes()
        };
        let added = diff_item(ItemKind::Check, None, &check(1), false).unwrap();
        assert!(added.len() == 5 && added.iter().all(|line| line.ends_with(" = (sensitive)")), "{added:?}");
        let changed = diff_item(ItemKind::Check, Some(&check(1)), &check(2), true).unwrap();
        let new_lines: Vec<_> = changed.iter().filter(|line| line.starts_with('+')).collect();
        assert_eq!(new_lines, ["+ config.limit = 2", "+   measure('volts', 2);", "+ config.token = (sensitive)"]);
    }
}
