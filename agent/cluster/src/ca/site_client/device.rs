//! Stores a client agent's device key and site membership under `tls/` in the data directory. Only the files' owner can
//! read them.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use agent_core::ca::pinned::PinnedCa;
use agent_fleet_records::clients::application::{DEVICE_KEY_BYTES, DeviceId};
use agent_runtime::mirrored;
use agent_runtime::task::spawn_blocking;
use agent_tls::issue::{CertificateKeyPair, IssuanceError};
use serde::{Deserialize, Serialize};

use crate::ca::certificate_file::{CertificateFile, CertificateFileError};
use crate::ca::joining::Credentials;
use crate::gossip::{KeyringError, replace_keyring};

/// Why a client agent's credentials cannot be loaded or stored.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum StorageError {
    #[error("could not read {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    #[error("{} is missing or damaged: empty the data directory, and join the site again", .0.display())]
    Damaged(PathBuf),
    #[error("could not write {}: {error}", path.display())]
    Write { path: PathBuf, error: io::Error },
    #[error("could not generate the device key: {0}")]
    Key(IssuanceError),
    #[error(transparent)]
    Certificate(#[from] CertificateFileError),
    #[error(transparent)]
    Keyring(#[from] KeyringError),
    #[error(transparent)]
    Thread(#[from] tokio::task::JoinError),
}

/// A device's membership in a site, as confirmed by the hub.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(in crate::ca) struct SiteMembership {
    pub hub: String,
    /// The newest CA of the hub that the device has seen.
    #[serde(rename = "HubCA")]
    pub hub_ca: PinnedCa,
    pub site: String,
    /// The server through which the hub confirmed this membership. The agent tries this server even if multicast DNS
    /// finds no servers.
    pub server: SocketAddr,
}

/// A device that has joined a site through the hub, or is waiting for approval.
pub struct Device {
    pub(in crate::ca) key: CertificateKeyPair,
    pub(in crate::ca) membership: SiteMembership,
}

impl Device {
    /// Loads the device. Returns `None` if the agent has not joined a site through the hub. Performs blocking I/O.
    ///
    /// # Errors
    /// A file is unreadable or damaged.
    pub fn load(data_dir: &Path) -> Result<Option<Device>, StorageError> {
        let files = DeviceFiles::in_data_dir(data_dir);
        let Some(membership) = files.load_membership()? else { return Ok(None) };
        let key = files.load_key()?.ok_or(StorageError::Damaged(files.key))?;
        Ok(Some(Device { key, membership }))
    }

    /// Removes the device's files and its certificate, so that the agent applies as a new device. Performs blocking I/O.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn remove(data_dir: &Path) -> io::Result<()> {
        let DeviceFiles { directory, key, membership } = DeviceFiles::in_data_dir(data_dir);
        [directory.join("agent.pem"), key, membership].iter().try_for_each(|path| mirrored::remove(path))
    }

    /// The name of the device's site.
    pub fn site(&self) -> &str {
        &self.membership.site
    }

    /// The fingerprint of the device key, as `site read` shows it.
    pub fn fingerprint(&self) -> String {
        fingerprint(&self.key)
    }
}

/// Returns the public key in the form used in a `JoinApplication`. That form is the curve point, which is the last part
/// of the key's DER encoding.
pub(super) fn public_key(key: &CertificateKeyPair) -> Vec<u8> {
    let mut der = key.public_key_der();
    der.split_off(der.len().saturating_sub(DEVICE_KEY_BYTES))
}

pub(super) fn fingerprint(key: &CertificateKeyPair) -> String {
    DeviceId::of(&public_key(key)).fingerprint().to_owned()
}

pub(super) struct DeviceFiles {
    directory: PathBuf,
    key: PathBuf,
    membership: PathBuf,
}

impl DeviceFiles {
    pub fn in_data_dir(data_dir: &Path) -> DeviceFiles {
        let directory = data_dir.join("tls");
        DeviceFiles { key: directory.join("device.key"), membership: directory.join("site.json"), directory }
    }

    fn load_membership(&self) -> Result<Option<SiteMembership>, StorageError> {
        read(&self.membership, |text| serde_json::from_str(text).ok())
    }

    fn load_key(&self) -> Result<Option<CertificateKeyPair>, StorageError> {
        read(&self.key, |text| CertificateKeyPair::from_pem(text).ok())
    }

    /// Returns the device key, and whether it is new.
    pub fn load_or_create_key(&self) -> Result<(CertificateKeyPair, bool), StorageError> {
        if let Some(key) = self.load_key()? {
            return Ok((key, false));
        }
        let key = CertificateKeyPair::generate().map_err(StorageError::Key)?;
        write(&self.key, key.pem().as_bytes())?;
        Ok((key, true))
    }

    /// Removes the device key, unless the device has joined a site with it.
    pub fn remove_key_if_no_membership(&self) -> Result<(), StorageError> {
        if self.load_membership()?.is_none() {
            mirrored::remove(&self.key).map_err(|error| StorageError::Write { path: self.key.clone(), error })?;
            // Ignore the error: the removal fails if the directory contains other files, and those must stay.
            let _ = std::fs::remove_dir(&self.directory);
        }
        Ok(())
    }
}

/// Stores the result of an enrollment. The certificate is written last, so that an interrupted enrollment is repeated:
/// the agent enrolls again while its certificate is missing or from another CA.
pub(in crate::ca) fn store_credentials(
    data_dir: &Path,
    membership: Option<&SiteMembership>,
    credentials: Option<&Credentials>,
) -> Result<(), StorageError> {
    if let Some(membership) = membership {
        let text = serde_json::to_vec_pretty(membership).expect("strings can be serialized");
        write(&DeviceFiles::in_data_dir(data_dir).membership, &text)?;
    }
    if let Some(credentials) = credentials {
        replace_keyring(data_dir, &credentials.gossip_keys)?;
        CertificateFile::for_agent(data_dir).store(&credentials.agent)?;
    }
    Ok(())
}

/// Runs `work` with the data directory, without blocking the runtime.
pub(in crate::ca) async fn on_blocking_thread<T: Send + 'static>(
    data_dir: &Path,
    work: impl FnOnce(&Path) -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StorageError> {
    let data_dir = data_dir.to_owned();
    spawn_blocking(move || work(&data_dir)).await?
}

fn read<T>(path: &Path, parse: fn(&str) -> Option<T>) -> Result<Option<T>, StorageError> {
    let parse = |bytes: &[u8]| parse(str::from_utf8(bytes).ok()?);
    match mirrored::read_validated(path, |bytes| parse(bytes).is_some()) {
        Ok(bytes) => parse(&bytes).map(Some).ok_or_else(|| StorageError::Damaged(path.to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StorageError::Read { path: path.to_owned(), error }),
    }
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), StorageError> {
    mirrored::write(path, bytes).map_err(|error| StorageError::Write { path: path.to_owned(), error })
}
