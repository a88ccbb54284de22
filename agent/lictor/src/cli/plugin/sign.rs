//! `plugin keygen`, `plugin sign`, `plugin verify`: keys and signatures, without an agent.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;

use agent_cli::command::{Failure, Invocation};
use agent_compat::go;
use agent_core::digest::Digest;
use agent_core::signature::{self, PublicKey, SignatureError, SigningKey};
use agent_local::plugin::trust::{format_sig_file, key_text, parse_key, signature_error_message};
use agent_node_rules::plugin::release::Release;
use agent_wasm::Host;
use rand::Rng;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject;

use super::package::{SignedFile, compile_release, encode_and_sign_release, release_file_path};
use super::{read_bounded_file, read_plugin, read_signature, single_argument};

/// The default output file of `keygen`.
const KEY_FILE: &str = "plugin.key";

/// The maximum size of a key file, in bytes.
const KEY_BYTES_MAX: u64 = 4096;

/// Runs `plugin keygen`.
pub fn keygen(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let path = run.flags.last("out").unwrap_or(KEY_FILE).to_owned();
    let key = write_new_key(&path)?;
    run.eprint_line(&format!(
        "Wrote the private key to {path}. Keep that file secret, and add this public key to plugin_trust:"
    ));
    run.print_line(&key_text(&key));
    Ok(())
}

/// Generates a signing key, and writes it to a new file that only its owner can read.
pub fn write_new_key(path: &str) -> Result<PublicKey, Failure> {
    let mut seed = [0; 32];
    rand::rng().fill_bytes(&mut seed);
    let (key, pkcs8) = SigningKey::from_seed(&seed);
    let pem = agent_tls::pem::encode("PRIVATE KEY", &pkcs8);
    // Never overwrite an existing file, because it may be the only copy of a key that is in use.
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let written = file.and_then(|mut file| file.write_all(pem.as_bytes()).and_then(|()| file.sync_all()));
    written
        .map_err(|error| Failure::new(format!("could not write the key to {path}: {}", go::format_io_error(&error))))?;
    Ok(key.public())
}

/// Runs `plugin sign`.
pub fn sign(run: &mut Invocation) -> Result<(), Failure> {
    let path = single_argument(run, "FILE")?;
    let key_file =
        run.flags.last("key").ok_or_else(|| Failure::new("-key is missing: specify the private key file"))?;
    let key = read_key(key_file)?;
    let plugin = SignedFile::new(read_plugin(&path)?, None);
    let digest = plugin.digest;
    if run.flags.bool("release") {
        write_release(run, &path, &plugin, &key)?;
    } else if run.flags.is_set("target") {
        return Err(Failure::new("-target requires -release"));
    }
    let out = run.flags.last("out").map_or_else(|| format!("{path}.sig"), str::to_owned);
    std::fs::write(&out, format_sig_file(&key.sign(&digest)))
        .map_err(|error| Failure::new(format!("could not write {out}: {}", go::format_io_error(&error))))?;
    run.print_line(&format!("Signed {digest} with {}: {out}", key_text(&key.public())));
    Ok(())
}

/// Writes `PATH.release`. If that file already holds a release of this plugin version, keeps its precompiled variants
/// for other engine versions.
fn write_release(run: &mut Invocation, path: &str, plugin: &SignedFile, key: &SigningKey) -> Result<(), Failure> {
    if Host::is_compiled(&plugin.bytes) {
        return Err(Failure::new(format!("-release requires a .wasm component, but {path} is precompiled")));
    }
    let mut release = compile_release(run, path, plugin, key)?;
    let out = release_file_path(path);
    if let Some(earlier) = read_plugin(&out).ok().and_then(|bytes| Release::decode(&bytes).ok()) {
        release.inherit_variants(earlier);
    }
    encode_and_sign_release(&release, key)?.write(&out)?;
    run.print_line(&format!("Wrote {} precompiled variants: {out}", release.manifest().variants.len()));
    Ok(())
}

/// Runs `plugin verify`.
pub fn verify(run: &mut Invocation) -> Result<(), Failure> {
    let path = single_argument(run, "FILE")?;
    let keys: Result<Vec<_>, _> = run.flags.all("key").iter().map(|key| parse_key(key)).collect();
    let keys = keys.map_err(Failure::new)?;
    if keys.is_empty() {
        return Err(Failure::new("-key is missing: specify a trusted public key"));
    }
    let digest = Digest::of(&read_plugin(&path)?);
    let sig = run.flags.last("sig").map_or_else(|| format!("{path}.sig"), str::to_owned);
    let signature = read_signature(&sig)?;
    let failed = |distrust| {
        let reason = match &distrust {
            SignatureError::Unknown(key) => {
                format!("the plugin is signed by {}, which is not one of the keys given", key_text(key))
            }
            other => signature_error_message(other),
        };
        Failure::new(format!("{path}: {reason}"))
    };
    signature::check_file_signature(&digest, Some(&signature), &keys).map_err(failed)?;
    run.print_line(&format!("{digest} is signed by {}", key_text(&signature.key)));
    Ok(())
}

pub(super) fn read_key(path: &str) -> Result<SigningKey, Failure> {
    read_signing_key(path, "plugin keygen")
}

/// Reads a private key. If the file is not a PEM private key, the error message suggests running `command` to create
/// one.
pub fn read_signing_key(path: &str, command: &str) -> Result<SigningKey, Failure> {
    let failed = |reason: String| Failure::new(format!("{path}: {reason}"));
    let bytes = read_bounded_file(path, KEY_BYTES_MAX)?;
    let text = agent_compat::text::decode(&bytes);
    let key = PrivatePkcs8KeyDer::from_pem_slice(text.as_deref().map_or(&bytes[..], str::as_bytes));
    let key = key.map_err(|_| failed(format!("not a PEM private key; create a key with `lictor {command}`")))?;
    SigningKey::from_pkcs8(key.secret_pkcs8_der()).map_err(|error| failed(error.to_string()))
}
