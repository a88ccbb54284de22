//! The trust store: CAs and individually pinned certificates.

use std::collections::BTreeSet;
use std::fs;

use agent_compat::go;
use agent_core::plugin::digest::Digest;
use agent_core::state::tables::UnixMs;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{Error, RootCertStore};

use super::certificate::{Certificate, may_sign};
use super::files::certificates;
use super::version1;

/// Certificates that need nobody's signature.
#[derive(Clone, Debug)]
pub struct TrustedRoots {
    authorities: RootCertStore,
    /// Of each of them: the certificates of a system would take a quarter of a megabyte.
    digests: BTreeSet<Digest>,
    /// When the first of them expires.
    until_ms: Option<UnixMs>,
}

impl TrustedRoots {
    /// Nobody.
    pub fn none() -> TrustedRoots {
        TrustedRoots { authorities: RootCertStore::empty(), digests: BTreeSet::new(), until_ms: None }
    }

    /// Whom the system trusts, or the files in `SSL_CERT_FILE` and `SSL_CERT_DIR`. Reads them, so it blocks.
    pub fn of_system() -> TrustedRoots {
        let mut roots = TrustedRoots::none();
        for certificate in rustls_native_certs::load_native_certs().certs {
            // One that can't be used is none that a server can refer to.
            let _ = roots.add(&certificate);
        }
        roots
    }

    /// The certificates in `file`, or else in the files of `folder`; `None` when both are empty.
    ///
    /// # Errors
    /// A file that can't be used, in Consul's words.
    pub fn read(file: &str, folder: &str) -> Result<Option<TrustedRoots>, String> {
        let Some(found) = read_files(file, folder)? else { return Ok(None) };
        let mut trusted = TrustedRoots::none();
        for (file, certificate) in found {
            trusted.add(&certificate).map_err(|error| format!("Error loading CA File: {file}: {error}"))?;
        }
        Ok(Some(trusted))
    }

    /// The same for an agent. A certificate that is not a CA is trusted only for itself, not as an issuer.
    ///
    /// # Errors
    /// As [`TrustedRoots::read`]; or no certificate is a CA or self-signed.
    pub fn read_cas(file: &str, folder: &str) -> Result<Option<TrustedRoots>, String> {
        let Some(found) = read_files(file, folder)? else { return Ok(None) };
        let (mut trusted, mut has_self_signed) = (TrustedRoots::none(), false);
        for (file, certificate) in found {
            match Certificate::read(&certificate) {
                Some(read) if !may_sign(&certificate) => {
                    has_self_signed |= read.subject == read.issuer;
                    trusted.pin(&certificate);
                }
                _ => trusted.add(&certificate).map_err(|error| format!("Error loading CA File: {file}: {error}"))?,
            }
        }
        if trusted.authorities.is_empty() && !has_self_signed {
            let named = if file.is_empty() { folder } else { file };
            return Err(format!("{named} contains only host certificates: specify the CA certificate instead"));
        }
        Ok(Some(trusted))
    }

    /// Trusts those in a text as well.
    ///
    /// # Errors
    /// It holds something else.
    pub fn add_pem(&mut self, authorities: &str) -> Result<(), String> {
        for authority in CertificateDer::pem_slice_iter(authorities.as_bytes()) {
            let authority = authority.map_err(|error| error.to_string())?;
            self.add(&authority).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Trusts one more.
    ///
    /// # Errors
    /// It is no certificate.
    pub fn add(&mut self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        self.authorities.add(certificate.clone())?;
        self.pin(certificate);
        Ok(())
    }

    fn pin(&mut self, certificate: &CertificateDer<'_>) {
        self.digests.insert(Digest::of(certificate));
        self.until_ms = Certificate::read(certificate).map(|read| read.until_ms).into_iter().chain(self.until_ms).min();
    }

    /// When the first of them expires.
    pub(super) fn until_ms(&self) -> Option<UnixMs> {
        self.until_ms
    }

    /// Those who may sign others.
    pub(super) fn authorities(&self) -> &RootCertStore {
        &self.authorities
    }

    /// Verifies the chain of a server, but not its name.
    pub(super) fn verify_server(
        &self,
        sent: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        self.verify_without_path(sent, now).unwrap_or_else(|| {
            let (parsed, algorithms) = (ParsedCertificate::try_from(sent)?, webpki::ALL_VERIFICATION_ALGS);
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.authorities, intermediates, now, algorithms)
        })
    }

    /// Verifies the two kinds of certificate that webpki cannot: one that is trusted itself, and one of version 1.
    /// `None` for all others.
    pub(super) fn verify_without_path(&self, sent: &CertificateDer<'_>, now: UnixTime) -> Option<Result<(), Error>> {
        let certificate = Certificate::read(sent)?;
        if self.digests.contains(&Digest::of(sent)) {
            return Some(certificate.check_dates(now).map_err(Error::from));
        }
        (certificate.version == 1).then(|| version1::verify(sent, &self.authorities, now))
    }
}

/// The certificates in `file`, or else in the files of `folder`, each with its file name; `None` when both are empty.
fn read_files(file: &str, folder: &str) -> Result<Option<Vec<(String, CertificateDer<'static>)>>, String> {
    let files: BTreeSet<String> = match (file, folder) {
        ("", "") => return Ok(None),
        ("", folder) => {
            let entries = fs::read_dir(folder).map_err(|error| format!("lstat {folder}: {}", go::io_error(&error)))?;
            let paths = entries.flatten().map(|entry| entry.path()).filter(|path| path.is_file());
            paths.map(|path| path.to_string_lossy().into_owned()).collect()
        }
        (file, _) => BTreeSet::from([file.to_owned()]),
    };
    let mut found = Vec::new();
    for file in files {
        let read = certificates(&file).map_err(|error| format!("Error loading CA File: {error}"))?;
        if read.is_empty() {
            return Err(format!("Error loading CA File: Couldn't parse PEM in: {file}"));
        }
        found.extend(read.into_iter().map(|certificate| (file.clone(), certificate)));
    }
    Ok(Some(found))
}
