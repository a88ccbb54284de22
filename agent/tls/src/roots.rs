//! The trust store: CAs and individually pinned certificates.

use std::collections::BTreeSet;
use std::time::Duration;
use std::{fs, io};

use agent_compat::go;
use agent_core::digest::Digest;
use agent_core::state::tables::UnixMs;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{Error, RootCertStore};

use super::certificate::{Certificate, can_act_as_ca};
use super::files::{PemError, read_certificate_file};
use super::version1;

/// Why CA certificates could not be loaded.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum RootsError {
    /// The directory of CA files could not be listed.
    #[error("lstat {directory}: {}", go::format_io_error(.cause))]
    UnreadableDirectory { directory: String, cause: io::Error },
    /// A file is unreadable, or is not valid PEM.
    #[error("Error loading CA File: {0}")]
    UnreadableFile(PemError),
    /// A file has no certificate block.
    #[error("Error loading CA File: Couldn't parse PEM in: {file}")]
    NoCertificate { file: String },
    /// A certificate in a file is invalid.
    #[error("Error loading CA File: {file}: {cause}")]
    InvalidFile { file: String, cause: Error },
    /// No certificate is a CA or self-signed.
    #[error("{path} contains only host certificates: specify the CA certificate instead")]
    NoCa { path: String },
    /// A string is not valid PEM.
    #[error(transparent)]
    InvalidPem(#[from] pem::Error),
    /// A certificate that was passed as a PEM string, and not as a file, is invalid.
    #[error(transparent)]
    InvalidCertificate(#[from] Error),
    /// A root certificate of the service mesh has no readable expiry date.
    #[error("could not read the expiry date of a service mesh root certificate")]
    NoExpiry,
}

/// A set of directly trusted certificates.
#[derive(Clone, Debug)]
pub struct TrustedRoots {
    authorities: RootCertStore,
    /// The digest of each certificate. Storing the system's certificates in full would take about 250 KB.
    digests: BTreeSet<Digest>,
    /// The earliest and the latest expiry time of any certificate.
    until_ms: Option<(UnixMs, UnixMs)>,
    /// See [`TrustedRoots::allowing_for_slow_clock`].
    last_known_ms: Option<UnixMs>,
}

/// Returns the earliest expiry among the issuers of `chain`'s leaf, as far as the chain or the CA files contain them. Of
/// several certificates of one issuer, the last to expire counts.
pub(super) fn issuer_expiry_ms(chain: &[CertificateDer<'_>], ca_file: &str, ca_folder: &str) -> Option<UnixMs> {
    // A port that verifies no client works without these files.
    let authorities = read_files(ca_file, ca_folder).ok().flatten().unwrap_or_default();
    let known = chain.iter().skip(1).chain(authorities.iter().map(|(_, certificate)| certificate));
    let known = Vec::from_iter(known.filter_map(|certificate| Certificate::read(certificate)));
    let issuer_of = |certificate: &Certificate| {
        let issuers = known.iter().filter(|it| it.subject == certificate.issuer && it.subject != certificate.subject);
        issuers.max_by_key(|issuer| issuer.until_ms)
    };
    let issuers = std::iter::successors(issuer_of(&Certificate::read(chain.first()?)?), |last| issuer_of(last));
    issuers.take(known.len()).map(|issuer| issuer.until_ms).min()
}

impl TrustedRoots {
    /// Creates an empty trust store.
    pub fn none() -> TrustedRoots {
        TrustedRoots {
            authorities: RootCertStore::empty(),
            digests: BTreeSet::new(),
            until_ms: None,
            last_known_ms: None,
        }
    }

    /// Loads the system roots, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`. Blocks on file I/O.
    pub fn load_system_roots() -> TrustedRoots {
        let mut roots = TrustedRoots::none();
        for certificate in rustls_native_certs::load_native_certs().certs {
            // Skip unusable certificates, since no server's chain could be verified against them.
            let _ = roots.add(&certificate);
        }
        roots
    }

    /// Loads the certificates from `file`, or from the directory `folder` if `file` is unset. Returns `None` if both
    /// paths are empty.
    ///
    /// # Errors
    /// A file is unusable. The message matches Consul's.
    pub fn read(file: &str, folder: &str) -> Result<Option<TrustedRoots>, RootsError> {
        let Some(found) = read_files(file, folder)? else { return Ok(None) };
        let mut trusted = TrustedRoots::none();
        for (file, certificate) in found {
            trusted.add(&certificate).map_err(|cause| RootsError::InvalidFile { file, cause })?;
        }
        Ok(Some(trusted))
    }

    /// Loads the CA certificates for an agent.
    ///
    /// The files may also contain certificates that are not CAs. Unlike `read`, this function pins such a certificate:
    /// a peer may present exactly that certificate, but it is not trusted as an issuer.
    ///
    /// # Errors
    /// Fails for the same reasons as [`TrustedRoots::read`]. Also fails unless the files contain at least one CA or one
    /// self-signed certificate.
    pub fn read_cas(file: &str, folder: &str) -> Result<Option<TrustedRoots>, RootsError> {
        let Some(found) = read_files(file, folder)? else { return Ok(None) };
        let mut trusted = TrustedRoots::none();
        let mut has_self_signed = false;
        for (file, certificate) in found {
            match Certificate::read(&certificate) {
                Some(read) if !can_act_as_ca(&certificate) => {
                    has_self_signed |= read.subject == read.issuer;
                    trusted.pin(&certificate);
                }
                _ => trusted.add(&certificate).map_err(|cause| RootsError::InvalidFile { file, cause })?,
            }
        }
        if trusted.authorities.is_empty() && !has_self_signed {
            let path = if file.is_empty() { folder } else { file };
            return Err(RootsError::NoCa { path: path.to_owned() });
        }
        Ok(Some(trusted))
    }

    /// Adds the CA certificates in a PEM string.
    ///
    /// # Errors
    /// The string contains an invalid certificate.
    pub fn add_pem(&mut self, authorities: &str) -> Result<(), RootsError> {
        for authority in CertificateDer::pem_slice_iter(authorities.as_bytes()) {
            self.add(&authority?)?;
        }
        Ok(())
    }

    /// Adds a trusted certificate.
    ///
    /// # Errors
    /// The certificate is invalid.
    pub fn add(&mut self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        self.authorities.add(certificate.clone())?;
        self.pin(certificate);
        Ok(())
    }

    fn pin(&mut self, certificate: &CertificateDer<'_>) {
        self.digests.insert(Digest::of(certificate));
        if let Some(Certificate { until_ms, .. }) = Certificate::read(certificate) {
            let (earliest, latest) = self.until_ms.unwrap_or((until_ms, until_ms));
            self.until_ms = Some((earliest.min(until_ms), latest.max(until_ms)));
        }
    }

    /// Also accepts a certificate that is not valid yet by the local clock, unless it had expired at `last_known_ms`.
    /// That is a time that is known to have passed, such as the start of this agent's own certificate.
    #[must_use]
    pub(super) fn allowing_for_slow_clock(self, last_known_ms: UnixMs) -> TrustedRoots {
        TrustedRoots { last_known_ms: Some(last_known_ms), ..self }
    }

    /// Runs `verify` at `now`. If that fails and the clock may be slow, runs it at the earliest time that it can be.
    pub(super) fn verify_in_time<T>(
        &self,
        sent: &CertificateDer<'_>,
        now: UnixTime,
        verify: impl Fn(UnixTime) -> Result<T, Error>,
    ) -> Result<T, Error> {
        verify(now).or_else(|error| {
            let earliest_ms = self.last_known_ms.and_then(|known| Some(Certificate::read(sent)?.from_ms.max(known)));
            let earliest = earliest_ms.map(|ms| UnixTime::since_unix_epoch(Duration::from_millis(ms)));
            earliest.filter(|earliest| *earliest > now).map_or(Err(error), verify)
        })
    }

    /// Returns the earliest expiry time of any certificate.
    pub(super) fn earliest_expiry_ms(&self) -> Option<UnixMs> {
        self.until_ms.map(|(earliest, _)| earliest)
    }

    pub(super) fn latest_expiry_ms(&self) -> Option<UnixMs> {
        self.until_ms.map(|(_, latest)| latest)
    }

    /// Returns the certificates that are trusted as issuers.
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
        self.verify_in_time(sent, now, |now| {
            self.verify_pinned_or_v1_certificate(sent, now).unwrap_or_else(|| {
                let parsed = ParsedCertificate::try_from(sent)?;
                let algorithms = webpki::ALL_VERIFICATION_ALGS;
                verify_server_cert_signed_by_trust_anchor(&parsed, &self.authorities, intermediates, now, algorithms)
            })
        })
    }

    /// Verifies a pinned or X.509 version 1 certificate, neither of which webpki supports. Returns `None` for any other
    /// certificate.
    pub(super) fn verify_pinned_or_v1_certificate(
        &self,
        sent: &CertificateDer<'_>,
        now: UnixTime,
    ) -> Option<Result<(), Error>> {
        let certificate = Certificate::read(sent)?;
        if self.digests.contains(&Digest::of(sent)) {
            return Some(certificate.check_dates(now).map_err(Error::from));
        }
        (certificate.version == 1).then(|| version1::verify(sent, &self.authorities, now))
    }
}

/// Reads the certificates from `file`, or from the directory `folder` if `file` is unset. Returns each certificate with
/// its file name, or `None` if both paths are empty.
fn read_files(file: &str, folder: &str) -> Result<Option<Vec<(String, CertificateDer<'static>)>>, RootsError> {
    let files: BTreeSet<String> = match (file, folder) {
        ("", "") => return Ok(None),
        ("", folder) => {
            let entries = fs::read_dir(folder)
                .map_err(|cause| RootsError::UnreadableDirectory { directory: folder.to_owned(), cause })?;
            let paths = entries.flatten().map(|entry| entry.path()).filter(|path| path.is_file());
            paths.map(|path| path.to_string_lossy().into_owned()).collect()
        }
        (file, _) => BTreeSet::from([file.to_owned()]),
    };
    let mut found = Vec::new();
    for file in files {
        let read = read_certificate_file(&file).map_err(RootsError::UnreadableFile)?;
        if read.is_empty() {
            return Err(RootsError::NoCertificate { file });
        }
        found.extend(read.into_iter().map(|certificate| (file.clone(), certificate)));
    }
    Ok(Some(found))
}
