//! Turns a fleet directory into a revision and its content.
//!
//! The result depends only on the contents of the files, not on their names, order or line endings. Reading continues
//! after an error, so that one run reports an error for every invalid block.

mod items;
mod plugin_scopes;
mod plugin_uses;
mod plugin_validation;
mod releases;
mod syntax;
#[cfg(test)]
mod tests;
mod tree;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use agent_compat::hcl::outline::{self, Node};
use agent_compat::hcl::{ParseError, SIZE_BYTES_MAX};
use agent_core::state::blob::BlobRef;
use agent_fleet_records::desired::check::{AssignmentError, LabelsBySite, Violation, check, check_name_and_selector};
use agent_fleet_records::desired::placeholder::PlaceholderValues;
use agent_fleet_records::desired::{Assignment, AssignmentTier, Definition, ExpandedItem, Item, ItemKind, Revision};

use super::format_site_list;
use items::{AssignmentDraft, ContentStore, UsedPlugins};
use plugin_uses::PluginUse;
use syntax::{Block, LineError, error, labeled_blocks, unknown_field_error};
use tree::Tree;

/// The name of the subdirectory for content files. The `.hcl` and `.json` files in this subdirectory are not read as
/// configuration.
const CONTENT_DIRECTORY: &str = "files";

/// A line of a file. Line 0 stands for the whole file or directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SourceLocation {
    file: String,
    line: usize,
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.line == 0 { f.write_str(&self.file) } else { write!(f, "{}:{}", self.file, self.line) }
    }
}

impl SourceLocation {
    fn at(&self, line: usize) -> SourceLocation {
        SourceLocation { file: self.file.clone(), line }
    }

    fn diagnostic(&self, message: impl Into<String>) -> Diagnostic {
        Diagnostic { location: self.clone(), message: message.into() }
    }
}

/// An error or a warning.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("{location}: {message}")]
pub struct Diagnostic {
    location: SourceLocation,
    message: String,
}

/// The source locations of an `assignment` or `site` block, and of the items in that block.
struct AssignmentLocations {
    location: SourceLocation,
    lines: BTreeMap<(ItemKind, String), usize>,
    used_plugins: UsedPlugins,
}

/// A valid fleet directory.
pub struct Directory {
    /// The revision that the directory defines. It has no revision number yet.
    pub revision: Revision,
    /// The warnings, sorted by file and line.
    pub warnings: Vec<Diagnostic>,
    plugin_uses: Vec<PluginUse>,
    root: SourceLocation,
    /// The source location of each assignment, in the order of the assignments.
    origins: Vec<AssignmentLocations>,
    contents: ContentStore,
}

impl Directory {
    /// Reads and validates a directory.
    ///
    /// # Errors
    /// All errors, sorted by file and line.
    pub fn load(path: &Path) -> Result<Directory, Vec<Diagnostic>> {
        let root = SourceLocation { file: path.display().to_string(), line: 0 };
        let tree = Tree::open(path).map_err(|message| vec![root.diagnostic(message)])?;
        let files = tree.list("", Some(CONTENT_DIRECTORY)).map_err(|message| vec![root.diagnostic(message)])?;
        let mut reader = DirectoryReader::default();
        files.iter().for_each(|file| reader.read_file(&tree, file));
        let DirectoryReader { blocks, mut errors, mut warnings, plugin_uses, policy_uses, contents } = reader;
        let (assignments, origins) = blocks.into_values().unzip();
        let revision = Revision { assignments, ..Revision::default() };
        let plugins = revision.items().filter(|item| item.kind == ItemKind::Plugin);
        let plugins: BTreeSet<&String> = plugins.map(|item| &item.name).collect();
        warnings.extend(plugin_uses.iter().filter(|one| !plugins.contains(&one.plugin)).map(
            |PluginUse { location, plugin: name, .. }| {
                location.diagnostic(format!(
                    "the directory assigns no plugin {name:?}: each site must declare it and allow its use"
                ))
            },
        ));
        // Look for unknown policies only if there are no other errors, because an invalid policy block has already been
        // reported.
        if errors.is_empty() {
            errors.extend(unknown_policy_errors(&revision, &policy_uses));
        }
        let mut directory = Directory { revision, warnings, plugin_uses, root, origins, contents };
        directory.warnings.extend(directory.replaced_grant_warnings());
        directory.warnings.sort();
        directory.assign_plugin_scopes();
        directory.revision.load_patterns(|blob| directory.contents.get(blob).map(<[u8]>::to_vec));
        errors.extend(directory.check(&LabelsBySite::new()));
        errors.sort();
        if errors.is_empty() { Ok(directory) } else { Err(errors) }
    }

    /// The content of an item.
    pub fn content(&self, blob: &BlobRef) -> Option<&[u8]> {
        self.contents.get(blob)
    }

    fn definition(&self, blob: &BlobRef) -> Option<Definition> {
        serde_json::from_slice(self.content(blob)?).ok()
    }

    /// The downloadable files of the assigned releases, each with its local path.
    pub fn release_files(&self) -> &BTreeMap<BlobRef, PathBuf> {
        &self.contents.releases.files
    }

    /// Returns an error for each conflict, exceeded limit or missing value that the revision would cause at `sites`.
    pub fn check(&self, sites: &LabelsBySite) -> Vec<Diagnostic> {
        let diagnose = |Violation { assignment, item, other, message }| {
            let locate = |position: usize| {
                let AssignmentLocations { location, lines, .. } = &self.origins[position];
                location.at(item.as_ref().and_then(|item| lines.get(item)).copied().unwrap_or(location.line))
            };
            let other = other.map(|other| format!(" (see {})", locate(other))).unwrap_or_default();
            assignment.map_or_else(|| self.root.clone(), locate).diagnostic(format!("{message}{other}"))
        };
        let violations =
            [check(&self.revision, sites), self.check_placeholder_expansion(sites), self.check_plugin_scopes(sites)];
        violations.into_iter().flatten().map(diagnose).collect()
    }

    /// Checks that the items' placeholders can be expanded for each of `sites`. Returns one violation for each distinct
    /// error, with the names of the affected sites.
    fn check_placeholder_expansion(&self, sites: &LabelsBySite) -> Vec<Violation> {
        let mut groups = BTreeMap::<_, BTreeSet<&str>>::new();
        for (name, labels) in sites {
            if let Err(error) = self.revision.check_values(PlaceholderValues { name, labels }) {
                groups.entry((error.assignment, error.to_string(), error.kind, error.name)).or_default().insert(name);
            }
        }
        let violations = groups.into_iter().map(|((position, reason, kind, name), sites)| Violation {
            assignment: Some(position),
            item: Some((kind, name)),
            other: None,
            message: format!("{} cannot get {reason}", format_site_list(&sites)),
        });
        violations.collect()
    }

    /// Returns a warning for each `assignment` or `site` block that selects none of `sites`.
    pub(crate) fn unmatched_block_warnings(&self, sites: &LabelsBySite) -> Vec<Diagnostic> {
        let is_matched = |assignment: &Assignment| match assignment.tier {
            AssignmentTier::Site => {
                sites.get(&assignment.name).is_some_and(|labels| assignment.selects(&assignment.name, labels))
            }
            AssignmentTier::Ordinary | AssignmentTier::Override => {
                sites.iter().any(|(name, labels)| assignment.selects(name, labels))
            }
        };
        let unmatched = self.revision.assignments.iter().zip(&self.origins).filter(|(one, _)| !is_matched(one));
        let describe = |one: &Assignment| {
            format!("{} matches no {}", one.title(), if one.can_select_sites() { "site" } else { "datacenter" })
        };
        unmatched.map(|(one, origin)| origin.location.diagnostic(describe(one))).collect()
    }
}

fn unknown_policy_errors(revision: &Revision, uses: &[(SourceLocation, String)]) -> Vec<Diagnostic> {
    let policies = revision.items().filter(|item| item.kind == ItemKind::Policy);
    let policies: BTreeSet<&String> = policies.map(|item| &item.name).collect();
    let diagnose = |(location, name): &(SourceLocation, String)| {
        location.diagnostic(format!("policyToken names the policy {name:?}, which no policy block defines"))
    };
    uses.iter().filter(|(_, name)| !policies.contains(name)).map(diagnose).collect()
}

/// Accumulates the results of reading the directory's files.
#[derive(Default)]
struct DirectoryReader {
    /// The `assignment` and `site` blocks with their source locations. Sorted by tier and name, as in a revision.
    blocks: BTreeMap<(AssignmentTier, String), (Assignment, AssignmentLocations)>,
    errors: Vec<Diagnostic>,
    warnings: Vec<Diagnostic>,
    plugin_uses: Vec<PluginUse>,
    /// The policy names that templates pass to `policyToken`, each with its location.
    policy_uses: Vec<(SourceLocation, String)>,
    contents: ContentStore,
}

impl DirectoryReader {
    fn read_file(&mut self, tree: &Tree, path: &str) {
        let parse = match path.rsplit_once('.').map(|(_, extension)| extension.to_ascii_lowercase()).as_deref() {
            Some("hcl") => outline::parse,
            Some("json") if !releases::is_release_file(tree, path) => outline::from_json,
            _ => return,
        };
        let file = SourceLocation { file: tree.display(path), line: 0 };
        let text = tree.read_text(path, SIZE_BYTES_MAX as u64).map_err(|message| error(0, message));
        // Git may check a file out with CRLF, which must not change the content of its heredocs.
        let parsed = text.and_then(|text| {
            parse(&text.replace("\r\n", "\n")).map_err(|ParseError { line, message, .. }| error(line, message))
        });
        let document = self.record_if_error(&file, parsed.and_then(|node| Block::from_node(node, "the file")));
        for (name, node) in document.into_iter().flat_map(|document| document.fields) {
            let blocks = match name.as_str() {
                "assignment" | "site" => labeled_blocks(node, &name),
                // Only `plugin test` reads these blocks.
                "test" => labeled_blocks(node, &name).map(|_| Vec::new()),
                _ => Err(misplaced_field_error(&name, &node)),
            };
            for (label, block) in self.record_if_error(&file, blocks).unwrap_or_default() {
                self.read_block(tree, &file.at(block.line), name == "site", label, block);
            }
        }
    }

    fn record_if_error<T>(&mut self, file: &SourceLocation, result: Result<T, LineError>) -> Option<T> {
        result.map_err(|LineError { line, message }| self.errors.push(file.at(line).diagnostic(message))).ok()
    }

    fn read_block(&mut self, tree: &Tree, location: &SourceLocation, is_site: bool, name: String, mut block: Block) {
        let heading = self.record_if_error(location, parse_assignment_header(is_site, name, &mut block));
        let expands = self.record_if_error(location, block.take_bool("expand")).unwrap_or_default();
        let mut draft = AssignmentDraft::new(tree, location, &mut self.contents, expands);
        block.fields.into_iter().for_each(|(name, node)| draft.read_field(&name, node));
        let AssignmentDraft {
            items,
            mut sensitive,
            expanded,
            errors,
            warnings,
            used_plugins,
            policy_uses,
            use_reader,
            ..
        } = draft;
        let diagnose = |LineError { line, message }| location.at(line).diagnostic(message);
        self.errors.extend(errors.into_iter().map(diagnose));
        self.warnings.extend(warnings.into_iter().chain(use_reader.warnings).map(diagnose));
        self.plugin_uses.extend(use_reader.uses);
        self.policy_uses.extend(policy_uses.into_iter().map(|(line, name)| (location.at(line), name)));
        let Some(heading) = heading else { return };
        let tiers =
            if is_site { &[AssignmentTier::Site][..] } else { &[AssignmentTier::Ordinary, AssignmentTier::Override] };
        if let Some((_, first)) = tiers.iter().find_map(|tier| self.blocks.get(&(*tier, heading.name.clone()))) {
            return self.errors.push(location.diagnostic(format!(
                "{} is already defined at {}",
                heading.title(),
                first.location
            )));
        }
        let lines = items.iter().map(|(item, (_, line))| (item.clone(), *line)).collect();
        let items = items.into_iter().map(|((kind, name), (content, _))| Item { kind, name, content }).collect();
        sensitive.sort();
        let expanded = expanded.into_iter().map(|(kind, name)| ExpandedItem::new(kind, name)).collect();
        let key = (heading.tier, heading.name.clone());
        let origin = AssignmentLocations { location: location.clone(), lines, used_plugins };
        self.blocks.insert(key, (Assignment { items, sensitive, expanded, ..heading }, origin));
    }
}

fn misplaced_field_error(name: &str, node: &Node) -> LineError {
    unknown_field_error(
        name,
        node,
        &format!("an assignment or site block. If this file is content, move it below {CONTENT_DIRECTORY}/"),
    )
}

/// Parses the fields of an assignment other than its items.
fn parse_assignment_header(is_site: bool, name: String, block: &mut Block) -> Result<Assignment, LineError> {
    let mut assignment = Assignment { name, tier: AssignmentTier::Site, ..Assignment::default() };
    if !is_site {
        let is_override = block.take_bool("override");
        let sites = block.take_label_selector("sites");
        let has_datacenters = block.fields.iter().any(|(name, _)| name == "datacenters");
        let datacenters = block.take_label_selector("datacenters");
        assignment.tier = if is_override? { AssignmentTier::Override } else { AssignmentTier::Ordinary };
        assignment.sites = sites?;
        assignment.datacenters = datacenters?;
        // Without this error, the assignment would select all sites.
        if has_datacenters && assignment.datacenters.is_empty() {
            return Err(error(block.line, format!("{}: {}", assignment.title(), AssignmentError::Datacenters)));
        }
    }
    check_name_and_selector(&assignment)
        .map_err(|reason| error(block.line, format!("{}: {reason}", assignment.title())))?;
    Ok(assignment)
}
