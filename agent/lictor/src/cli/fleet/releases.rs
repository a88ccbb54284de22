//! Describes the releases of a plan, and uploads their files.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use agent_cli::command::{Failure, Invocation};
use agent_compat::duration::parse_ms;
use agent_compat::go::format_io_error;
use agent_core::state::blob::BlobRef;
use agent_fleet_records::desired::check::LabelsBySite;
use agent_fleet_records::desired::plan::Plan;
use agent_fleet_records::desired::{Assignment, Item, ItemKind};
use agent_fleet_records::release::transfer::{CHUNK_BYTES, release_part_for_bundle_item};
use agent_fleet_records::release::{Manifest, ReleaseFile, ReleasePart, SignedRelease};
use agent_fleet_rules::release::shortest_rolling_restart_timeout;
use agent_node_rules::plugin::release as plugin_release;
use agent_node_rules::plugin::release::{PORTABLE_TARGET, storage_name_for_releases};
use agent_wasm::{Host, PLATFORM};

use super::directory::Directory;
use super::format_count;
use super::hub::HubClient;

/// The maximum number of times that a file's chunks are sent. An upload restarts when a server has lost or discarded
/// its copy of the file.
const FILE_UPLOAD_ATTEMPTS_MAX: u64 = 3;

fn parse_manifest(content: &[u8]) -> Option<Manifest> {
    Some(SignedRelease::parse(str::from_utf8(content).ok()?).ok()?.manifest)
}

/// Summarizes one part of a release: the agent or the configuration. The summary also names the release that is
/// replaced.
///
/// `new` is the signed manifest of the release, and `old` is that of the replaced release. Returns `None` if `new`
/// cannot be parsed.
pub fn release_summary_lines(part: ReleasePart, old: Option<&[u8]>, new: &[u8]) -> Option<Vec<String>> {
    let title = |manifest: &Manifest| format!("release {} (sequence {})", manifest.name, manifest.sequence);
    let old = old.and_then(parse_manifest);
    let new = parse_manifest(new)?;
    let replaced = old.as_ref().map(|old| format!(", replacing {}", title(old))).unwrap_or_default();
    let mut lines = vec![format!("{}{replaced}", title(&new))];
    match part {
        ReleasePart::Agent => lines.extend(new.builds.iter().map(|(platform, build)| {
            let files: Vec<&ReleaseFile> = build.plugins.values().chain([&build.binary]).collect();
            format!("lictor {} for {platform}: {}", new.version, format_download_size(&files))
        })),
        ReleasePart::Config => {
            lines.extend(
                new.config.iter().map(|file| format!("{}: {}", part.description(), format_download_size(&[file]))),
            );
        }
    }
    if old.is_some_and(|old| old.sequence >= new.sequence && old != new) {
        lines.push("Warning: nodes that have confirmed the replaced release reject one that is not newer.".to_owned());
    }
    Some(lines)
}

fn format_download_size(files: &[&ReleaseFile]) -> String {
    let bytes = |has_base: bool| -> u64 {
        files.iter().filter_map(|file| file.smallest_package(|_| has_base)).map(|package| package.blob.size).sum()
    };
    match (bytes(false), bytes(true)) {
        (full, delta) if delta < full => format!("{full} bytes to download, or {delta} as a delta"),
        (full, _) => format!("{full} bytes to download"),
    }
}

/// Returns a warning for each precompiled plugin that the engine of a release for the same site cannot load. Where the
/// engine of a binary or a `.cwasm` file is unknown, it is taken to be that of this binary.
pub fn plugin_engine_warnings(directory: &Directory, sites: &LabelsBySite) -> BTreeSet<String> {
    let items = || directory.revision.assignments.iter().flat_map(|it| it.items.iter().map(move |item| (it, item)));
    let is_agent = |item: &Item| release_part_for_bundle_item(item.kind, &item.name) == Some(ReleasePart::Agent);
    let mut warnings = BTreeSet::new();
    for (updated, item) in items().filter(|(_, item)| is_agent(item)) {
        let Some(release) = directory.content(&item.content).and_then(parse_manifest) else { continue };
        let selected: Vec<_> = sites.iter().filter(|(name, labels)| updated.selects(name, labels)).collect();
        for (assignment, plugin) in items().filter(|(_, item)| item.kind == ItemKind::Plugin) {
            if selected.iter().any(|(name, labels)| assignment.selects(name, labels)) {
                warnings.extend(missing_variant_warning(directory, assignment, &plugin.name, &release));
            }
        }
    }
    warnings
}

fn missing_variant_warning(
    directory: &Directory,
    assignment: &Assignment,
    plugin: &str,
    release: &Manifest,
) -> Option<String> {
    let file = |name: &str| {
        let item = assignment.items.iter().find(|item| item.kind == ItemKind::PluginFile && item.name == name)?;
        directory.content(&item.content)
    };
    let compiled =
        file(&storage_name_for_releases(plugin)).and_then(|file| plugin_release::Manifest::decode(file).ok());
    let variants = compiled.map(|(manifest, _)| manifest.variants).unwrap_or_default();
    release.builds.iter().find_map(|(platform, build)| {
        let engine = build.engine.unwrap_or(PLATFORM.engine);
        let for_cpu = variants.iter().filter(|it| it.target == PORTABLE_TARGET || platform.starts_with(&it.target));
        let mut engines: Vec<_> = for_cpu.map(|variant| variant.engine).collect();
        engines.extend(file(plugin).is_some_and(Host::is_compiled).then_some(PLATFORM.engine));
        (!engines.is_empty() && !engines.iter().any(|compiler| engine.runs_code_of(*compiler))).then(|| {
            format!(
                "plugin {plugin:?} is not precompiled for engine {engine} of release {} ({platform}), so nodes without \
                 the compiler will refuse the release: run `lictor plugin sign -release` with the new version",
                release.name
            )
        })
    })
}

/// Returns a warning if a plan delivers a release and `timeout` is too short for a site with several servers. The check
/// assumes such a site, because the hub does not know how many servers each site has.
pub fn rollout_timeout_warning(plan: &Plan, timeout: &str) -> Option<String> {
    let mut delivered = plan.changes.iter().filter(|(change, sites)| change.new.is_some() && sites.count > 0);
    delivered.find(|(change, _)| release_part_for_bundle_item(change.kind, &change.name).is_some())?;
    let limit = Duration::from_millis(parse_ms(timeout).ok()?);
    let servers = [3, 5].into_iter().find(|servers| limit < shortest_rolling_restart_timeout(*servers))?;
    Some(format!(
        "-timeout={timeout} may be too short for a site with {servers} servers, which restart for a release one after \
         the other: allow {}m, plus the time for the download",
        shortest_rolling_restart_timeout(servers).as_secs() / 60
    ))
}

/// Uploads the release files that the hub's servers lack.
pub fn upload_files(run: &mut Invocation, hub: &HubClient, directory: &Directory) -> Result<(), Failure> {
    let mut missing = Vec::new();
    for (blob, path) in directory.release_files() {
        let offset = hub.put_release_chunk(blob, 0, Vec::new())?;
        missing.extend((offset < blob.size).then_some((blob, path, offset)));
    }
    if !missing.is_empty() {
        let bytes: u64 = missing.iter().map(|(blob, _, offset)| blob.size - offset).sum();
        run.print_line(&format!("Uploading {} ({bytes} bytes)", format_count(missing.len(), "release file")));
    }
    missing.into_iter().try_for_each(|(blob, path, offset)| upload_file(hub, blob, path, offset))
}

fn upload_file(hub: &HubClient, blob: &BlobRef, path: &Path, mut offset: u64) -> Result<(), Failure> {
    let failure = |cause: &str| Failure::new(format!("Error uploading {}: {cause}", path.display()));
    let file = File::open(path).map_err(|error| failure(&format_io_error(&error)))?;
    for _ in 0..FILE_UPLOAD_ATTEMPTS_MAX * blob.size.div_ceil(CHUNK_BYTES as u64) {
        let mut chunk = vec![0; (blob.size - offset).min(CHUNK_BYTES as u64) as usize];
        file.read_exact_at(&mut chunk, offset).map_err(|error| failure(&format_io_error(&error)))?;
        offset = hub.put_release_chunk(blob, offset, chunk)?;
        if offset >= blob.size {
            return Ok(());
        }
    }
    Err(failure("the hub keeps discarding the file: check that it has not changed, and run the command again"))
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeMap;

    use agent_fleet_records::desired::ItemKind;
    use agent_fleet_records::desired::plan::{AffectedSites, Change};
    use agent_fleet_records::release::{Encoding, Package, PlatformBuild};

    use super::*;

    /// Returns a manifest with three downloadable files, whose contents are the strings `whole binary`, `delta` and
    /// `fragment`.
    pub fn sample_manifest(sequence: u64) -> Manifest {
        let package = |content: &[u8], encoding, base| Package { blob: BlobRef::of(content), encoding, base };
        let file = |packages| ReleaseFile { content: BlobRef::of(b"content"), packages };
        let delta = package(b"delta", Encoding::Delta, Some(BlobRef::of(b"base")));
        let binary = file(vec![package(b"whole binary", Encoding::Lzma2, None), delta]);
        Manifest {
            name: format!("r{sequence}"),
            sequence,
            version: "0.11.1".into(),
            builds: [("aarch64-edge".to_owned(), PlatformBuild { engine: None, binary, plugins: BTreeMap::new() })]
                .into(),
            config: Some(file(vec![package(b"fragment", Encoding::Lzma2, None)])),
            ..Manifest::default()
        }
    }

    #[test]
    fn a_rollout_timeout_that_is_too_short_for_a_release_causes_a_warning() {
        let warning = |name: &str, timeout: &str| {
            let change = Change { kind: ItemKind::Key, name: name.into(), old: None, new: Some(BlobRef::of(b"new")) };
            let changes = [(change, AffectedSites { count: 1, example: "shop".into() })].into();
            rollout_timeout_warning(&Plan { changes, ..Plan::default() }, timeout).unwrap_or_default()
        };
        let release = ReleasePart::Agent.key();
        for (timeout, servers, needed) in [("1m", "3 servers", "allow 2m"), ("2m", "5 servers", "allow 7m")] {
            let text = warning(release, timeout);
            assert!(text.contains(servers) && text.contains(needed), "{text}");
        }
        assert_eq!([warning(release, "7m"), warning(release, ""), warning("app/price", "1m")], ["", "", ""]);
    }

    #[test]
    fn a_plan_summarizes_the_release_and_warns_about_a_downgrade() {
        let [first, second] = [1, 2].map(|it| SignedRelease::sign(&sample_manifest(it), &[]).unwrap().into_bytes());
        assert_eq!(
            release_summary_lines(ReleasePart::Agent, Some(&first[..]), &second).unwrap(),
            [
                "release r2 (sequence 2), replacing release r1 (sequence 1)",
                "lictor 0.11.1 for aarch64-edge: 12 bytes to download, or 5 as a delta"
            ]
        );
        let lines = release_summary_lines(ReleasePart::Config, Some(&second[..]), &first).unwrap();
        assert_eq!(lines[1], "configuration fragment: 8 bytes to download");
        assert!(lines[2].starts_with("Warning: "));
        assert_eq!(release_summary_lines(ReleasePart::Agent, None, b"{}"), None);
    }
}
