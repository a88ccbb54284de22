//! Where a node gets the packages of a release.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use agent_core::digest::Digest;
use agent_core::state::blob::BlobRef;
use agent_endpoints::Api;
use agent_endpoints::fleet::release::{DownloadError, download};
use agent_fleet::release_files::FileStore;
use agent_fleet::repair::RepairLink;
use agent_fleet_rules::release::StagingError;

/// The way to the hub's files.
#[derive(Clone, Copy)]
pub(super) enum PackageSource<'a> {
    /// Through the servers of the site.
    Site(&'a Arc<Api>),
    /// Directly, on a broken server's repair connection.
    Hub(&'a RepairLink, &'a FileStore),
}

impl PackageSource<'_> {
    pub fn store(&self) -> &FileStore {
        match self {
            PackageSource::Site(api) => &api.site_node.release_files,
            PackageSource::Hub(_, store) => store,
        }
    }

    /// Returns the path of the verified package.
    pub async fn download(self, blob: BlobRef) -> Result<PathBuf, StagingError> {
        let downloaded = match self {
            PackageSource::Site(api) => download(api, blob).await,
            PackageSource::Hub(link, store) => link.download(blob, store).await.map_err(DownloadError::from),
        };
        downloaded.map_err(|error| match error {
            DownloadError::Interrupted(cause) => StagingError::Interrupted(cause),
            DownloadError::Disk(cause) => StagingError::Shortage(cause),
        })
    }

    /// Deletes the downloads that are not `needed`. A running server also keeps those that other nodes need.
    pub async fn delete_stale_downloads(self, needed: BTreeSet<Digest>) {
        if let PackageSource::Site(api) = self
            && let Api::Server(server) = &**api
        {
            return server.fleet.releases.remove_unassigned_release_files().await;
        }
        self.store().remove(move |digest| !needed.contains(digest)).await;
    }
}
