//! Finds the files into which a template writes the parts of a `pkiCert` result.
//!
//! While its certificate is missing, `pkiCert` returns placeholders. Output with placeholders is never written to disk.
//! It is used only to find the files in which an earlier run stored the certificate, the key and the CAs. This works
//! regardless of how the template computes its paths.

use std::collections::BTreeSet;

use super::dependency::Dependency;
use super::functions::{Options, Rendering};
use super::language::Value;
use super::vault::{Operation, certificate_value};

const CERTIFICATE_PLACEHOLDER: &str = "pkiCert-placeholder-certificate";
const KEY_PLACEHOLDER: &str = "pkiCert-placeholder-key";
const ISSUER_PLACEHOLDER: &str = "pkiCert-placeholder-issuer";
const CHAIN_PLACEHOLDER: &str = "pkiCert-placeholder-chain";

/// The paths of the files that contain each part of a certificate. If a list includes the template's destination file,
/// that file comes first.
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
    /// The paths that the template writes with `writeToFile`. These files must be inside `sandbox`.
    pub additional: BTreeSet<String>,
    /// The template's `sandbox_path`.
    pub sandbox: String,
}

/// Returns the placeholder value that `pkiCert` yields while its certificate is missing.
pub(crate) fn placeholder() -> Value {
    certificate_value(
        CERTIFICATE_PLACEHOLDER,
        KEY_PLACEHOLDER,
        &[ISSUER_PLACEHOLDER.to_owned(), CHAIN_PLACEHOLDER.to_owned()],
    )
}

/// Returns the certificate dependency that is missing from a render. At most one certificate can be missing, because
/// `pkiCert` does not request a certificate if other data is already missing.
pub(crate) fn missing_certificate(rendering: &Rendering) -> Option<&Dependency> {
    rendering.missing.iter().find(|dependency| {
        matches!(dependency, Dependency::Vault(query) if matches!(query.operation, Operation::Certificate { .. }))
    })
}

impl CertificateFiles {
    /// Finds the placeholders in a render's output. If `has_failed` is set, the printed output is unknown, so the
    /// destination file is assumed to contain the certificate and the key too.
    pub(crate) fn locate(rendering: &Rendering, options: &Options, has_failed: bool) -> CertificateFiles {
        let assumed = [CERTIFICATE_PLACEHOLDER, KEY_PLACEHOLDER].concat().into_bytes();
        let destination = (&options.destination, if has_failed { &assumed } else { &rendering.printed });
        let each = rendering.each.iter().flatten().map(|(path, text)| (path, text));
        let additional = rendering.files.iter().map(|file| (&file.path, &file.text));
        let files = [destination].into_iter().chain(each).chain(additional).filter(|(path, _)| !path.is_empty());
        let containing = |part: &str| {
            let found = files.clone().filter(|(_, text)| String::from_utf8_lossy(text).contains(part));
            found.map(|(path, _)| path.clone()).collect()
        };
        CertificateFiles {
            certificate: containing(CERTIFICATE_PLACEHOLDER),
            key: containing(KEY_PLACEHOLDER),
            issuer: containing(ISSUER_PLACEHOLDER),
            chain: containing(CHAIN_PLACEHOLDER),
            additional: rendering.files.iter().map(|file| file.path.clone()).collect(),
            sandbox: options.sandbox.clone(),
        }
    }
}
