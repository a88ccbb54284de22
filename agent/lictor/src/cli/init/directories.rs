//! Changes the configuration directory and the data directory as one transaction.

use std::fs::{self, DirBuilder};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use agent_cli::host_token::MANAGEMENT_TOKEN_FILE;
use agent_cluster::acl::TokenPurpose;
use agent_daemon::INIT_RECORD_FILE;
use agent_daemon::config::needs::Needs;
use agent_daemon::config::{self, Config};
use agent_runtime::durable_file::{add_file_name_to_error, read_bounded, remove_durably, replace_secret};
use serde::{Deserialize, Serialize};

use super::account::{change_owner_of_tree, service_account};
use super::error::InitError;
use super::plan::{Options, Plan};
use super::render::{GENERATED_FILES, GeneratedFile, MAIN_FILE};
use super::repeated;

/// The start of the name of a directory with the files of an earlier setup. A number follows.
const EARLIER_FILES_PREFIX: &str = "previous-";

/// The entries of a data directory that show that an agent has run there.
const AGENT_DATA_DIR_ENTRIES: [&str; 2] = ["raft", "node-id"];

/// The subdirectories of the data directory in which enrollment stores credentials.
const CREDENTIAL_DIRECTORIES: [&str; 2] = ["tls", "serf"];

/// Identifies the `init` request that obtained the credentials in a data directory. With this record, a repeated `init`
/// can resume an interrupted run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InitRecord {
    #[serde(rename = "InvitationID")]
    invitation_id: Option<u64>,
    node: String,
    datacenter: String,
    is_server: bool,
}

impl InitRecord {
    fn read(data_dir: &Path) -> Result<Option<InitRecord>, InitError> {
        let path = data_dir.join(INIT_RECORD_FILE);
        match read_bounded(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map_err(InitError::failed_to_read(&path)),
        }
    }
}

/// A host on which `init` has finished.
pub(super) struct InitializedHost {
    pub config_dir: PathBuf,
    pub data_dir: PathBuf,
    pub config: Config,
    pub needs: Needs,
}

impl InitializedHost {
    /// Whether `management.token` belongs to this setup. A host that has started over keeps the file of its earlier one.
    pub(super) fn has_own_management_token(&self) -> bool {
        let access = &self.config.access;
        let is_first_server =
            !access.first_secret.0.is_empty() || access.tokens.get(TokenPurpose::Replication).is_some();
        is_first_server && self.config_dir.join(MANAGEMENT_TOKEN_FILE).exists()
    }
}

pub(super) fn load_initialized_host(options: &Options) -> Result<InitializedHost, InitError> {
    let loaded = config::validate(std::slice::from_ref(&options.config_dir), None)?;
    let needs = loaded.needs();
    let config = loaded.config;
    let data_dir = config.data_dir.clone().unwrap_or_default();
    Ok(InitializedHost { config_dir: options.config_dir.clone(), data_dir, config, needs })
}

/// Returns this host's directories and configuration if an earlier `init` has finished. Fails if those settings
/// conflict with `options`.
pub(super) fn find_initialized_host(options: &Options) -> Result<Option<InitializedHost>, InitError> {
    let file = options.config_dir.join(MAIN_FILE);
    if !file.exists() {
        return Ok(None);
    }
    let host = load_initialized_host(options)?;
    let data_dir = host.data_dir.clone();
    let identity = &host.config.identity;
    let Some(record) = InitRecord::read(&data_dir)? else { return Err(InitError::MissingData { file, data_dir }) };
    let agrees = options.invitation.as_ref().is_none_or(|invitation| {
        Some(invitation.id) == record.invitation_id || repeated::has_joined_issuer(&host, invitation)
    }) && options.datacenter.as_ref().is_none_or(|name| *name == identity.datacenter)
        && options.node.as_ref().is_none_or(|name| *name == identity.node_name)
        && options.data_dir.as_ref().is_none_or(|path| Path::new(path) == data_dir)
        && options.is_server.is_none_or(|is_server| is_server == record.is_server);
    if !agrees {
        return Err(InitError::InitializedDifferently { datacenter: identity.datacenter.clone(), file, data_dir });
    }
    repeated::require_flags_in_effect(options, &host, file).map(|()| Some(host))
}

/// The changes of an unfinished `init`. Dropping the transaction undoes them.
pub(super) struct InitTransaction {
    config_dir: PathBuf,
    data_dir: PathBuf,
    /// The directories that did not exist before, outermost first.
    created: Vec<PathBuf>,
    /// The configuration directory, locked against another `init`.
    lock: Option<fs::File>,
    /// Whether the credentials in the data directory are removed on failure.
    discards_credentials: bool,
}

impl InitTransaction {
    /// Creates the configuration and data directories, reserves them for this `init`, and stages `files`. This step
    /// precedes enrollment, so that an unwritable disk makes `init` fail before it uses up an invitation.
    pub(super) fn begin(plan: &Plan, files: &[GeneratedFile]) -> Result<InitTransaction, InitError> {
        let config_dir = plan.config_dir.clone();
        let data_dir = plan.data_dir.clone();
        let mut transaction =
            InitTransaction { config_dir, data_dir, created: Vec::new(), lock: None, discards_credentials: false };
        transaction.create_directory(&plan.config_dir, 0o2750)?;
        let lock = fs::File::open(&plan.config_dir).map_err(InitError::failed_to_write(&plan.config_dir))?;
        // Check for the main file again, because another `init` may have finished since the first check.
        if matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)) || plan.config_dir.join(MAIN_FILE).exists() {
            return Err(InitError::Locked(plan.config_dir.clone()));
        }
        transaction.lock = Some(lock);
        transaction.create_directory(&plan.data_dir, 0o700)?;
        transaction.claim_data_dir(plan)?;
        if plan.kind.is_site_node() {
            transaction.create_directory(&plan.template_dir(), 0o755)?;
        }
        transaction.stage_config_files(files)?;
        Ok(transaction)
    }

    /// Keeps the credentials even if `init` fails later, because the cluster that issued the invitation may already
    /// have recorded those credentials.
    pub(super) fn keep_credentials_on_failure(&mut self) {
        self.discards_credentials = false;
    }

    /// Makes the agent's user the owner of the files, and then renames the staged files to their final names. Returns the
    /// directory that holds the files of an earlier setup, if there were any.
    pub(super) fn commit(mut self, plan: &Plan, files: &[GeneratedFile]) -> Result<Option<PathBuf>, InitError> {
        self.keep_credentials_on_failure();
        self.stage_config_files(files)?;
        if let Some(account) = service_account(&self.config_dir) {
            self.change_owner(account, plan, files)?;
        }
        let earlier = self.set_earlier_files_aside(files).map_err(InitError::failed_to_write(&self.config_dir))?;
        // Iterate in reverse, because the main file is first in the list but must be created last.
        for GeneratedFile { name, .. } in files.iter().rev() {
            let path = self.config_dir.join(name);
            let renamed = fs::rename(self.staged_path(name), &path).and_then(|()| sync(&self.config_dir));
            renamed.map_err(InitError::failed_to_write(&path))?;
        }
        self.created.clear();
        Ok(earlier)
    }

    /// Moves the files of an earlier setup into a new directory. They may hold the only copy of the management token and
    /// the gossip key, which a restored backup needs. A management token that is not replaced stays, because it is still
    /// valid if this host joins its old cluster.
    fn set_earlier_files_aside(&self, files: &[GeneratedFile]) -> io::Result<Option<PathBuf>> {
        let stays = |name: &str| name == MANAGEMENT_TOKEN_FILE && files.iter().all(|file| file.name != name);
        let exists = |path: &Path| fs::symlink_metadata(path).is_ok();
        let names = Vec::from_iter(
            GENERATED_FILES.into_iter().filter(|name| !stays(name) && exists(&self.config_dir.join(name))),
        );
        let mut directories = (1..).map(|number: u64| self.config_dir.join(format!("{EARLIER_FILES_PREFIX}{number}")));
        let Some(directory) = directories.find(|path| !exists(path)).filter(|_| !names.is_empty()) else {
            return Ok(None);
        };
        DirBuilder::new().mode(0o700).create(&directory)?;
        names.iter().try_for_each(|name| fs::rename(self.config_dir.join(name), directory.join(name)))?;
        sync(&directory).and_then(|()| sync(&self.config_dir)).map(|()| Some(directory))
    }

    fn create_directory(&mut self, path: &Path, mode: u32) -> Result<(), InitError> {
        let missing: Vec<&Path> = path.ancestors().take_while(|ancestor| !ancestor.is_dir()).collect();
        for directory in missing.into_iter().rev() {
            let mode = if directory == path { mode } else { 0o755 };
            DirBuilder::new().mode(mode).create(directory).map_err(InitError::failed_to_write(directory))?;
            self.created.push(directory.to_owned());
            // Set the mode explicitly, so that it does not depend on the caller's umask.
            fs::set_permissions(directory, fs::Permissions::from_mode(mode))
                .and_then(|()| sync(directory.parent().unwrap_or(directory)))
                .map_err(InitError::failed_to_write(directory))?;
        }
        Ok(())
    }

    /// Reserves the data directory for this `init`. Credentials from an interrupted run are kept if that run had the
    /// same invitation, node name, datacenter and role. Otherwise they are removed.
    fn claim_data_dir(&mut self, plan: &Plan) -> Result<(), InitError> {
        let earlier = InitRecord::read(&self.data_dir)?;
        let has_any = |names: &[&str]| names.iter().any(|name| self.data_dir.join(name).exists());
        if has_any(&AGENT_DATA_DIR_ENTRIES) || earlier.is_none() && has_any(&CREDENTIAL_DIRECTORIES) {
            return Err(InitError::ForeignData(self.data_dir.clone()));
        }
        let record = InitRecord {
            invitation_id: plan.kind.invitation().map(|invitation| invitation.id),
            node: plan.node.clone(),
            datacenter: plan.datacenter.clone(),
            is_server: plan.kind.is_server(),
        };
        if earlier.as_ref() != Some(&record) {
            self.discards_credentials = true;
            let write = || replace_secret(&self.data_dir.join(INIT_RECORD_FILE), &serde_json::to_vec(&record)?);
            self.remove_credentials().and_then(|()| write()).map_err(InitError::failed_to_write(&self.data_dir))?;
        }
        Ok(())
    }

    fn remove_credentials(&self) -> io::Result<()> {
        let directories = CREDENTIAL_DIRECTORIES.map(|name| self.data_dir.join(name));
        directories.iter().filter(|directory| directory.exists()).try_for_each(fs::remove_dir_all)?;
        // Also remove the temporary file that `replace_secret` leaves behind if the disk is full.
        remove_durably(&self.data_dir.join(INIT_RECORD_FILE).with_added_extension("tmp"))?;
        remove_durably(&self.data_dir.join(INIT_RECORD_FILE))
    }

    fn staged_path(&self, name: &str) -> PathBuf {
        self.config_dir.join(name).with_added_extension("new")
    }

    fn stage_config_files(&self, files: &[GeneratedFile]) -> Result<(), InitError> {
        let write = |file: &GeneratedFile| replace_secret(&self.staged_path(file.name), file.text.as_bytes());
        files.iter().try_for_each(write).map_err(InitError::failed_to_write(&self.config_dir))?;
        let readable = fs::Permissions::from_mode(0o640);
        fs::set_permissions(self.staged_path(MAIN_FILE), readable).map_err(InitError::failed_to_write(&self.config_dir))
    }

    fn change_owner(&self, (user, group): (u32, u32), plan: &Plan, files: &[GeneratedFile]) -> Result<(), InitError> {
        let change = |path: &Path, user| lchown(path, user, Some(group)).map_err(InitError::failed_to_write(path));
        change(&self.config_dir.canonicalize().map_err(InitError::failed_to_write(&self.config_dir))?, None)?;
        for file in files.iter().filter(|file| file.name.ends_with(".hcl")) {
            change(&self.staged_path(file.name), (file.name != MAIN_FILE).then_some(user))?;
        }
        let template_dir = plan.kind.is_site_node().then(|| plan.template_dir());
        for directory in template_dir.iter().chain([&self.data_dir]) {
            let changed = directory.canonicalize().and_then(|real| change_owner_of_tree(&real, user, group));
            changed.map_err(InitError::failed_to_write(directory))?;
        }
        Ok(())
    }
}

impl Drop for InitTransaction {
    /// Undoes the changes. Cleanup errors are ignored, because the caller reports the failure that ended the
    /// transaction.
    fn drop(&mut self) {
        if self.discards_credentials {
            let _ = self.remove_credentials();
        }
        for name in GENERATED_FILES.iter().filter(|_| self.lock.is_some()) {
            let _ = fs::remove_file(self.staged_path(name).with_added_extension("tmp"));
            let _ = fs::remove_file(self.staged_path(name));
        }
        for directory in self.created.iter().rev() {
            let _ = fs::remove_dir(directory);
        }
    }
}

fn sync(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.sync_all()
}

/// Unlinks a file that contains a secret, and then overwrites its blocks. Unlinking comes first so that a power cut
/// cannot leave a file full of zeros. A pipe or a device, such as `/dev/stdin`, is left alone.
pub(super) fn erase_secret_file(path: &Path) -> io::Result<()> {
    let erase = || {
        if !fs::symlink_metadata(path).is_ok_and(|found| found.is_file()) {
            return Ok(());
        }
        let file = fs::OpenOptions::new().write(true).open(path);
        fs::remove_file(path).and_then(|()| sync(path.parent().unwrap_or(path)))?;
        let mut file = file?;
        // Overwrite the content only if no other hard link to it remains. For example, the files for several hosts may
        // have been prepared by copying one directory with hard links, and the other hosts still need the content.
        let found = file.metadata()?;
        if std::os::unix::fs::MetadataExt::nlink(&found) == 0 {
            file.write_all(&vec![0; usize::try_from(found.len()).map_err(io::Error::other)?])?;
        }
        file.sync_all()
    };
    erase().map_err(|error| add_file_name_to_error(path, &error))
}
