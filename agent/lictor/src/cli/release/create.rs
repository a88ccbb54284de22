//! `release create`: validates all inputs, then packs and signs them, and only then writes the directory.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use agent_cli::command::{Failure, Invocation};
use agent_compat::goflag::ParsedFlags;
use agent_core::signature::SigningKey;
use agent_core::state::blob::BlobRef;
use agent_daemon::{config, release_package};
use agent_fleet_records::release::{
    Encoding, Manifest, Package, PlatformBuild, ReleaseFile, ReleaseKey, SignedRelease,
};
use agent_runtime::env::{Clock, SystemClock};

use super::dist::{Distribution, read_text};
use super::plugin_selection::PluginSelection;
use super::{ContentStore, directory, show, warn};
use crate::cli::plugin::sign::read_signing_key;
use crate::cli::plugin::single_argument;

/// The Unix time of 2026-01-01T00:00:00Z. A clock that shows an earlier time is wrong. If a release took its sequence
/// number from such a clock, nodes would reject the release as a replay.
const PLAUSIBLE_UNIX_SECONDS_MIN: u64 = 1_767_225_600;

const CONFIG_FRAGMENT_BYTES_MAX: u64 = 1 << 20;

/// The builds of an earlier version, by platform.
type BaseBuilds = BTreeMap<String, PlatformBuild>;

pub(super) fn create(run: &mut Invocation) -> Result<(), Failure> {
    let out = single_argument(run, "DIRECTORY")?;
    directory::check_empty_or_missing(&out)?;
    let keys = read_keys(&run.flags)?;
    let mut contents = ContentStore::default();
    let mut manifest = build_manifest(run, &out, &mut contents)?;
    let signers: Vec<ReleaseKey> = keys.iter().map(|key| ReleaseKey(key.public())).collect();
    if !manifest.trusted_keys.is_empty() && !signers.iter().any(|key| manifest.trusted_keys.contains(key)) {
        warn(
            run,
            "no signing key is among the -trust keys. After this release, nodes accept only the -trust keys, so make \
             sure that you have their private keys: sign with one of them too",
        );
    }
    let base_paths = run.flags.all("base").to_vec();
    let mut bases = Vec::new();
    for path in &base_paths {
        let base = read_base_builds(path, &manifest, &mut contents)?;
        if base.is_empty() && !manifest.builds.is_empty() {
            warn(run, &format!("-base {path} adds no delta, because it has no binary for this release's platforms"));
        }
        bases.push(base);
    }
    let mut packer =
        ReleasePacker { contents: &contents, packages: BTreeMap::new(), downloads: ContentStore::default() };
    let packed = packer.pack_release(run, &mut manifest, &bases);
    packed.map_err(|error| Failure::new(format!("could not pack the release: {error}")))?;
    for (path, base) in base_paths.iter().zip(&bases) {
        warn_of_omitted_deltas(run, path, base, &manifest);
    }
    directory::write_release(&out, &SignedRelease::sign(&manifest, &keys).map_err(Failure::new)?, &packer.downloads)?;
    let signers: Vec<String> = signers.iter().map(ToString::to_string).collect();
    run.print_line(&show::summary(&manifest, &signers));
    run.print_line(&format!(
        "\nWrote {out}. To roll it out, add `release = \"PATH\"` to an assignment, with the release's path in the \
         fleet directory, and run `lictor fleet apply`."
    ));
    Ok(())
}

fn read_keys(flags: &ParsedFlags) -> Result<Vec<SigningKey>, Failure> {
    match flags.all("key") {
        [] => Err(Failure::new("-key is missing: specify the private key file from `lictor release keygen`")),
        paths => paths.iter().map(|path| read_signing_key(path, "release keygen")).collect(),
    }
}

/// Reads the release's input files into `contents`, and returns a valid manifest. The files are not packed yet, so
/// their `packages` lists are empty.
fn build_manifest(run: &mut Invocation, out: &str, contents: &mut ContentStore) -> Result<Manifest, Failure> {
    let flags = &run.flags;
    if !flags.is_set("binaries") && !flags.is_set("config") {
        return Err(Failure::new("the release would be empty: specify -binaries, -config, or both"));
    }
    if flags.is_set("plugins") && !flags.is_set("binaries") {
        return Err(Failure::new("-plugins requires -binaries"));
    }
    let plugins = PluginSelection::parse(flags.all("plugins"))?;
    let directory_name = Path::new(out).file_name().unwrap_or_default().to_string_lossy();
    let trusted_keys: Result<Vec<ReleaseKey>, _> = flags.all("trust").iter().map(|key| key.parse()).collect();
    let dist = flags.last("binaries").map(|path| Distribution::read(path, &plugins, contents)).transpose()?;
    let Distribution { version, builds, warnings } = dist.unwrap_or_default();
    let manifest = Manifest {
        name: flags.last("name").unwrap_or(&directory_name).to_owned(),
        sequence: match flags.is_set("sequence") {
            true => flags.uint("sequence"),
            false => sequence_number_from_unix_time(SystemClock.wall_ms() / 1000)?,
        },
        sites: parse_sites(flags.all("sites"))?,
        trusted_keys: trusted_keys.map_err(|error| Failure::new(format!("-trust: {error}")))?,
        version,
        builds,
        config: flags.last("config").map(read_config_fragment).transpose()?.map(|bytes| contents.insert_file(bytes)),
    };
    manifest.check().map_err(Failure::new)?;
    warnings.iter().for_each(|warning| warn(run, warning));
    Ok(manifest)
}

fn sequence_number_from_unix_time(now_seconds: u64) -> Result<u64, Failure> {
    match now_seconds >= PLAUSIBLE_UNIX_SECONDS_MIN {
        true => Ok(now_seconds),
        false => Err(Failure::new("the clock of this machine is before 2026: set the clock, or specify -sequence")),
    }
}

fn parse_sites(lists: &[String]) -> Result<Vec<String>, Failure> {
    let patterns = lists.iter().flat_map(|list| list.split(','));
    // Convert to lower case, because the patterns match datacenter names, which are lower case.
    let patterns: Vec<String> = patterns.map(|pattern| pattern.trim().to_ascii_lowercase()).collect();
    // Reject an empty pattern, so that an unset shell variable does not make the release valid for all sites.
    match patterns.iter().any(String::is_empty) {
        true => Err(Failure::new("-sites has an empty pattern: list patterns such as shop-*, or remove the flag")),
        false => Ok(patterns),
    }
}

fn read_config_fragment(path: &str) -> Result<Vec<u8>, Failure> {
    let text = read_text(path, CONFIG_FRAGMENT_BYTES_MAX)?;
    config::check_config_fragment(path, &text).map_err(|error| Failure::new(error.message_with_hints()))?;
    Ok(text.into_bytes())
}

/// Reads the builds at `path`, which is the value of one `-base` flag, into `contents`. Returns only the builds whose
/// platform is also in `manifest`.
fn read_base_builds(path: &str, manifest: &Manifest, contents: &mut ContentStore) -> Result<BaseBuilds, Failure> {
    let shared = |mut builds: BaseBuilds| {
        builds.retain(|platform, _| manifest.builds.contains_key(platform));
        builds
    };
    if !directory::is_release(path) {
        return Ok(shared(Distribution::read(path, &PluginSelection::All, contents)?.builds));
    }
    let earlier = directory::read_release(path)?.manifest;
    if earlier.sequence >= manifest.sequence {
        return Err(Failure::new(format!(
            "the sequence number {} is not above {}, which {path} has, so its nodes would reject the release: check \
             the clock, or specify a higher -sequence",
            manifest.sequence, earlier.sequence
        )));
    }
    let builds = shared(earlier.builds);
    for file in builds.values().flat_map(|build| build.plugins.values().chain([&build.binary])) {
        contents.insert(directory::read_content(path, file)?);
    }
    Ok(builds)
}

fn warn_of_omitted_deltas(run: &mut Invocation, path: &str, base: &BaseBuilds, manifest: &Manifest) {
    for (platform, earlier) in base {
        let binary = &manifest.builds[platform].binary;
        let earlier = earlier.binary.content;
        if binary.content != earlier && binary.packages.iter().all(|package| package.base != Some(earlier)) {
            let reason = "it would be no smaller than the whole binary, which these nodes will download";
            warn(run, &format!("-base {path} adds no delta for the {platform} binary, because {reason}"));
        }
    }
}

/// Packs a release's files into downloadable packages. A file that several builds share is packed only once.
struct ReleasePacker<'a> {
    contents: &'a ContentStore,
    /// The packages created so far. A package holds either a whole file, or a delta from an older file.
    ///
    /// - The key is `(file, None)` for a whole file, and `(file, Some(older_file))` for a delta.
    /// - The value is `None` if the delta was discarded because it was no smaller than the package of the whole file.
    packages: BTreeMap<(BlobRef, Option<BlobRef>), Option<Package>>,
    downloads: ContentStore,
}

impl ReleasePacker<'_> {
    fn pack_release(&mut self, run: &mut Invocation, manifest: &mut Manifest, bases: &[BaseBuilds]) -> io::Result<()> {
        for (platform, build) in &mut manifest.builds {
            run.eprint_line(&format!("Packing {platform}..."));
            let earlier: Vec<&PlatformBuild> = bases.iter().filter_map(|base| base.get(platform)).collect();
            self.pack_file_and_deltas(&mut build.binary, earlier.iter().map(|build| &build.binary).collect())?;
            for (name, plugin) in &mut build.plugins {
                self.pack_file_and_deltas(
                    plugin,
                    earlier.iter().filter_map(|build| build.plugins.get(name)).collect(),
                )?;
            }
        }
        manifest.config.iter_mut().try_for_each(|fragment| self.pack_file_and_deltas(fragment, Vec::new()))
    }

    fn pack_file_and_deltas(&mut self, file: &mut ReleaseFile, bases: Vec<&ReleaseFile>) -> io::Result<()> {
        for base in [None].into_iter().chain(bases.iter().map(|base| Some(base.content))) {
            let key = (file.content, base);
            let package = match self.packages.get(&key) {
                Some(known) => *known,
                None => self.pack(file, base)?,
            };
            self.packages.insert(key, package);
            if let Some(package) = package.filter(|package| !file.packages.contains(package)) {
                file.packages.push(package);
            }
        }
        Ok(())
    }

    /// Packs `file` into a package, and verifies the package by unpacking it. With `base`, the package is a delta from
    /// that earlier file.
    ///
    /// Each file is packed whole first, and a delta is useful only if it is smaller than that package. Returns `None`
    /// if it is not.
    fn pack(&mut self, file: &ReleaseFile, base: Option<BlobRef>) -> io::Result<Option<Package>> {
        let contents = self.contents;
        let content = contents.get(&file.content);
        let base_content = base.map(|base| contents.get(&base));
        let (encoding, bytes) = match base_content {
            Some(base_content) => (Encoding::Delta, release_package::pack_delta(base_content, content)?),
            None => release_package::pack_whole_file(content)?,
        };
        if file.packages.first().is_some_and(|whole| whole.blob.size <= bytes.len() as u64) {
            return Ok(None);
        }
        if release_package::unpack_bytes(&bytes, encoding, base_content, file.content.size)? != content {
            return Err(io::Error::other("a package does not unpack to its content"));
        }
        Ok(Some(Package { blob: self.downloads.insert(bytes), encoding, base }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generating_a_sequence_number_fails_if_the_clock_is_before_2026() {
        let start = "2026-01-01T00:00:00Z".parse::<jiff::Timestamp>().unwrap().as_second().unsigned_abs();
        assert_eq!(sequence_number_from_unix_time(start), Ok(start));
        assert!(sequence_number_from_unix_time(start - 1).unwrap_err().message.contains("-sequence"));
    }
}
