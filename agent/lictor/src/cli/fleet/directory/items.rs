//! Converts the contents of an `assignment` or `site` block into the items of a revision, such as keys, policies and
//! services.

use std::collections::{BTreeMap, BTreeSet};

use agent_compat::hcl::key_order::KeyOrder;
use agent_compat::hcl::outline::Node;
use agent_core::acl::rules::unknown_resource_warning;
use agent_core::labels::is_valid_name;
use agent_core::state::blob::BlobRef;
use agent_endpoints::fleet::content::{self, INLINE_TEMPLATE_NAME};
use agent_fleet_records::desired::limits::{REVISION_BYTES_MAX, item_bytes_max};
use agent_fleet_records::desired::placeholder::{PlaceholderParseError, PlaceholderText, mentions_placeholder};
use agent_fleet_records::desired::{Definition, ItemKind, PolicyItem, check_item};
use agent_fleet_records::release::KEY_PREFIX as RELEASE_KEY_PREFIX;
use agent_fleet_records::values::KEY_PREFIX as VALUES_KEY_PREFIX;
use agent_node_rules::plugin::release::storage_name_for_releases;
use agent_wasm::Host;
use serde::Serialize;

use super::SourceLocation;
use super::plugin_uses::PluginUseReader;
use super::releases::{Release, Releases, decode_release_paths, is_release_file};
use super::syntax::{Block, LineError, error, labeled_blocks, list_elements, unknown_field_error};
use super::tree::Tree;
use super::values::{budget_warning, decode_values_block};

/// A blob and its optional signature. The blob is a plugin file or a release.
type SignedBlob = (BlobRef, Option<BlobRef>);

/// The names of plugins, by the kind and name of the definition that uses them.
pub(super) type UsedPlugins = BTreeMap<(ItemKind, String), Vec<String>>;

/// The content of all items in the fleet directory.
#[derive(Default)]
pub(super) struct ContentStore {
    blobs: BTreeMap<BlobRef, Vec<u8>>,
    bytes: u64,
    /// A cache of each plugin file and its optional release file (precompiled variants), keyed by path. With this
    /// cache, a large plugin is read only once, even if many blocks name it.
    plugins: BTreeMap<String, (SignedBlob, Option<SignedBlob>)>,
    pub(super) releases: Releases,
}

impl ContentStore {
    pub(super) fn get(&self, blob: &BlobRef) -> Option<&[u8]> {
        self.blobs.get(blob).map(Vec::as_slice)
    }

    /// Stores an item's content and returns its reference. Once the stored content exceeds the size limit of a
    /// revision, further content is dropped, because the directory will be rejected anyway.
    pub(super) fn add(&mut self, content: Vec<u8>) -> BlobRef {
        let blob = BlobRef::of(&content);
        if self.bytes <= REVISION_BYTES_MAX && self.blobs.insert(blob, content).is_none() {
            self.bytes += blob.size;
        }
        blob
    }
}

pub(super) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("JSON values can be serialized")
}

/// The content of one item of a revision, such as a key's value or a service definition.
struct ItemContent {
    bytes: Vec<u8>,
    /// The parsed content, if it has placeholders.
    pattern: Option<PlaceholderText>,
}

impl ItemContent {
    /// Decodes the content as a `Definition`, and validates it with `check`. Placeholders are replaced by sample
    /// values.
    fn validate<T>(&self, check: impl Fn(&Definition) -> Result<T, String>) -> Result<T, String> {
        let validate = |json: &[u8]| check(&serde_json::from_slice(json).map_err(|error| error.to_string())?);
        self.pattern
            .as_ref()
            .map_or_else(|| validate(&self.bytes), |pattern| pattern.validate_with_dummy_values(validate))
    }
}

/// Collects the items of the `assignment` or `site` block that is being read.
pub(super) struct AssignmentDraft<'a> {
    tree: &'a Tree,
    contents: &'a mut ContentStore,
    /// Whether the assignment has `expand = true`.
    expands: bool,
    /// The content and the line of each item.
    pub(super) items: BTreeMap<(ItemKind, String), (BlobRef, usize)>,
    pub(super) sensitive: Vec<String>,
    /// The items to expand for each site, because their content has placeholders.
    pub(super) expanded: BTreeSet<(ItemKind, String)>,
    pub(super) errors: Vec<LineError>,
    pub(super) warnings: Vec<LineError>,
    /// The names of the plugins that each definition uses.
    pub(super) used_plugins: UsedPlugins,
    pub(super) policy_uses: Vec<(usize, String)>,
    pub(super) use_reader: PluginUseReader<'a>,
}

impl<'a> AssignmentDraft<'a> {
    pub(super) fn new(tree: &'a Tree, file: &'a SourceLocation, contents: &'a mut ContentStore, expands: bool) -> Self {
        let (items, sensitive, expanded, errors, warnings, used_plugins, policy_uses) = Default::default();
        let use_reader = PluginUseReader::new(tree, file, expands);
        AssignmentDraft {
            tree,
            contents,
            expands,
            items,
            sensitive,
            expanded,
            errors,
            warnings,
            used_plugins,
            policy_uses,
            use_reader,
        }
    }

    /// Reads one field of the assignment.
    pub(super) fn read_field(&mut self, name: &str, node: Node) {
        match name {
            "keys" => self.read_labeled_blocks(node, "keys", AssignmentDraft::read_keys_block),
            "policy" => self.read_labeled_blocks(node, "policy", AssignmentDraft::read_policy_block),
            "query" => self.read_labeled_blocks(node, "query", AssignmentDraft::read_query_block),
            "values" => self.read_labeled_blocks(node, "values", AssignmentDraft::read_values_block),
            "release" => {
                let result = self.read_release_field(node);
                self.errors.extend(result.err());
            }
            "plugin" | "plugins" => self.read_labeled_blocks(node, "plugin", AssignmentDraft::read_plugin_block),
            "service" | "services" => self.read_definitions(node, ItemKind::Service),
            "check" | "checks" => self.read_definitions(node, ItemKind::Check),
            "template" | "templates" => self.read_definitions(node, ItemKind::Template),
            _ => {
                let known = "keys, plugin, policy, query, service, check, template, values, release or expand, or in an \
                    assignment sites, datacenters or override";
                self.errors.push(unknown_field_error(name, &node, known));
            }
        }
    }

    fn read_labeled_blocks(
        &mut self,
        node: Node,
        what: &str,
        read: fn(&mut Self, &str, Block) -> Result<(), LineError>,
    ) {
        for (name, block) in labeled_blocks(node, what).map_err(|error| self.errors.push(error)).unwrap_or_default() {
            if let Err(LineError { line, message }) = read(self, &name, block) {
                self.errors.push(error(line, format!("{what} {name:?}: {message}")));
            }
        }
    }

    fn read_definitions(&mut self, node: Node, kind: ItemKind) {
        for node in list_elements(node) {
            let result =
                Block::from_node(node, "the definition").and_then(|block| self.read_definition_block(kind, block));
            if let Err(LineError { line, message }) = result {
                let prefix =
                    if message.starts_with(kind.name()) { String::new() } else { format!("{}: ", kind.name()) };
                self.errors.push(error(line, prefix + &message));
            }
        }
    }

    fn insert(&mut self, kind: ItemKind, name: &str, content: BlobRef, line: usize) -> Result<(), LineError> {
        if self.expands && mentions_placeholder(name.as_bytes()) {
            return Err(error(line, "the name cannot contain a placeholder"));
        }
        check_item(kind, name, content.size).map_err(|reason| error(line, reason.to_string()))?;
        match self.items.insert((kind, name.to_owned()), (content, line)) {
            Some((_, first)) => Err(error(line, format!("{name:?} is already defined in line {first}"))),
            None => Ok(()),
        }
    }

    /// Finds the placeholders in the content of a key or definition, if the assignment has `expand = true`.
    fn parse_content(&self, kind: ItemKind, bytes: Vec<u8>) -> Result<ItemContent, PlaceholderParseError> {
        let is_text = || !bytes.contains(&0) && str::from_utf8(&bytes).is_ok();
        if self.expands && is_text() {
            let pattern = PlaceholderText::parse(kind, &bytes)?;
            return Ok(match pattern.as_literal() {
                Some(text) => ItemContent { bytes: text.into(), pattern: None },
                None => ItemContent { bytes, pattern: Some(pattern) },
            });
        }
        match self.expands && mentions_placeholder(&bytes) {
            true => Err(PlaceholderParseError::NotText),
            false => Ok(ItemContent { bytes, pattern: None }),
        }
    }

    fn parse_definition(&self, kind: ItemKind, definition: &Definition, line: usize) -> Result<ItemContent, LineError> {
        self.parse_content(kind, to_json(definition)).map_err(|reason| error(line, reason.to_string()))
    }

    fn insert_content(
        &mut self,
        kind: ItemKind,
        name: &str,
        content: ItemContent,
        line: usize,
    ) -> Result<(), LineError> {
        let blob = self.contents.add(content.bytes);
        self.insert(kind, name, blob, line)?;
        self.expanded.extend(content.pattern.map(|_| (kind, name.to_owned())));
        Ok(())
    }

    fn read_keys_block(&mut self, prefix: &str, mut block: Block) -> Result<(), LineError> {
        let source = block.take_string("source")?;
        let values = block.take_string_map("values")?;
        let line = block.line;
        let is_sensitive = block.take_bool("sensitive")?;
        block.reject_remaining_fields("source, values or sensitive")?;
        let empty = self.contents.add(Vec::new());
        self.insert(ItemKind::Prefix, prefix, empty, line)?;
        self.sensitive.extend(is_sensitive.then(|| prefix.to_owned()));
        if prefix == RELEASE_KEY_PREFIX {
            let warning = "nodes read these keys as releases, but their files are not uploaded: use the release field";
            self.warnings.push(error(line, warning));
        }
        if let Some((line, directory)) = source {
            if directory.is_empty() {
                return Err(error(line, "source must name a directory"));
            }
            for file in self.tree.list(&directory, None).map_err(|reason| error(line, reason))? {
                let path = format!("{}/{file}", directory.trim_end_matches('/'));
                if is_release_file(self.tree, &path) {
                    return Err(error(line, format!("{path} belongs to a release: move the release out of source")));
                }
                self.add_key_item(
                    &format!("{prefix}{file}"),
                    self.tree.read(&path, item_bytes_max(ItemKind::Key)),
                    line,
                );
            }
        }
        values
            .into_iter()
            .for_each(|(line, key, value)| self.add_key_item(&format!("{prefix}{key}"), Ok(value.into()), line));
        Ok(())
    }

    fn add_key_item(&mut self, key: &str, value: Result<Vec<u8>, String>, line: usize) {
        let content = value.and_then(|value| self.parse_content(ItemKind::Key, value).map_err(|it| it.to_string()));
        let content = content.map_err(|reason| error(line, reason));
        if let Err(LineError { message, .. }) = content.and_then(|it| self.insert_content(ItemKind::Key, key, it, line))
        {
            self.errors.push(error(line, format!("key {key:?}: {message}")));
        }
    }

    /// Reads a `values` block, and stores it in a KV key below `VALUES_KEY_PREFIX`.
    ///
    /// Also adds an `ItemKind::Prefix` item, which makes the hub the owner of that prefix. All `values` blocks of an
    /// assignment share this item.
    fn read_values_block(&mut self, name: &str, block: Block) -> Result<(), LineError> {
        let line = block.line;
        if !is_valid_name(name) {
            return Err(error(line, "the name must have 1 to 63 lowercase letters, digits, dashes or underscores"));
        }
        let rule = decode_values_block(block)?;
        self.warnings.extend(budget_warning(name, &rule).map(|warning| error(line, warning)));
        let json = serde_json::to_vec_pretty(&rule).expect("strings and numbers can be serialized");
        let content = self.parse_content(ItemKind::Key, json).map_err(|reason| error(line, reason.to_string()))?;
        let empty = self.contents.add(Vec::new());
        self.items.entry((ItemKind::Prefix, VALUES_KEY_PREFIX.to_owned())).or_insert((empty, line));
        self.insert_content(ItemKind::Key, &format!("{VALUES_KEY_PREFIX}{name}"), content, line)
    }

    /// Reads the `release` field, and stores each release's signed manifest in KV keys. There is one key for the agent
    /// and one for the configuration. A release sets only the keys of the parts that it contains.
    ///
    /// Placeholders in the manifest are not expanded, because it is signed.
    fn read_release_field(&mut self, node: Node) -> Result<(), LineError> {
        let line = node.line;
        let empty = self.contents.add(Vec::new());
        for path in decode_release_paths(node)? {
            let failed = |reason: String| error(line, format!("release {path:?}: {reason}"));
            let Release { text, parts } = self.contents.releases.read(self.tree, &path).map_err(failed)?;
            let content = self.contents.add(text);
            self.items.entry((ItemKind::Prefix, RELEASE_KEY_PREFIX.to_owned())).or_insert((empty, line));
            for part in parts {
                if self.items.contains_key(&(ItemKind::Key, part.key().to_owned())) {
                    return Err(failed(format!("the block already has a release for the {}", part.description())));
                }
                self.insert(ItemKind::Key, part.key(), content, line)?;
            }
        }
        Ok(())
    }

    fn read_policy_block(&mut self, name: &str, mut block: Block) -> Result<(), LineError> {
        let description = block.take_string("description")?;
        let rules = block.take_string("rules")?;
        let source = block.take_string("source")?;
        let line = block.line;
        block.reject_remaining_fields("description, rules or source")?;
        let (rules_line, origin, rules) = match (rules, source) {
            (Some((line, rules)), None) => (line, "rules".to_owned(), rules),
            (None, Some((line, path))) => {
                let text = self.tree.read_text(&path, item_bytes_max(ItemKind::Policy));
                (line, path, text.map_err(|reason| error(line, reason))?.replace("\r\n", "\n"))
            }
            _ => return Err(error(line, "set either rules or source")),
        };
        let policy = PolicyItem { description: description.unwrap_or_default().1, rules };
        content::check_policy(&policy).map_err(|reason| error(rules_line, format!("{origin}: {reason}")))?;
        let warning = unknown_resource_warning(&policy.rules);
        self.warnings.extend(warning.map(|warning| error(rules_line, format!("{origin}: {warning}"))));
        if self.expands && mentions_placeholder(policy.rules.as_bytes()) {
            return Err(error(rules_line, format!("{origin}: ACL rules cannot contain a placeholder")));
        }
        self.insert_content(ItemKind::Policy, name, ItemContent { bytes: to_json(&policy), pattern: None }, line)
    }

    fn read_query_block(&mut self, name: &str, block: Block) -> Result<(), LineError> {
        block.reject_repeated_attributes()?;
        let query = content::decode_query_block(name, &block.remaining_fields_as_value());
        let bytes = to_json(&query.map_err(|reason| block.to_line_error(&reason))?);
        self.insert_content(ItemKind::Query, name, ItemContent { bytes, pattern: None }, block.line)
    }

    fn read_definition_block(&mut self, kind: ItemKind, mut block: Block) -> Result<(), LineError> {
        block.reject_repeated_attributes()?;
        self.use_reader.read_definition(kind, &mut block.fields)?;
        let nodes = block.take_label_selector("nodes")?;
        let is_template = kind == ItemKind::Template;
        let source = if is_template { block.take_string("source")? } else { None };
        let is_sensitive = block.take_bool("sensitive")?;
        let mut definition = Definition { nodes, body: block.remaining_fields_as_value(), ..Definition::default() };
        if let Some((_, config)) = block.fields.iter().find(|(name, _)| is_template && name == "config") {
            definition.config_order = KeyOrder::of(config, &definition.body["config"]);
        }
        if let Some((line, path)) = &source {
            if definition.body.get("contents").is_some() {
                return Err(error(*line, "source and contents are mutually exclusive: set only one of them"));
            }
            let text = self.tree.read_text(path, item_bytes_max(kind)).map_err(|reason| error(*line, reason))?;
            if text.is_empty() {
                return Err(error(*line, format!("{path} is empty")));
            }
            definition.body["contents"] = text.into();
        }
        let parsed = self.parse_definition(kind, &definition, block.line)?;
        let summary =
            parsed.validate(|definition| content::check_definition(kind, definition)).map_err(|reason| {
                match (reason.strip_prefix(&format!("template: {INLINE_TEMPLATE_NAME}:")), &source) {
                    (Some(rest), Some((line, path))) => error(*line, format!("{}:{rest}", self.tree.display(path))),
                    _ => block.to_line_error(&reason),
                }
            })?;
        if is_template {
            let sample = parsed.validate(|sample| Ok(sample.body["contents"].as_str().unwrap_or_default().to_owned()));
            let source = source.as_ref().map(|(_, path)| path.as_str());
            self.use_reader.read_template(&mut block.fields, sample.unwrap_or_default(), source);
        }
        self.insert_content(kind, &summary.name, parsed, block.line)?;
        self.warnings.extend(summary.warnings.iter().map(|warning| block.to_line_error(warning)));
        self.used_plugins.insert((kind, summary.name.clone()), summary.plugins);
        // Collect the policies that the template uses, to check later that they are defined.
        //
        // A name with a placeholder, such as `${label.role}`, cannot be checked. Validation has replaced the
        // placeholder with a dummy value, so `summary` lists a made-up name. To skip those, keep only the names that
        // appear in quotes in the template's text.
        let text = definition.body["contents"].as_str().unwrap_or_default();
        let is_written = |name: &String| ['"', '`'].iter().any(|quote| text.contains(&format!("{quote}{name}{quote}")));
        self.policy_uses.extend(summary.policies.into_iter().filter(is_written).map(|policy| (block.line, policy)));
        self.sensitive.extend(is_sensitive.then_some(summary.name));
        Ok(())
    }

    fn read_plugin_block(&mut self, name: &str, mut block: Block) -> Result<(), LineError> {
        block.reject_repeated_attributes()?;
        let nodes = block.take_label_selector("nodes")?;
        let source = block.take_string("source")?;
        let definition = Definition { nodes, body: block.remaining_fields_as_value(), ..Definition::default() };
        let parsed = self.parse_definition(ItemKind::Plugin, &definition, block.line)?;
        let checked = parsed.validate(|definition| content::check_plugin(name, definition, source.is_some()));
        checked.map_err(|reason| block.to_line_error(&reason))?;
        if let Ok(settings) = agent_local::plugin::settings::parse_plugin_settings(&definition.body) {
            self.warnings.extend(settings.grants.warnings().map(|warning| block.to_line_error(&warning)));
        }
        self.insert_content(ItemKind::Plugin, name, parsed, block.line)?;
        let Some((line, path)) = source else { return Ok(()) };
        let (plugin, release) = self.read_plugin_package(&path).map_err(|reason| error(line, reason))?;
        for (name, (file, signature)) in
            [(name.to_owned(), plugin)].into_iter().chain(release.map(|it| (storage_name_for_releases(name), it)))
        {
            self.insert(ItemKind::PluginFile, &name, file, line)?;
            signature.map(|signature| self.insert(ItemKind::PluginSignature, &name, signature, line)).transpose()?;
        }
        Ok(())
    }

    /// Reads a plugin file, and the release and signature files next to it, as `plugin push` does.
    fn read_plugin_package(&mut self, path: &str) -> Result<(SignedBlob, Option<SignedBlob>), String> {
        if let Some(package) = self.contents.plugins.get(path) {
            return Ok(*package);
        }
        let plugin = self.read_signed_file(path, None)?;
        let release = format!("{path}.release");
        let release =
            self.tree.exists(&release).then(|| self.read_signed_file(&release, Some(plugin.0))).transpose()?;
        self.contents.plugins.insert(path.to_owned(), (plugin, release));
        Ok((plugin, release))
    }

    /// Reads a file and its `.sig` file. If the file is a plugin release, pass the plugin's WebAssembly file as
    /// `component`.
    fn read_signed_file(&mut self, path: &str, component: Option<BlobRef>) -> Result<SignedBlob, String> {
        let file = self.tree.read(path, item_bytes_max(ItemKind::PluginFile))?;
        let beside = format!("{path}.sig");
        let signature =
            self.tree.exists(&beside).then(|| self.tree.read_text(&beside, item_bytes_max(ItemKind::PluginSignature)));
        let signature = signature.transpose()?.map(|text| format!("{}\n", text.trim()).into_bytes());
        content::check_plugin_file(&file, signature.as_deref(), component.map(|blob| blob.digest), &[])
            .map_err(|reason| format!("{path}: {reason}"))?;
        Host::check_native_code_extension(path.as_ref(), &file).map_err(|error| format!("{path}: {error}"))?;
        // Parse the component's sections instead of compiling it, which would take seconds. Parsing is enough to detect
        // a truncated file.
        if component.is_none() && !Host::is_compiled(&file) {
            let unpacked = agent_wasm::decompress(&file).map_err(|error| format!("{path}: {error}"))?;
            let damage = wasmparser::Parser::new(0).parse_all(&unpacked).find_map(Result::err);
            damage.map_or(Ok(()), |error| Err(format!("{path}: the component is damaged: {error}")))?;
        }
        Ok((self.contents.add(file), signature.map(|text| self.contents.add(text))))
    }
}
