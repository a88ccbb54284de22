//! Finds the files into which a template writes the parts of a `pkiCert` result.
//!
//! While its certificate is missing, `pkiCert` returns placeholders. The output of that render is never written, but
//! shows where an earlier run has put the certificate, the key and the CAs, however the template computes its paths.

use std::collections::BTreeSet;

use super::dependency::Dependency;
use super::functions::{Options, Rendering};
use super::language::Value;
use super::vault::{Operation, certificate_value};

const CERTIFICATE: &str = "pkiCert-placeholder-certificate";
const KEY: &str = "pkiCert-placeholder-key";
const ISSUER: &str = "pkiCert-placeholder-issuer";
const CHAIN: &str = "pkiCert-placeholder-chain";

/// The paths of the files that contain each part of a certificate. In each list, the destination comes first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The files with the leaf certificate.
    pub certificate: Vec<String>,
    /// The files with the private key.
    pub key: Vec<String>,
    /// The files with the issuing CA.
    pub issuer: Vec<String>,
    /// The files with the rest of the CA chain.
    pub chain: Vec<String>,
    /// The files of `writeToFile`, which must be inside `sandbox`.
    pub additional: BTreeSet<String>,
    /// The template's `sandbox_path`.
    pub sandbox: String,
}

/// Returns the value of a certificate that is missing.
pub(crate) fn placeholder() -> Value {
    certificate_value(CERTIFICATE, KEY, &[ISSUER.to_owned(), CHAIN.to_owned()])
}

/// Returns the certificate that a render lacks. There is at most one, because `pkiCert` asks for no certificate once
/// any data is missing.
pub(crate) fn missing_certificate(rendering: &Rendering) -> Option<&Dependency> {
    rendering.missing.iter().find(|dependency| {
        matches!(dependency, Dependency::Vault(query) if matches!(query.operation, Operation::Certificate { .. }))
    })
}

impl CertificateFiles {
    /// Finds the placeholders in a render's output. If the render `has_failed`, its printed output is unknown, so the
    /// certificate and the key are also expected in the destination.
    pub(crate) fn locate(rendering: &Rendering, options: &Options, has_failed: bool) -> CertificateFiles {
        let assumed = [CERTIFICATE, KEY].concat().into_bytes();
        let destination = (&options.destination, if has_failed { &assumed } else { &rendering.printed });
        let each = rendering.each.iter().flatten().map(|(path, text)| (path, text));
        let additional = rendering.files.iter().map(|file| (&file.path, &file.text));
        let files = [destination].into_iter().chain(each).chain(additional).filter(|(path, _)| !path.is_empty());
        let containing = |part: &str| {
            let found = files.clone().filter(|(_, text)| String::from_utf8_lossy(text).contains(part));
            found.map(|(path, _)| path.clone()).collect()
        };
        CertificateFiles {
            certificate: containing(CERTIFICATE),
            key: containing(KEY),
            issuer: containing(ISSUER),
            chain: containing(CHAIN),
            additional: rendering.files.iter().map(|file| file.path.clone()).collect(),
            sandbox: options.sandbox.clone(),
        }
    }
}
