//! Makes variants for engines other than this one.

use std::env::consts::ARCH;
use std::fs;

use agent_core::signature::SigningKey;
use agent_node_rules::plugin::release::{EngineVersion, Release};
use base64::prelude::{BASE64_STANDARD, Engine};

/// Replaces the variants in `FILE.release` with `code` for another major version of wasmtime. An `offset` of 1 selects
/// the version after the file's, and -1 selects the version before it. The file must then be signed again.
pub fn replace_variants(file: &str, key_file: &str, offset: i32, code: &[u8]) -> EngineVersion {
    let other = |ours: EngineVersion| EngineVersion { wasmtime: ours.wasmtime.strict_add_signed(offset), revision: 1 };
    replace_variants_with(file, key_file, other, ARCH, code)
}

/// Replaces the variants in `FILE.release` with one for `target`, and for the engine that `select` derives from the
/// file's.
pub fn replace_variants_with(
    file: &str,
    key_file: &str,
    select: impl FnOnce(EngineVersion) -> EngineVersion,
    target: &str,
    code: &[u8],
) -> EngineVersion {
    let path = format!("{file}.release");
    let ours = Release::decode(&fs::read(&path).expect("the release file")).expect("a release").manifest().clone();
    let pem = fs::read_to_string(key_file).expect("the key file");
    let der = BASE64_STANDARD.decode(pem.lines().nth(1).expect("one line of base64")).expect("base64");
    let engine = select(ours.variants[0].engine);
    let mut release = Release::new(ours.component, &ours.name, &ours.version, &ours.summary);
    release.add_variant(engine, target, code.to_vec(), &SigningKey::from_pkcs8(&der).expect("a key"));
    fs::write(&path, release.encode().expect("a release within the limits")).expect("the directory is writable");
    engine
}
