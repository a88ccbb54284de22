//! Downloads and installs the files of a release, and test-runs the release's binary while the current agent keeps
//! running.
//!
//! A file gets its final name only after it has been verified and synced, so staging can be interrupted at any point
//! and repeated. If the node already has a file's content, staging links to the local file. A local file can also
//! serve as the base of a delta.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use agent_compat::duration::format_ms;
use agent_core::state::blob::BlobRef;
use agent_fleet_records::release::{Package, ReleaseFile, ReleasePart, SelectedReleases};
use agent_fleet_rules::release::{AcceptedReleases, LaunchParameters, StagingError};
use agent_runtime::disk_space::available_bytes;
use agent_runtime::durable_file;
use agent_runtime::process_group::ProcessGroup;
use rustix::io::Errno;
use tokio::io::AsyncReadExt;

use super::directory::create_private_directory;
use super::handover::{Handover, describe_exit, describe_spawn_error};
use super::installation::DiskReleaseInstaller;
use super::integrity::has_content;
use super::source::PackageSource;
use crate::agent::ValidationError;
use crate::release_package::unpack;

/// The disk space that an update must leave free for the agent's own data.
const FREE_DISK_BYTES_MIN: u64 = 16 << 20;

/// The time limit for a release's binary to validate the configuration.
const VALIDATION_TIME_MAX: Duration = Duration::from_secs(60);

/// How much of a failed validation's output is reported.
const VALIDATION_OUTPUT_BYTES_MAX: u64 = 1024;

const BUFFER_BYTES: usize = 64 << 10;

/// A file that is not installed yet.
struct FileToInstall {
    path: PathBuf,
    content: BlobRef,
    /// The package to download. `None` if the content can be copied from the file in `local`.
    package: Option<Package>,
    /// An existing file on this node to build the new file from. Without `package`, this file is copied. With a delta
    /// package, it is the base of the delta.
    local: Option<PathBuf>,
}

/// Classifies an I/O error during staging. Each package is verified before it is decoded, so an invalid-data error
/// means that the release itself is unusable.
fn to_stage_error(error: io::Error) -> StagingError {
    use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof, Unsupported};
    match error.kind() {
        InvalidData | InvalidInput | UnexpectedEof | Unsupported => {
            StagingError::Unusable(format!("could not be unpacked: {error}"))
        }
        _ => StagingError::Shortage(error.to_string()),
    }
}

impl DiskReleaseInstaller {
    /// Installs the files of `candidate` that are missing or damaged. Returns whether there were any.
    pub(super) async fn install_files(
        &self,
        source: PackageSource<'_>,
        candidate: &AcceptedReleases,
    ) -> Result<bool, StagingError> {
        let parts = ReleasePart::ALL.map(|part| self.list_release_files(candidate, part));
        let wanted = parts.concat();
        let handover = self.handover.clone();
        let installed_plugins = self.installed_plugins.clone();
        let survey = self.run_file_operation(move |directory| {
            let plugins = handover.plugins_path().into_iter().chain([installed_plugins.clone()]);
            let plugins = plugins.flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path());
            let released = handover.launch.selection.agent.as_ref().map(|release| directory.binary_path(release));
            let binaries = released.into_iter().chain(["/proc/self/exe".into(), handover.installed_binary]);
            create_private_directory(directory.path())?;
            let mut missing = find_missing_files(wanted, &binaries.chain(plugins).collect::<Vec<_>>())?;
            let has_changes = !missing.is_empty();
            missing.retain(|file| file.link(directory.path(), &installed_plugins).is_err());
            Ok((missing, has_changes))
        });
        let (missing, has_changes) = survey.await.map_err(to_stage_error)?;
        if !missing.is_empty() {
            self.write_files(source, missing, &candidate.selection).await?;
        }
        for (part, files) in ReleasePart::ALL.into_iter().zip(parts).filter(|(_, files)| !files.is_empty()) {
            let Some(release) = candidate.selection.get(part).clone() else { continue };
            self.run_file_operation(move |directory| directory.protect(&release, part, &files))
                .await
                .map_err(to_stage_error)?;
        }
        Ok(has_changes)
    }

    async fn write_files(
        &self,
        source: PackageSource<'_>,
        missing: Vec<FileToInstall>,
        selection: &SelectedReleases,
    ) -> Result<(), StagingError> {
        let packages: Vec<BlobRef> = missing.iter().filter_map(|file| Some(file.package?.blob)).collect();
        source.delete_stale_downloads(packages.iter().map(|blob| blob.digest).collect()).await;
        let available =
            self.run_file_operation(|directory| available_bytes(directory.path())).await.map_err(to_stage_error)?;
        let mut download_bytes = 0;
        for blob in packages {
            download_bytes += blob.size.saturating_sub(source.store().stored_bytes(blob).await);
        }
        let needed = download_bytes + missing.iter().map(|file| file.content.size).sum::<u64>();
        if needed > 0 && needed + FREE_DISK_BYTES_MIN > available {
            let needed = (needed + FREE_DISK_BYTES_MIN).div_ceil(1 << 20);
            let available = available >> 20;
            return Err(StagingError::Shortage(format!(
                "the data directory needs {needed} MiB free, and has {available} MiB"
            )));
        }
        if download_bytes > 0 {
            tracing::info!(bytes = download_bytes, "release: downloading {}", selection.description());
        }
        for file in missing {
            let package = match file.package {
                Some(Package { blob, .. }) => Some(source.download(blob).await?),
                None => None,
            };
            self.run_file_operation(move |_| file.install(package.as_deref())).await.map_err(to_stage_error)?;
        }
        source.delete_stale_downloads(BTreeSet::new()).await;
        Ok(())
    }

    /// Returns the files of one part of the assigned releases, each with its destination path.
    fn list_release_files(&self, candidate: &AcceptedReleases, part: ReleasePart) -> Vec<(PathBuf, ReleaseFile)> {
        let directory = &self.handover.directory;
        let (Some(release), Some(manifest)) = (candidate.selection.get(part), candidate.manifests.get(part)) else {
            return Vec::new();
        };
        if part == ReleasePart::Config {
            return Vec::from_iter(manifest.config.clone().map(|file| (directory.config_fragment_path(release), file)));
        }
        let Some(build) = manifest.builds.get(&self.platform) else { return Vec::new() };
        let plugins =
            build.plugins.iter().map(|(name, file)| (directory.plugins_path(release).join(name), file.clone()));
        [(directory.binary_path(release), build.binary.clone())].into_iter().chain(plugins).collect()
    }

    /// Runs the binary of `selection` with `-validate`, to check the node's configuration together with the config
    /// fragment of `selection`. Most bad releases fail this check, before the agent is restarted.
    pub(super) async fn run_config_validation(
        &self,
        selection: &SelectedReleases,
        timeout: Duration,
    ) -> Result<(), StagingError> {
        let mut handover: Handover = self.handover.clone();
        handover.launch = LaunchParameters { selection: selection.clone(), ..LaunchParameters::default() };
        let mut command = handover.agent_command().map_err(to_stage_error)?;
        let spawned =
            command.arg("-validate").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
        let mut child = spawned.map_err(|error| match Errno::from_io_error(&error) {
            Some(Errno::AGAIN | Errno::MFILE | Errno::NFILE | Errno::NOMEM | Errno::TXTBSY) => to_stage_error(error),
            _ => StagingError::Unusable(describe_spawn_error(&error)),
        })?;
        let _group = ProcessGroup::led_by(&child);
        let mut output = Vec::new();
        let limit = timeout.min(VALIDATION_TIME_MAX);
        let validation = async {
            if let Some(mut errors) = child.stderr.take() {
                (&mut errors).take(VALIDATION_OUTPUT_BYTES_MAX).read_to_end(&mut output).await?;
                tokio::io::copy(&mut errors, &mut tokio::io::sink()).await?;
            }
            child.wait().await
        };
        let Ok(status) = tokio::time::timeout(limit, validation).await else {
            return Err(StagingError::Unusable(format!("hung for {}", format_ms(limit.as_secs() * 1000))));
        };
        let status = status.map_err(to_stage_error)?;
        if status.success() {
            return Ok(());
        }
        // This is retried, because the plugins' new variants may be on their way.
        if status.code() == Some(ValidationError::PLUGINS_EXIT_CODE.into()) {
            return Err(StagingError::Shortage(String::from_utf8_lossy(&output).trim().replace(char::is_control, " ")));
        }
        // The output can quote the node's own configuration, so write it only to the node's log and omit it from the
        // error.
        tracing::warn!(output = ?String::from_utf8_lossy(&output), "release: the new agent rejects the configuration");
        Err(StagingError::Unusable(format!(
            "{} when it validated the configuration (see `lictor site logs`)",
            describe_exit(status)
        )))
    }
}

fn find_missing_files(wanted: Vec<(PathBuf, ReleaseFile)>, local: &[PathBuf]) -> io::Result<Vec<FileToInstall>> {
    let find = |content: &BlobRef| local.iter().find(|path| has_content(path, content)).cloned();
    let plan = |(path, file): (PathBuf, ReleaseFile)| {
        if let Some(copy) = find(&file.content) {
            return Ok(FileToInstall { path, content: file.content, package: None, local: Some(copy) });
        }
        let unsupported = || io::Error::new(io::ErrorKind::Unsupported, "this version knows none of its encodings");
        let package = file.smallest_package(|base| find(base).is_some()).ok_or_else(unsupported)?;
        Ok(FileToInstall {
            path,
            content: file.content,
            package: Some(package),
            local: package.base.as_ref().and_then(find),
        })
    };
    wanted.into_iter().filter(|(path, file)| !has_content(path, &file.content)).map(plan).collect()
}

impl FileToInstall {
    /// Installs an unchanged file without copying it. A file of another release gets a hard link. An installed plugin
    /// is usually on another file system, so it gets a symbolic link, which each launch verifies.
    fn link(&self, releases: &Path, installed_plugins: &Path) -> io::Result<()> {
        let original = self.local.as_ref().filter(|_| self.package.is_none()).ok_or(io::ErrorKind::NotFound)?;
        self.replace_with(|draft| match original {
            _ if original.starts_with(releases) => fs::hard_link(original, draft),
            _ if original.starts_with(installed_plugins) => {
                std::os::unix::fs::symlink(std::path::absolute(original)?, draft)
            }
            _ => Err(io::ErrorKind::Unsupported.into()),
        })
    }

    /// Writes the file from its downloaded `package`, or from its local copy.
    fn install(&self, package: Option<&Path>) -> io::Result<()> {
        self.replace_with(|draft| self.write(draft, package))
    }

    fn replace_with(&self, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        let directory = self.path.parent().expect("a file of a release is in a directory");
        create_private_directory(directory)?;
        let draft = directory.join(".draft");
        // A leftover draft may be a link to a file that is in use.
        durable_file::remove(&draft)?;
        let result = create(&draft).and_then(|()| fs::rename(&draft, &self.path));
        // Delete the draft on failure, because a leftover draft would prolong a shortage of disk space.
        result.inspect_err(|_| _ = fs::remove_file(&draft))?;
        File::open(directory)?.sync_all()
    }

    fn write(&self, draft: &Path, package: Option<&Path>) -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(true).mode(0o700).open(draft)?;
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, file);
        let local = self.local.as_ref().map(File::open).transpose()?;
        match (package.zip(self.package), local) {
            (Some((path, Package { encoding, .. })), base) => {
                unpack(File::open(path)?, encoding, base, self.content.size, &mut out)?;
            }
            (None, Some(copy)) => _ = io::copy(&mut Read::take(copy, self.content.size), &mut out)?,
            (None, None) => {}
        }
        out.into_inner()?.sync_all()?;
        match has_content(draft, &self.content) {
            true => Ok(()),
            false => Err(io::Error::new(io::ErrorKind::InvalidData, "a file does not match its digest")),
        }
    }
}
