//! Finds what the checks and templates of a definition pass to plugins, and moves script files and included files
//! into their `config`.
//!
//! Placeholders are never replaced in a script, because JavaScript has its own meaning for `${`, and because a
//! substituted label value would run as code.

use agent_compat::hcl::outline::{Node, NodeContent};
use agent_fleet_records::desired::ItemKind;
use agent_fleet_records::desired::limits::item_bytes_max;
use agent_fleet_records::desired::placeholder::mentions_placeholder;
use agent_wasm::{Problem, WitWorld};
use serde_json::Value;

use super::syntax::{Block, LineError, error};
use super::tree::Tree;
use super::{Diagnostic, SourceLocation};
use crate::cli::plugin::script_file::PLUGIN_NAME;
use crate::cli::plugin::validation::{Mistake, PluginInput};

type Fields = Vec<(String, Node)>;

/// A check or template that uses a plugin.
pub(super) struct PluginUse {
    pub(super) plugin: String,
    pub(super) input: PluginInput,
    /// The line that names the plugin.
    pub(super) location: SourceLocation,
    config: Block,
    /// The file of the script or template, or the line of the attribute that contains it.
    text_location: Option<SourceLocation>,
}

impl PluginUse {
    /// Whether this is a check whose `source` names a script file.
    pub(super) fn has_script_file(&self) -> bool {
        self.input.world == WitWorld::HealthCheck && self.text_location.as_ref().is_some_and(|text| text.line == 0)
    }

    /// Locates a mistake in the fleet directory.
    pub(super) fn diagnose(&self, mistake: &Mistake) -> Diagnostic {
        match (mistake, &self.text_location) {
            (Mistake::Content(Problem { line: Some(line), message }), Some(text)) => {
                match (text.line, self.input.world) {
                    (0, _) => text.at(*line as usize).diagnostic(message),
                    (_, WitWorld::HealthCheck) => text.diagnostic(format!("line {line} of the script: {message}")),
                    _ => text.diagnostic(format!("line {line} of the template: {message}")),
                }
            }
            _ => {
                let LineError { line, message } = self.config.to_line_error(&mistake.to_string());
                self.location.at(line).diagnostic(format!("plugin {:?}: {message}", self.plugin))
            }
        }
    }
}

/// Collects the uses of plugins in one `assignment` or `site` block.
pub(super) struct PluginUseReader<'a> {
    tree: &'a Tree,
    /// The file that contains the `assignment` or `site` block.
    file: &'a SourceLocation,
    /// Whether the assignment has `expand = true`.
    expands: bool,
    pub(super) uses: Vec<PluginUse>,
    pub(super) warnings: Vec<LineError>,
}

impl<'a> PluginUseReader<'a> {
    pub(super) fn new(tree: &'a Tree, file: &'a SourceLocation, expands: bool) -> Self {
        PluginUseReader { tree, file, expands, uses: Vec::new(), warnings: Vec::new() }
    }

    /// Reads the checks and included files in the fields of a definition.
    pub(super) fn read_definition(&mut self, kind: ItemKind, fields: &mut Fields) -> Result<(), LineError> {
        match kind {
            ItemKind::Check => self.read_check(fields),
            ItemKind::Service => self.read_service(fields),
            ItemKind::Template => self.inline_included_files(fields),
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
        let is_script =
            file.is_some() || field(check, "plugin").and_then(as_string_mut).is_some_and(|name| name == PLUGIN_NAME);
        let line = script_of_check(check).map(|source| source.line);
        self.add_use(check, WitWorld::HealthCheck, String::new(), file.or(line.map(|line| self.file.at(line))));
        if let (true, Some(line), Some(text)) =
            (is_script && self.expands, line, script_of_check(check).and_then(as_string_mut))
        {
            if mentions_placeholder(text.as_bytes()) {
                let advice = "placeholders are not replaced in a script: put the placeholder in a field of config";
                self.warnings.push(error(line, advice));
            }
            *text = escape_placeholders(text);
        }
        Ok(())
    }

    /// Reads a template. `text` has sample values for its placeholders, and is from the file `source`, if there is one.
    pub(super) fn read_template(&mut self, template: &mut Fields, text: String, source: Option<&str>) {
        let file = source.map(|path| SourceLocation { file: self.tree.display(path), line: 0 });
        let location = file.or(field(template, "contents").map(|contents| self.file.at(contents.line)));
        self.add_use(template, WitWorld::TemplateRenderer, text, location);
    }

    fn add_use(
        &mut self,
        fields: &mut Fields,
        world: WitWorld,
        template: String,
        text_location: Option<SourceLocation>,
    ) {
        let Some(name) = field(fields, if world == WitWorld::HealthCheck { "plugin" } else { "renderer" }) else {
            return;
        };
        let line = name.line;
        let Some(plugin) = as_string_mut(name).filter(|name| !name.is_empty()).cloned() else { return };
        let blocks = fields
            .iter_mut()
            .filter(|(key, _)| key.eq_ignore_ascii_case("config"))
            .flat_map(|(_, node)| blocks_in(node));
        let config = Block { line, fields: blocks.flat_map(|fields| fields.clone()).collect() };
        let input = PluginInput { world, config: config.remaining_fields_as_value(), template };
        self.uses.push(PluginUse { plugin, input, location: self.file.at(line), config, text_location });
    }

    /// Moves a template's `files` into its `config`, with each file's text in place of its path.
    fn inline_included_files(&self, template: &mut Fields) -> Result<(), LineError> {
        let Some(position) = template.iter().position(|(name, _)| name == "files") else { return Ok(()) };
        let (name, mut files) = template.remove(position);
        let line = files.line;
        if field(template, "renderer").is_none() {
            return Err(error(line, "files needs a renderer plugin: set renderer"));
        }
        let not_a_map = || error(line, r#"files must map names to paths, as in { "a.j2" = "templates/a.j2" }"#);
        let NodeContent::Object(entries) = &mut files.content else { return Err(not_a_map()) };
        for (_, entry) in entries {
            let line = entry.line;
            let value = as_string_mut(entry).ok_or_else(not_a_map)?;
            let text = self.tree.read_text(value, item_bytes_max(ItemKind::Template));
            *value = text.map_err(|reason| error(line, reason))?;
        }
        let config = ensure_config_block(template, line)?;
        if field(config, "files").is_some() {
            return Err(error(line, "files and config.files are mutually exclusive: set only one of them"));
        }
        config.push((name, files));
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
        let config = ensure_config_block(check, line)?;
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

fn ensure_config_block(fields: &mut Fields, line: usize) -> Result<&mut Fields, LineError> {
    if field(fields, "config").is_none() {
        fields.push(("config".to_owned(), Node { line, content: NodeContent::Object(Vec::new()) }));
    }
    config_block(fields).ok_or_else(|| error(line, "config must be one block in braces"))
}

fn config_block(fields: &mut Fields) -> Option<&mut Fields> {
    blocks_in(field(fields, "config")?).pop()
}

fn script_of_check(check: &mut Fields) -> Option<&mut Node> {
    field(config_block(check)?, "source")
}

/// Doubles the dollar signs before each opening brace, so that placeholder expansion yields the original text.
fn escape_placeholders(text: &str) -> String {
    let escape = |part: &str| match part.strip_suffix('{') {
        Some(before) => format!("{before}{}{{", &before[before.trim_end_matches('$').len()..]),
        None => part.to_owned(),
    };
    text.split_inclusive('{').map(escape).collect()
}
