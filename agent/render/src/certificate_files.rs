//! Finds the files into which a template writes the parts of a `pkiCert` result. An earlier run may have stored a
//! certificate in those files.
//!
//! Before the certificate is available, `pkiCert` returns placeholder strings for the certificate, the key and the CAs.
//! The output of that render is never written to disk. It is only searched for the placeholders, to see which part goes
//! into which file. This works regardless of how the template computes its paths.

use std::collections::BTreeSet;

use super::dependency::Dependency;
use super::functions::{RenderOptions, RenderOutput};
use super::language::Value;
use super::vault::{Operation, certificate_value};

const CERTIFICATE_PLACEHOLDER: &str = "pkiCert-placeholder-certificate";
const KEY_PLACEHOLDER: &str = "pkiCert-placeholder-key";
const ISSUER_PLACEHOLDER: &str = "pkiCert-placeholder-issuer";
const CHAIN_PLACEHOLDER: &str = "pkiCert-placeholder-chain";

/// The paths of the files that contain each part of a certificate.
///
/// A part can be in several files. If one of them is the template's destination file, it is listed first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The files with the leaf certificate.
    pub certificate: Vec<String>,
    /// The files with the private key.
    pub key: Vec<String>,
    /// The files with the certificate of the issuing CA.
    pub issuer: Vec<String>,
    /// The files with the rest of the CA chain.
    pub chain: Vec<String>,
    /// The paths that the template writes with `writeToFile`. These files must be inside `sandbox`.
    pub additional: BTreeSet<String>,
    /// The template's `sandbox_path`.
    pub sandbox: String,
}

/// Returns the placeholder value that `pkiCert` yields while its certificate is missing.
pub(crate) fn placeholder_certificate() -> Value {
    certificate_value(
        CERTIFICATE_PLACEHOLDER,
        KEY_PLACEHOLDER,
        &[ISSUER_PLACEHOLDER.to_owned(), CHAIN_PLACEHOLDER.to_owned()],
    )
}

/// Returns the `pkiCert` dependency that a render is waiting for, if any.
///
/// There is at most one, because `pkiCert` adds no new dependency while the render is already waiting for something.
pub(crate) fn missing_certificate(rendering: &RenderOutput) -> Option<&Dependency> {
    rendering.missing.iter().find(|dependency| {
        matches!(dependency, Dependency::Vault(query) if matches!(query.operation, Operation::Certificate { .. }))
    })
}

impl CertificateFiles {
    /// Finds out which files would receive each part of a certificate. Until the certificate is available, `pkiCert`
    /// returns a placeholder string for each part, so this function searches the output files of `rendering` for those
    /// strings.
    ///
    /// If the render failed (`has_failed`), the contents of the destination file are unknown. That file is then assumed
    /// to hold the certificate and the key.
    pub(crate) fn from_render_output(
        rendering: &RenderOutput,
        options: &RenderOptions,
        has_failed: bool,
    ) -> CertificateFiles {
        let assumed = [CERTIFICATE_PLACEHOLDER, KEY_PLACEHOLDER].concat().into_bytes();
        let destination = (&options.destination, if has_failed { &assumed[..] } else { &rendering.printed[..] });
        let each = rendering.each.iter().flatten().map(|(path, text)| (path, &text[..]));
        let additional = rendering.files.iter().map(|file| (&file.path, &file.text[..]));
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
