//! Stores an issued certificate under `tls/` in the data directory, readable only by its owner.
//!
//! One file contains the key, the certificate and the CA, in that order, so that they are replaced atomically.

use std::io;
use std::path::{Path, PathBuf};

use agent_runtime::mirrored;
use agent_runtime::task::spawn_blocking;
use agent_tls::{CaRolloutStatus, IssuedCertificate};

/// The PEM header of a certificate.
const PEM_CERTIFICATE_HEADER: &str = "-----BEGIN CERTIFICATE-----";

/// Why a certificate cannot be loaded or stored.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum CertificateFileError {
    /// The file cannot be read.
    #[error("could not read {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    /// The file at this path contains no certificate.
    #[error("{} contains no certificate: remove the file and invite this agent again", .0.display())]
    NoCertificate(PathBuf),
    /// The file cannot be written.
    #[error("could not write {}: {error}", path.display())]
    Write { path: PathBuf, error: io::Error },
}

/// The path of a stored certificate.
#[derive(Clone, Debug)]
pub struct CertificateFile {
    path: PathBuf,
}

impl CertificateFile {
    /// The agent certificate in this data directory.
    pub fn for_agent(data_dir: &Path) -> CertificateFile {
        CertificateFile { path: data_dir.join("tls").join("agent.pem") }
    }

    /// The certificate that a server issued for itself.
    pub fn for_server(data_dir: &Path) -> CertificateFile {
        CertificateFile { path: data_dir.join("tls").join("server.pem") }
    }

    /// The HTTPS certificate of an `auto_encrypt` client.
    pub(crate) fn for_https(data_dir: &Path) -> CertificateFile {
        CertificateFile { path: data_dir.join("tls").join("https.pem") }
    }

    /// Runs [`CertificateFile::load`] on a blocking thread. A failure is only logged, so use this method for a
    /// certificate that can be issued again.
    pub(crate) async fn load_or_warn(&self) -> Option<IssuedCertificate> {
        let file = self.clone();
        let loaded = spawn_blocking(move || file.load()).await.ok()?;
        loaded
            .inspect_err(
                |error| tracing::warn!(%error, "could not load this agent's stored certificate; ignoring the file"),
            )
            .ok()?
    }

    /// Runs [`CertificateFile::store`] on a blocking thread. Logs a failure.
    pub async fn store_or_log_error(&self, issued: IssuedCertificate) {
        let file = self.clone();
        if let Ok(Err(error)) = spawn_blocking(move || file.store(&issued)).await {
            tracing::error!(
                %error,
                "could not save this agent's certificate to disk; the certificate is in use but will be lost \
                 when the agent restarts"
            );
        }
    }

    /// Loads the certificate. Returns `None` if none is stored.
    ///
    /// # Errors
    /// The file cannot be read, or contains no certificate.
    pub fn load(&self) -> Result<Option<IssuedCertificate>, CertificateFileError> {
        let text = match mirrored::read_to_string(&self.path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(CertificateFileError::Read { path: self.path.clone(), error }),
        };
        let (Some(chain), Some(authority)) = (text.find(PEM_CERTIFICATE_HEADER), text.rfind(PEM_CERTIFICATE_HEADER))
        else {
            return Err(CertificateFileError::NoCertificate(self.path.clone()));
        };
        let part = |part: &str| part.to_owned();
        Ok(Some(IssuedCertificate {
            key: part(&text[..chain]),
            chain: part(&text[chain..]),
            authority: part(&text[authority..]),
            holders: CaRolloutStatus::AllServers,
        }))
    }

    /// Stores a certificate, replacing the previous one.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn store(&self, issued: &IssuedCertificate) -> Result<(), CertificateFileError> {
        let written = mirrored::write(&self.path, format!("{}{}", issued.key, issued.chain).as_bytes());
        written.map_err(|error| CertificateFileError::Write { path: self.path.clone(), error })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_stored_certificate_round_trips() {
        let folder = tempfile::tempdir().expect("a folder");
        let kept = CertificateFile::for_agent(folder.path());
        assert_eq!(kept.load().expect("a missing file is no error"), None);
        let block = |label: &str| format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n");
        let ours = block("CERTIFICATE").replace("AAAA", "BBBB");
        let authority = block("CERTIFICATE");
        let chain = format!("{ours}{authority}");
        let issued =
            IssuedCertificate { chain, key: block("PRIVATE KEY"), authority, holders: CaRolloutStatus::AllServers };
        kept.store(&issued).expect("a folder");
        assert_eq!(kept.load().expect("a stored certificate"), Some(issued));
        fs::write(folder.path().join("tls/agent.pem"), "").expect("a folder");
        assert!(kept.load().expect_err("it is empty").to_string().contains("invite this agent again"));
    }
}
