//! The errors of `init`. Each names its remedy, and none contains an invitation or a token.

use std::io;
use std::path::{Path, PathBuf};

use agent_cluster::ca::joining::EnrollError;
use agent_compat::go;
use agent_core::ca::invitation::{InvitationError, SiteEligibilityError};
use agent_daemon::config::ConfigError;
use agent_fleet::first_contact::FirstContactError;
use agent_fleet_records::release::{InvalidReleaseKey, ReleaseKey};

#[derive(Debug, thiserror::Error)]
pub(super) enum InitError {
    #[error("init takes only flags: pass an invitation as -join=INVITATION, in quotes if it spans several lines")]
    PositionalArgument,
    #[error(transparent)]
    Unreadable(#[from] super::account::UnreadableConfig),
    #[error("{0}")]
    Flags(&'static str),
    #[error("{0}")]
    Invitation(#[from] InvitationError),
    #[error(
        "the invitation does not permit a secondary datacenter: it has -no-replication, or its datacenter lacks \
         default-deny ACLs or mutual TLS. Pass it to `lictor agent -retry-join-wan`"
    )]
    NoReplication,
    #[error("the invitation is from a secondary datacenter: run `lictor invite -wan` in the primary datacenter {0}")]
    NotFromPrimary(String),
    #[error("{0}")]
    Federation(#[from] agent_cluster::wan::first_contact::FederationError),
    #[error(
        "the invitation is from a datacenter that lacks its own default-deny ACLs or mutual TLS: configure this host \
         like the other members, and pass the invitation to `lictor agent -join`"
    )]
    UnsecuredCluster,
    #[error("the invitation is for {0}: remove -role, or create another invitation")]
    OtherRole(&'static str),
    #[error(
        "the invitation is for datacenter {invited}, but this host is set to {wanted}: remove that flag or setting"
    )]
    OtherDatacenter { invited: String, wanted: String },
    #[error("{0}")]
    SiteName(#[from] SiteEligibilityError),
    #[error("{0}: choose another name with -node")]
    NodeName(agent_core::ca::enrollment::NameError),
    #[error("{}", .0.message_with_hints())]
    Config(#[from] ConfigError),
    #[error("-{flag} is {given:?}, but a file in {} sets {key} to {written:?}: remove one of them", directory.display())]
    FlagConflict { flag: &'static str, given: String, key: &'static str, written: String, directory: PathBuf },
    #[error("-hcl or a file in {} sets {setting}, which init manages: remove that setting", directory.display())]
    ManagedSetting { setting: &'static str, directory: PathBuf },
    #[error(
        "{} has the data of an agent that init did not set up. To keep that agent, configure it by hand. To discard it, \
         stop it and empty the directory",
        .0.display()
    )]
    ForeignData(PathBuf),
    #[error(
        "{} exists, but {} lacks the data that belongs to it. Mount the data directory, or remove that file and empty \
         the directory to start over",
        file.display(), data_dir.display()
    )]
    MissingData { file: PathBuf, data_dir: PathBuf },
    #[error(
        "this host is already initialized in datacenter {datacenter}, with other flags or another invitation. To keep \
         it there, omit those flags. To start over, stop the agent, remove {} and empty {}",
        file.display(), data_dir.display()
    )]
    InitializedDifferently { datacenter: String, file: PathBuf, data_dir: PathBuf },
    #[error(
        "this host is already initialized without this -{flag}: change {setting} in {}, and restart the agent",
        file.display()
    )]
    ChangedFlag { flag: &'static str, setting: &'static str, file: PathBuf },
    #[error("-release-key: {0}")]
    ReleaseKey(#[from] InvalidReleaseKey),
    #[error(
        "this host is already initialized without the release key {key}: add the key to fleet.release_keys in {}, and \
         restart the agent",
        file.display()
    )]
    UnpinnedReleaseKey { key: ReleaseKey, file: PathBuf },
    #[error("another `lictor init` is using {}: wait for it to finish", .0.display())]
    Locked(PathBuf),
    #[error("could not read {}: {}", path.display(), go::format_io_error(error))]
    Read { path: PathBuf, error: io::Error },
    #[error(
        "could not write {}: {}. Run init as root on a writable disk, or choose other directories with -config-dir and \
         -data-dir",
        path.display(), go::format_io_error(error)
    )]
    Write { path: PathBuf, error: io::Error },
    #[error("could not join the cluster: {0}")]
    Enroll(#[from] EnrollError),
    #[error("{0}")]
    Hub(#[from] FirstContactError),
    #[error("{0}")]
    FindSite(#[from] agent_daemon::auto_join::FindServersError),
    #[error("could not join the site: {0}")]
    Site(#[from] agent_cluster::ca::site_client::JoinError),
    #[error("the host is initialized, but {0}")]
    Start(String),
}

impl InitError {
    /// Returns a function that converts an I/O error from reading `path` into an `InitError`.
    pub(super) fn failed_to_read(path: &Path) -> impl Fn(io::Error) -> InitError {
        move |error| InitError::Read { path: path.to_owned(), error }
    }

    /// Returns a function that converts an I/O error from writing `path` into an `InitError`.
    pub(super) fn failed_to_write(path: &Path) -> impl Fn(io::Error) -> InitError {
        move |error| InitError::Write { path: path.to_owned(), error }
    }
}
