//! Reads the downloadable files of a lictor version, in the layout that `cross/release-directory` produces.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};

use agent_cli::command::Failure;
use agent_compat::{go, text};
use agent_core::digest::Digest;
use agent_daemon::release_package::elf_architecture;
use agent_fleet_records::release::{FILE_BYTES_MAX, PlatformBuild};
use agent_node_rules::plugin::release::PORTABLE_TARGET;
use flate2::read::GzDecoder;

use super::ContentStore;
use super::plugin_selection::PluginSelection;
use crate::cli::plugin::read_bounded_file;

const CHECKSUMS_FILE: &str = "SHA256SUMS";

const CHECKSUMS_BYTES_MAX: u64 = 1 << 20;

/// The directory of the bundled plugins in a support archive.
const PLUGIN_PREFIX: &str = "common/usr/lib/lictor/plugins/";

/// The license notices in a support archive.
const NOTICES_PATH: &str = "common/usr/share/doc/lictor/copyright";

/// The name of the license notices in a release. They are listed with the plugins, because every version of the agent
/// installs those files.
pub(super) const NOTICES_FILE: &str = "NOTICES.txt";

/// The builds of one lictor version. Their files are not packed yet, so each `ReleaseFile` has an empty list of
/// packages.
#[derive(Default)]
pub(super) struct Distribution {
    pub version: String,
    pub builds: BTreeMap<String, PlatformBuild>,
    pub warnings: Vec<String>,
}

/// The parts of `lictor-VERSION-ARCHITECTURE-unknown-linux-musl-FLAVOR`.
struct BinaryName<'a> {
    file: &'a str,
    version: &'a str,
    architecture: &'a str,
    flavor: &'a str,
}

impl<'a> BinaryName<'a> {
    fn parse(file: &'a str) -> Option<BinaryName<'a>> {
        let (start, flavor) = file.strip_prefix("lictor-")?.rsplit_once("-unknown-linux-musl-")?;
        let (version, architecture) = start.rsplit_once('-')?;
        matches!(flavor, "full" | "edge").then_some(BinaryName { file, version, architecture, flavor })
    }

    /// The suffixes of the plugin files that this binary can load, in order of preference. `plugin_updates::bundled`
    /// uses the same order.
    fn plugin_file_suffixes(&self) -> Vec<String> {
        let component = (self.flavor == "full").then(|| ".wasm".to_owned());
        let suffixes =
            [Some(format!(".{}.cwasm", self.architecture)), component, Some(format!(".{PORTABLE_TARGET}.cwasm"))];
        suffixes.into_iter().flatten().collect()
    }
}

impl Distribution {
    /// Reads the binaries of `directory` and the selected plugins into `contents`.
    pub(super) fn read(
        directory: &str,
        selection: &PluginSelection,
        contents: &mut ContentStore,
    ) -> Result<Distribution, Failure> {
        let source = DownloadDirectory::open(directory)?;
        let binaries: Vec<BinaryName> = source.names.iter().filter_map(|name| BinaryName::parse(name)).collect();
        let Some(first) = binaries.first() else {
            return Err(Failure::new(format!(
                "{directory} has no lictor binary: it needs files named lictor-VERSION-ARCH-unknown-linux-musl-FLAVOR, \
                 where FLAVOR is full or edge"
            )));
        };
        if let Some(other) = binaries.iter().find(|binary| binary.version != first.version) {
            return Err(Failure::new(format!(
                "{directory} has binaries of the versions {} and {}: use a directory with one version",
                first.version, other.version
            )));
        }
        let mut dist = Distribution { version: first.version.to_owned(), ..Distribution::default() };
        binaries.iter().try_for_each(|binary| dist.add_build(&source, binary, selection, contents))?;
        Ok(dist)
    }

    fn add_build(
        &mut self,
        source: &DownloadDirectory,
        name: &BinaryName,
        selection: &PluginSelection,
        contents: &mut ContentStore,
    ) -> Result<(), Failure> {
        let BinaryName { file, version, architecture, flavor } = *name;
        let platform = format!("{architecture}-{flavor}");
        let binary = source.read_verified(file)?;
        if let Some(actual) = elf_architecture(&binary).filter(|actual| *actual != architecture) {
            self.warnings.push(format!("{file} is a binary for {actual}, so {architecture} nodes cannot run it"));
        }
        let archive = format!("lictor-{version}-{architecture}-support.tar.gz");
        let mut available = BTreeMap::new();
        if source.names.contains(&archive) {
            let failed = |error| Failure::new(format!("could not unpack {}/{archive}: {error}", source.directory));
            available = read_plugins(&source.read_verified(&archive)?).map_err(failed)?;
        } else {
            self.warnings.push(format!("the release has no plugins for {platform}, because {archive} is missing"));
        }
        let mut plugins = BTreeMap::new();
        let mut loadable = BTreeSet::new();
        for suffix in name.plugin_file_suffixes() {
            for (file, bytes) in &available {
                if file
                    .strip_suffix(&suffix)
                    .is_some_and(|plugin| loadable.insert(plugin) && selection.includes(plugin))
                {
                    plugins.insert(file.clone(), contents.insert_file(bytes.clone()));
                }
            }
        }
        selection.check_available(&platform, &loadable)?;
        if let Some(notices) = available.get(NOTICES_FILE) {
            plugins.insert(NOTICES_FILE.to_owned(), contents.insert_file(notices.clone()));
        }
        let components = available.keys().filter_map(|file| file.strip_suffix(".wasm"));
        let omitted = components.filter(|plugin| selection.includes(plugin) && !loadable.contains(plugin));
        let omitted = omitted.collect::<Vec<_>>().join(", ");
        if !omitted.is_empty() {
            self.warnings.push(format!("{platform} lacks the plugins that {archive} has not precompiled: {omitted}"));
        }
        let engine = agent_wasm::engine_of_binary(&binary);
        self.builds.insert(platform, PlatformBuild { binary: contents.insert_file(binary), plugins, engine });
        Ok(())
    }
}

/// A directory with the downloaded binaries and support archives of one lictor version.
struct DownloadDirectory<'a> {
    directory: &'a str,
    names: BTreeSet<String>,
    /// The text of [`CHECKSUMS_FILE`], if that file exists.
    checksums: Option<String>,
}

impl<'a> DownloadDirectory<'a> {
    fn open(directory: &'a str) -> Result<DownloadDirectory<'a>, Failure> {
        let list = || -> io::Result<BTreeSet<String>> {
            std::fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
        };
        let names =
            list().map_err(|error| Failure::new(format!("open {directory}: {}", go::format_io_error(&error))))?;
        let path = format!("{directory}/{CHECKSUMS_FILE}");
        let checksums = names.contains(CHECKSUMS_FILE).then(|| read_text(&path, CHECKSUMS_BYTES_MAX)).transpose()?;
        Ok(DownloadDirectory { directory, names, checksums })
    }

    fn read_verified(&self, name: &str) -> Result<Vec<u8>, Failure> {
        let path = format!("{}/{name}", self.directory);
        let bytes = read_bounded_file(&path, FILE_BYTES_MAX)?;
        let Some(checksums) = &self.checksums else { return Ok(bytes) };
        // Ignore an asterisk before a file name. `sha256sum` adds the asterisk if it has read the file in binary mode.
        let mut entries = checksums.lines().filter_map(|line| line.split_once(' '));
        let problem = match entries.find(|(_, listed)| listed.trim_start_matches([' ', '*']) == name) {
            Some((digest, _)) if Digest::parse(digest) == Ok(Digest::of(&bytes)) => return Ok(bytes),
            Some(_) => "does not match its checksum in",
            None => "is not listed in",
        };
        Err(Failure::new(format!("{path} {problem} {CHECKSUMS_FILE}: copy or download the files again")))
    }
}

/// Reads and decodes a text file.
pub(super) fn read_text(path: &str, bytes_max: u64) -> Result<String, Failure> {
    let bytes = read_bounded_file(path, bytes_max)?;
    let decoded = text::decode(&bytes).map_err(|error| Failure::new(format!("{path}: {error}")))?;
    Ok(decoded.into_owned())
}

/// Returns the plugin files and license notices in a `lictor-VERSION-ARCH-support.tar.gz` archive, keyed by file name.
fn read_plugins(compressed: &[u8]) -> io::Result<BTreeMap<String, Vec<u8>>> {
    // Read the stream to its end, because the gzip checksum is verified only there.
    let mut unpacked = Vec::new();
    if GzDecoder::new(compressed).take(FILE_BYTES_MAX + 1).read_to_end(&mut unpacked)? as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("its content is larger than {} MiB", FILE_BYTES_MAX >> 20)));
    }
    let mut archive = tar::Archive::new(&unpacked[..]);
    let mut plugins = BTreeMap::new();
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let name = if path == NOTICES_PATH { Some(NOTICES_FILE) } else { path.strip_prefix(PLUGIN_PREFIX) };
        if let Some(name) = name.filter(|_| entry.header().entry_type().is_file()) {
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes)?;
            plugins.insert(name.to_owned(), bytes);
        }
    }
    Ok(plugins)
}
