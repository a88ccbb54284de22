//! Reads the certificate that an earlier run of a template has written. All functions block.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use agent_core::state::tables::UnixMs;
use agent_render::{CertificateFiles, Value, vault};
use agent_tls::{LeafCertificate, validity_of};

use crate::files::resolve_in_sandbox;

/// The maximum number of bytes of a file that are searched for PEM blocks.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Returns the certificate in a template's files, and its validity period.
///
/// Returns `None` if the files are incomplete. They must contain the matching private key, and any issuer or chain that
/// the template writes.
///
/// Also returns `None` if the certificate lacks a name that `parameters` requests.
pub fn read_certificate(
    files: &CertificateFiles,
    parameters: &BTreeMap<String, String>,
) -> Option<(Value, (UnixMs, UnixMs))> {
    let certificates_in = |path: &String| read_pem_blocks(files, path, "CERTIFICATE");
    // Ignore a file with several keys, because any of those keys may belong to another `pkiCert` call.
    let only_key_in = |path: &String| <[String; 1]>::try_from(read_pem_blocks(files, path, "PRIVATE KEY")).ok();
    let keys: Vec<String> = files.key.iter().filter_map(only_key_in).flatten().collect();
    // Read the certificate only from the first listed file, normally the template's destination. Deleting that file
    // then forces a new certificate, even if other files have a copy.
    let mut candidates = certificates_in(files.certificate.first()?);
    let (pem, leaf, key) = candidates.iter().find_map(|pem| {
        let leaf = LeafCertificate::from_pem(pem)?;
        let key = keys.iter().find(|key| leaf.matches_key(key))?;
        Some((pem.clone(), leaf, key))
    })?;
    let chain_copies: Vec<String> = files.chain.iter().flat_map(certificates_in).collect();
    let lacks_chain = !files.chain.is_empty() && leaf.select_issuer_chain(&chain_copies).is_empty();
    candidates.splice(..0, chain_copies.into_iter().chain(files.issuer.iter().flat_map(certificates_in)));
    let chain = leaf.select_issuer_chain(&candidates);
    let lacks_issuer = !files.issuer.is_empty() && chain.is_empty();
    if lacks_chain || lacks_issuer || !requested_names(parameters).all(|name| leaf.has_name(name)) {
        return None;
    }
    Some((vault::certificate_value(&pem, key, &chain), validity_of(&pem)?))
}

/// Returns the names that a certificate request asks for. Skips non-ASCII names, because Vault converts them.
fn requested_names(parameters: &BTreeMap<String, String>) -> impl Iterator<Item = &str> {
    let lists = ["alt_names", "ip_sans"].into_iter().filter_map(|key| parameters.get(key));
    let names = lists.flat_map(|list| list.split(',')).chain(parameters.get("common_name").map(String::as_str));
    names.map(str::trim).filter(|name| !name.is_empty() && name.is_ascii())
}

/// Returns a file's PEM blocks whose labels end with `kind`, and removes their indentation. Returns no blocks if the
/// file is unreadable.
fn read_pem_blocks(files: &CertificateFiles, path: &str, kind: &str) -> Vec<String> {
    let normalize = |block: &str| {
        let (label, rest) = block.split_once("-----").filter(|(label, _)| label.ends_with(kind))?;
        let lines: Vec<&str> = rest.split_once("-----END ")?.0.split_whitespace().collect();
        Some(format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n")))
    };
    let sandbox = if files.additional.contains(path) { files.sandbox.as_str() } else { "" };
    let text = resolve_in_sandbox(path, sandbox).ok().and_then(|path| read_text(&path)).unwrap_or_default();
    text.split("-----BEGIN ").skip(1).filter_map(normalize).collect()
}

fn read_text(path: &Path) -> Option<String> {
    // Open only regular files, because opening a named pipe would block.
    let file = path.is_file().then(|| File::open(path))?.ok()?;
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
