//! Holds the rendered output of a template, and stages that output next to the files that it will replace.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use agent_compat::go::format_io_error;
use agent_core::digest::Digest;
use agent_node_rules::plugin::render::File;
use agent_render::{FileToWrite, RenderOutput};
use agent_runtime::unit_sandbox::explain_failed_write;
use bytes::Bytes;

use super::file_transaction::ReplacedFile;
use super::files::{StagedFile, Target, prepare_additional_file, resolve_in_sandbox, stage};
use super::settings::TemplateSettings;

/// The mode of the hidden file in which a `for_each` template lists its generated files.
const LIST_FILE_MODE: u32 = 0o644;

/// The rendered output of a template.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RenderedOutput {
    /// The paths and contents of the template's destination files.
    destinations: Vec<(String, Bytes)>,
    /// Additional files that the template writes.
    files: Vec<FileToWrite>,
    /// Whether the template has read a secret.
    uses_secrets: bool,
}

/// One file of a template's output.
pub struct PlannedFile<'a> {
    /// The path.
    pub path: &'a str,
    /// The content.
    pub text: &'a [u8],
    /// The mode, if the template sets one.
    pub mode: Option<u32>,
    /// Whether this is the file at the template's `destination`. False for an additional file, such as one from
    /// `writeToFile`.
    pub is_destination: bool,
}

impl RenderedOutput {
    /// Converts a template's output: one file, or one per `for_each` element.
    pub fn from_rendering(rendering: RenderOutput, destination: &str) -> RenderedOutput {
        let destinations = rendering.each.unwrap_or_else(|| vec![(destination.to_owned(), rendering.printed.into())]);
        RenderedOutput { destinations, files: combine_writes(rendering.files), uses_secrets: rendering.uses_secrets }
    }

    /// Converts a plugin's output. A file without a path is written to `destination` itself. The path of any other file
    /// is relative to `destination`.
    pub fn from_plugin_files(made: Vec<File>, template: &TemplateSettings, uses_secrets: bool) -> RenderedOutput {
        let destination = &template.destination;
        let mut product = RenderedOutput { uses_secrets, ..RenderedOutput::default() };
        for file in made {
            if file.path.is_empty() {
                product.destinations.push((destination.clone(), file.content.into()));
                continue;
            }
            let path = Path::new(destination).join(file.path).display().to_string();
            product.files.push(FileToWrite {
                path,
                user: template.user.clone(),
                group: template.owning_group.clone(),
                mode: template.perms,
                appends: false,
                text: file.content,
            });
        }
        product
    }

    /// Prints the destination files for a dry run.
    pub fn print(&self) {
        let mut out = io::stdout().lock();
        for (path, text) in &self.destinations {
            // Ignore write errors, because standard output may be closed.
            let _ = writeln!(out, "> {path}").and_then(|()| out.write_all(text)).and_then(|()| out.flush());
        }
    }

    /// Returns a digest of the paths and contents of all files.
    pub fn digest(&self) -> Digest {
        let others = self.files.iter().map(|file| (&file.path, &file.text[..]));
        let files = self.destinations.iter().map(|(path, text)| (path, &text[..])).chain(others);
        let digests: Vec<Digest> = files.flat_map(|(path, text)| [path.as_bytes(), text].map(Digest::of)).collect();
        Digest::of_chunks(digests.iter().map(|digest| &digest.as_bytes()[..]))
    }

    /// Returns all files that `template` writes for this output.
    pub fn planned_files(&self, template: &TemplateSettings) -> impl Iterator<Item = PlannedFile<'_>> {
        let mode = template.perms;
        let own =
            self.destination_files().map(move |(path, text)| PlannedFile { path, text, mode, is_destination: true });
        own.chain(self.files.iter().map(|FileToWrite { path, text, mode, .. }| PlannedFile {
            path,
            text,
            mode: *mode,
            is_destination: false,
        }))
    }

    /// Returns the path and content of each destination file. Skips empty paths, which occur if the template has no
    /// `destination` and writes only additional files, for example with `writeToFile`.
    fn destination_files(&self) -> impl Iterator<Item = &(String, Bytes)> {
        self.destinations.iter().filter(|(path, _)| !path.is_empty())
    }

    /// Returns this output without the destination files that are the same in `other`.
    fn difference(&self, other: &RenderedOutput) -> RenderedOutput {
        let known: BTreeSet<&(String, Bytes)> = other.destinations.iter().collect();
        let destinations = self.destinations.iter().filter(|file| !known.contains(file)).cloned().collect();
        RenderedOutput { destinations, files: self.files.clone(), uses_secrets: self.uses_secrets }
    }

    fn has_same_destinations(&self, other: &RenderedOutput) -> bool {
        self.destinations.iter().map(|(path, _)| path).eq(other.destinations.iter().map(|(path, _)| path))
    }
}

/// Merges all writes to the same path, so that each file is replaced at most once, and only if its final content
/// differs from its current content.
fn combine_writes(writes: Vec<FileToWrite>) -> Vec<FileToWrite> {
    let mut files = Vec::<FileToWrite>::new();
    let mut positions = BTreeMap::new();
    for write in writes {
        let position = *positions.entry(write.path.clone()).or_insert(files.len());
        match files.get_mut(position) {
            None => files.push(write),
            Some(earlier) if write.appends => {
                let mut text = std::mem::take(&mut earlier.text);
                text.extend_from_slice(&write.text);
                *earlier = FileToWrite { text, appends: earlier.appends, ..write };
            }
            Some(earlier) => *earlier = write,
        }
    }
    files
}

/// Formats a template's source and destination for messages.
pub fn describe_template(template: &TemplateSettings) -> String {
    format!("{:?} => {:?}", template.name(), template.destination)
}

/// Returns the write target for one of a template's files.
fn build_write_target(template: &TemplateSettings, path: &str, uses_secrets: bool) -> Target {
    Target {
        path: path.into(),
        mode: template.perms,
        uses_secrets,
        user: template.user.clone(),
        group: template.owning_group.clone(),
        create_dirs: template.create_dest_dirs,
        backup: template.backup,
    }
}

/// Writes all of a template's files. Returns whether any changed. No file is replaced until all are staged, so that a
/// full disk does not leave a new key beside an old certificate.
///
/// # Errors
/// A file can't be written. The message includes the path.
pub fn write_all_files(template: &TemplateSettings, product: &RenderedOutput) -> Result<bool, String> {
    let mut staged = stage_additional_files(template, product)?;
    staged.extend(stage_destination_files(template, product)?);
    install_all(staged)
}

/// Moves staged files into place. Returns whether there were any.
fn install_all(staged: Vec<StagedFile>) -> Result<bool, String> {
    let changed = !staged.is_empty();
    staged.into_iter().try_for_each(StagedFile::install).map(|()| changed)
}

/// If the template has `is_confined` set, checks the paths of its output. Rejects a file that is outside the sandbox
/// directory, or that would replace a setuid, setgid or special file. Also rejects names that start with a dot, which
/// are reserved for temporary files and the journals of template groups.
pub fn check_output_paths(template: &TemplateSettings, product: &RenderedOutput) -> Result<(), String> {
    if !template.is_confined {
        return Ok(());
    }
    let sandbox = &template.options.sandbox;
    let named = |error: io::Error| format!("{sandbox}: {}", format_io_error(&error));
    if template.create_dest_dirs {
        fs::create_dir_all(sandbox).map_err(named)?;
    }
    let root = fs::canonicalize(sandbox).map_err(named)?;
    for path in product.destination_files().map(|(path, _)| path).chain(product.files.iter().map(|file| &file.path)) {
        let real = resolve_in_sandbox(path, sandbox).map_err(|_| format!("{path}: the path leads out of {sandbox}"))?;
        let below = real.strip_prefix(&root).unwrap_or(&real);
        if below.as_os_str().is_empty() || below.iter().any(|name| name.as_encoded_bytes().starts_with(b".")) {
            return Err(format!("{path}: a template from the hub cannot write a hidden file"));
        }
        if fs::metadata(&real).is_ok_and(|found| !found.is_dir() && (!found.is_file() || found.mode() & 0o6000 != 0)) {
            return Err(format!("{path}: a template from the hub cannot replace a setuid, setgid or special file"));
        }
    }
    Ok(())
}

/// Writes a template's additional files, such as those from `writeToFile`. The template's `check` command may read
/// them. Returns whether any changed.
pub fn write_additional_files(template: &TemplateSettings, product: &RenderedOutput) -> Result<bool, String> {
    install_all(stage_additional_files(template, product)?)
}

/// Writes a template's additional files, such as those from `writeToFile`, to temporary paths.
///
/// For a template outside a group, this function is the first step of every write. It therefore starts by checking that
/// the template may write to all of its output paths, including those of the destination files.
fn stage_additional_files(template: &TemplateSettings, product: &RenderedOutput) -> Result<Vec<StagedFile>, String> {
    check_output_paths(template, product)?;
    let mut staged = Vec::new();
    for file in &product.files {
        let (target, text) = prepare_additional_file(file, &template.options.sandbox, product.uses_secrets)?;
        staged.extend(stage(&target, &text)?);
    }
    Ok(staged)
}

/// Stages a template's destination files, skipping those that are unchanged.
pub fn stage_destination_files(
    template: &TemplateSettings,
    product: &RenderedOutput,
) -> Result<Vec<StagedFile>, String> {
    let mut staged = Vec::new();
    for (path, text) in product.destination_files() {
        staged.extend(stage(&build_write_target(template, path, product.uses_secrets), text)?);
    }
    Ok(staged)
}

/// A template's pending file changes, which are applied together with those of its group.
#[derive(Default)]
pub struct PendingFileChanges {
    /// The staged files for the template's `destination`. The template's `check` command runs on these.
    pub destinations: Vec<StagedFile>,
    /// The other staged files: the template's additional files, and the hidden file that lists the outputs of
    /// `for_each`.
    pub others: Vec<StagedFile>,
    /// The files of `for_each` elements that no longer exist.
    pub gone: Vec<PathBuf>,
}

impl PendingFileChanges {
    /// Returns whether there are no changes.
    pub fn is_empty(&self) -> bool {
        self.destinations.is_empty() && self.others.is_empty() && self.gone.is_empty()
    }

    /// Converts the changes to file replacements and removals.
    pub(crate) fn into_replaced_files(self) -> impl Iterator<Item = ReplacedFile> {
        let new = self.destinations.into_iter().chain(self.others).map(StagedFile::into_replaced_file);
        new.chain(self.gone.into_iter().map(ReplacedFile::for_removal))
    }
}

/// Stages all changes for a template's output without replacing any file. Files that are the same in `installed`, the
/// output that was last written, are not looked at.
///
/// # Errors
/// A file can't be staged. The message includes the path.
pub fn stage_all_changes(
    template: &TemplateSettings,
    whole: &RenderedOutput,
    installed: Option<&RenderedOutput>,
) -> Result<PendingFileChanges, String> {
    let mut changes = PendingFileChanges::default();
    let difference = installed.map(|installed| whole.difference(installed));
    let product = difference.as_ref().unwrap_or(whole);
    // The path of a `for_each` element that does not become a file can be any value.
    let hide_paths = |reason: String| {
        let mut paths = product.destination_files().filter(|_| template.options.hides_values);
        match paths.find_map(|(path, _)| reason.strip_prefix(path.as_str())?.strip_prefix(": ")) {
            Some(cause) => format!("{}: {cause}", template.destination),
            None => reason.clone(),
        }
    };
    if !template.for_each.is_empty() {
        check_base_directory(template, product).map_err(hide_paths)?;
    }
    changes.destinations = stage_destination_files(template, product).map_err(hide_paths)?;
    for file in &product.files {
        let (target, text) = prepare_additional_file(file, &template.options.sandbox, product.uses_secrets)?;
        changes.others.extend(stage(&target, &text)?);
    }
    if !template.for_each.is_empty() && !installed.is_some_and(|installed| whole.has_same_destinations(installed)) {
        let (list, gone) = find_obsolete_files(template, whole)?;
        changes.others.extend(list);
        changes.gone = gone;
    }
    Ok(changes)
}

/// Splits a `for_each` destination into its fixed base directory and the templated remainder. All generated files must
/// be inside the base directory.
pub fn split_base_directory(destination: &str) -> Option<(&str, &str)> {
    let fixed = destination.split("{{").next().unwrap_or_default();
    let end = fixed.rfind('/')?;
    (end > 0).then(|| destination.split_at(end + 1))
}

/// Rejects the output if the name of a `for_each` element makes a path point outside the base directory.
fn check_base_directory(template: &TemplateSettings, product: &RenderedOutput) -> Result<(), String> {
    let (folder, _) = split_base_directory(&template.destination).unwrap_or((".", ""));
    if template.create_dest_dirs {
        let failed = |error| explain_failed_write(format!("{folder}: {}", format_io_error(&error)), folder.as_ref());
        fs::create_dir_all(folder).map_err(failed)?;
    }
    for (path, _) in product.destination_files() {
        resolve_in_sandbox(path, folder)
            .map_err(|_| format!("{path}: the path is outside the for_each directory {folder}"))?;
    }
    Ok(())
}

/// Finds the generated files that are no longer needed, because their `for_each` element is gone.
///
/// A hidden file in the output directory lists the files that were generated last time. If that list has to change, the
/// new version is written to a temporary file, which is returned as the first value.
fn find_obsolete_files(
    template: &TemplateSettings,
    product: &RenderedOutput,
) -> Result<(Option<StagedFile>, Vec<PathBuf>), String> {
    let (folder, rest) = split_base_directory(&template.destination).unwrap_or((".", &template.destination));
    // Other templates may write to the same directory, so include the template's destination and `for_each` expression
    // in the name of the hidden list file.
    let name = sanitize_file_name(&format!("{rest} {}", template.for_each));
    let list = Path::new(folder).join(format!(".{name}.for_each"));
    let said = |reason: String| format!("{}: {reason}", list.display());
    let before: BTreeSet<String> = match fs::read(&list) {
        Ok(text) => serde_json::from_slice(&text).map_err(|error| {
            said(format!(
                "the list of generated files is invalid ({error}); delete this file so that lictor creates a new list"
            ))
        })?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
        Err(error) => return Err(said(format_io_error(&error))),
    };
    let now: BTreeSet<String> = product.destination_files().map(|(path, _)| path.clone()).collect();
    if before == now {
        return Ok((None, Vec::new()));
    }
    let is_ours = |path: &&String| resolve_in_sandbox(path, folder).is_ok() && fs::symlink_metadata(path).is_ok();
    let gone = before.difference(&now).filter(is_ours).map(PathBuf::from).collect();
    let text = serde_json::to_vec(&now).map_err(|error| said(error.to_string()))?;
    let target = Target {
        path: list.clone(),
        mode: Some(LIST_FILE_MODE),
        uses_secrets: false,
        user: String::new(),
        group: String::new(),
        create_dirs: true,
        backup: false,
    };
    Ok((stage(&target, &text)?, gone))
}

/// The maximum number of characters that `sanitize_file_name` keeps.
const FILE_NAME_CHARS_MAX: usize = 40;

/// Sanitizes `text` for use in a file name. If sanitizing changes the text, the start of the text's digest is appended
/// to keep names distinct.
pub fn sanitize_file_name(text: &str) -> String {
    let plain = |letter: char| if letter.is_alphanumeric() || "._-".contains(letter) { letter } else { '-' };
    let name: String = text.chars().map(plain).take(FILE_NAME_CHARS_MAX).collect();
    if name == text { name } else { format!("{name}-{}", &Digest::of(text.as_bytes()).hex()[..8]) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::file_transaction::FileTransaction;
    use crate::settings::decode_agent_templates;

    /// Stages one file in `folder` for each of `names`, as an agent's `for_each` template would.
    fn stage_one_file_per_name(
        folder: &Path,
        for_each: &str,
        names: &[&str],
        others: Vec<FileToWrite>,
    ) -> Vec<ReplacedFile> {
        let destination = format!("{}/{{{{ . }}}}", folder.display());
        let keys = json!({"template": {"contents": "x", "for_each": for_each, "destination": destination}});
        let settings = decode_agent_templates(keys.as_object().cloned().expect("an object")).expect("it is right");
        let path = |name: &&str| (folder.join(name).display().to_string(), Bytes::from("x"));
        let product =
            RenderedOutput { destinations: names.iter().map(path).collect(), files: others, uses_secrets: false };
        stage_all_changes(&settings.templates[0], &product, None)
            .expect("nothing is in the way")
            .into_replaced_files()
            .collect()
    }

    #[test]
    fn templates_in_a_shared_directory_do_not_remove_each_others_files() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let folder = folder.path();
        let replace = |for_each: &str, names: &[&str]| {
            let switch = FileTransaction::new(
                folder.join("journal"),
                stage_one_file_per_name(folder, for_each, names, Vec::new()),
            );
            switch.execute().and_then(|()| switch.finish()).expect("nothing is in the way");
        };
        replace("services", &["a", "b"]);
        replace("nodes", &["c"]);
        replace("services", &["b"]);
        let there = ["a", "b", "c"].map(|name| folder.join(name).exists());
        assert_eq!(there, [false, true, true]);
    }

    #[test]
    fn a_template_in_a_file_group_can_append_to_a_file() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("log");
        fs::write(&path, "1").expect("a new file");
        let user = String::new();
        let group = String::new();
        let shown = path.display().to_string();
        let added = FileToWrite { path: shown, user, group, mode: None, appends: true, text: b"2".to_vec() };
        let all = stage_one_file_per_name(folder.path(), "services", &[], vec![added]);
        let new = all.iter().find(|file| file.path == path).and_then(|file| file.new.clone());
        assert_eq!(fs::read_to_string(new.expect("it is staged")).ok().as_deref(), Some("12"));
    }

    #[test]
    fn a_destination_is_split_at_the_last_slash_before_its_first_placeholder() {
        assert_eq!(split_base_directory("/etc/sites/a-{{ . }}/x"), Some(("/etc/sites/", "a-{{ . }}/x")));
        assert_eq!(split_base_directory("sites/{{ . }}"), Some(("sites/", "{{ . }}")));
        assert_eq!((split_base_directory("/{{ . }}"), split_base_directory("{{ . }}/x")), (None, None));
        assert_eq!(sanitize_file_name("web"), "web");
        assert_eq!(sanitize_file_name("{{ . }}.conf"), "---.---.conf-5058b847");
        assert_ne!(sanitize_file_name("a b"), sanitize_file_name("a/b"));
    }
}
