//! Finds the scripts of the checks in a definition, and moves script files into the checks' `config`.
//!
//! Placeholders are never replaced in a script, because JavaScript has its own meaning for `${`, and because a
//! substituted label value would run as code.

use agent_compat::hcl::outline::{Node, NodeContent};
use agent_core::fleet::desired::ItemKind;
use agent_core::fleet::desired::limits::item_bytes_max;
use agent_core::fleet::desired::placeholder::mentions_placeholder;
use serde_json::Value;

use super::syntax::{LineError, error};
use super::tree::Tree;
use super::{Diagnostic, SourceLocation};
use crate::cli::plugin::script_syntax::{PLUGIN_NAME, SyntaxError};

type Fields = Vec<(String, Node)>;

/// A check's script.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Script {
    /// The text, as the plugin receives it.
    pub text: String,
    /// The location of the script: either a separate script file, or the line of the attribute that contains the
    /// script.
    location: SourceLocation,
}

impl Script {
    /// Converts a syntax error in this script to a diagnostic with a location in the fleet directory.
    pub fn syntax_error_diagnostic(&self, SyntaxError { line, message }: SyntaxError) -> Diagnostic {
        match line {
            Some(line) if self.location.line == 0 => self.location.at(line).diagnostic(message),
            Some(line) => self.location.diagnostic(format!("line {line} of the script: {message}")),
            None => self.location.diagnostic(message),
        }
    }
}

/// Collects the check scripts of one `assignment` or `site` block.
pub(super) struct ScriptReader<'a> {
    tree: &'a Tree,
    /// The file that contains the `assignment` or `site` block.
    file: &'a SourceLocation,
    /// Whether the assignment has `expand = true`.
    expands: bool,
    pub(super) scripts: Vec<Script>,
    pub(super) warnings: Vec<LineError>,
}

impl<'a> ScriptReader<'a> {
    pub(super) fn new(tree: &'a Tree, file: &'a SourceLocation, expands: bool) -> Self {
        ScriptReader { tree, file, expands, scripts: Vec::new(), warnings: Vec::new() }
    }

    /// Reads the scripts in the fields of a definition.
    pub(super) fn read_definition(&mut self, kind: ItemKind, fields: &mut Fields) -> Result<(), LineError> {
        match kind {
            ItemKind::Check => self.read_check(fields),
            ItemKind::Service => self.read_service(fields),
            _ => Ok(()),
        }
    }

    fn read_service(&mut self, fields: &mut Fields) -> Result<(), LineError> {
        for (name, node) in fields {
            let read = match name.to_ascii_lowercase().as_str() {
                "check" | "checks" => Self::read_check,
                "connect" | "sidecar_service" | "sidecarservice" => Self::read_service,
                _ => continue,
            };
            blocks_in(node).into_iter().try_for_each(|fields| read(self, fields))?;
        }
        Ok(())
    }

    fn read_check(&mut self, check: &mut Fields) -> Result<(), LineError> {
        let file = check.iter().position(|(name, _)| name.eq_ignore_ascii_case("source"));
        let file = file.map(|position| self.inline_script_file(check.remove(position).1, check)).transpose()?;
        let uses_script_plugin = field(check, "plugin").and_then(as_string_mut).is_some_and(|name| name == PLUGIN_NAME);
        let Some(source) = config_block_of_check(check).and_then(|config| field(config, "source")) else {
            return Ok(());
        };
        let line = source.line;
        let location = file.or_else(|| uses_script_plugin.then(|| self.file.at(line)));
        let (Some(location), Some(text)) = (location, as_string_mut(source)) else { return Ok(()) };
        self.scripts.push(Script { text: text.clone(), location });
        if self.expands {
            if mentions_placeholder(text.as_bytes()) {
                let advice = "placeholders are not replaced in a script: put the placeholder in a field of config";
                self.warnings.push(error(line, advice));
            }
            *text = escape_placeholders(text);
        }
        Ok(())
    }

    /// Sets a check's `config.source` to the text of the file that `path` names. Returns the location of that file.
    fn inline_script_file(&self, mut path: Node, check: &mut Fields) -> Result<SourceLocation, LineError> {
        let line = path.line;
        let path = as_string_mut(&mut path).ok_or_else(|| error(line, "source must be a string in quotes"))?;
        if field(check, "plugin").is_none() {
            return Err(error(line, format!("source names a script: add plugin = {PLUGIN_NAME:?}")));
        }
        let text = self.tree.read_text(path, item_bytes_max(ItemKind::Check)).map_err(|reason| error(line, reason))?;
        if text.trim().is_empty() {
            return Err(error(line, format!("{path} is empty")));
        }
        if field(check, "config").is_none() {
            check.push(("config".to_owned(), Node { line, content: NodeContent::Object(Vec::new()) }));
        }
        let config = config_block_of_check(check).ok_or_else(|| error(line, "config must be one block in braces"))?;
        if let Some((name, _)) = config.iter().find(|(name, _)| name == "source" || name == "file") {
            return Err(error(line, format!("source and config.{name} are mutually exclusive: set only one of them")));
        }
        // Git may check the file out with CRLF, which must not change the revision.
        config.push((
            "source".to_owned(),
            Node { line, content: NodeContent::Scalar(text.replace("\r\n", "\n").into()) },
        ));
        Ok(SourceLocation { file: self.tree.display(path), line: 0 })
    }
}

fn field<'a>(fields: &'a mut Fields, name: &str) -> Option<&'a mut Node> {
    fields.iter_mut().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, node)| node)
}

fn as_string_mut(node: &mut Node) -> Option<&mut String> {
    if let NodeContent::Scalar(Value::String(text)) = &mut node.content { Some(text) } else { None }
}

/// The fields of a block, or of each block in a list.
fn blocks_in(node: &mut Node) -> Vec<&mut Fields> {
    match &mut node.content {
        NodeContent::Object(fields) => vec![fields],
        NodeContent::List(items) => items.iter_mut().flat_map(blocks_in).collect(),
        NodeContent::Scalar(_) => Vec::new(),
    }
}

fn config_block_of_check(check: &mut Fields) -> Option<&mut Fields> {
    blocks_in(field(check, "config")?).pop()
}

/// Doubles the dollar signs before each opening brace, so that placeholder expansion yields the original text.
fn escape_placeholders(text: &str) -> String {
    let escape = |part: &str| match part.strip_suffix('{') {
        Some(before) => format!("{before}{}{{", &before[before.trim_end_matches('$').len()..]),
        None => part.to_owned(),
    };
    text.split_inclusive('{').map(escape).collect()
}
