//! Helpers that build the components in `tests/guests` on first use, derive variants of them, and query their status.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use serde_json::Value;

use crate::http::{get, get_until};
use crate::tools::target_dir;

/// Returns the bytes of a guest component.
///
/// # Panics
/// If the guests fail to build.
pub fn guest_component(name: &str) -> Vec<u8> {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    let folder = BUILT.get_or_init(|| build_guests("wasm32-wasip2", "--workspace"));
    fs::read(folder.join(format!("{name}.wasm"))).expect("the guest was built")
}

/// Returns the bytes of the hostile guest as a module for WASI 0.1.
///
/// # Panics
/// If it fails to build.
pub fn guest_module() -> Vec<u8> {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    let folder = BUILT.get_or_init(|| build_guests("wasm32-wasip1", "--package=hostile-module"));
    fs::read(folder.join("hostile-module.wasm")).expect("the guest was built")
}

/// Returns a component with the same behavior and a different digest.
pub fn with_different_digest(component: &[u8], mark: u8) -> Vec<u8> {
    // Append a custom section (id 0) with three bytes of content: the length of its name, the name `v`, and `mark`.
    [component, &[0, 3, 1, b'v', mark]].concat()
}

/// Pads a component with non-uniform data to a total size of `bytes`. The component's behavior is unchanged.
pub fn pad_component(component: &[u8], bytes: usize) -> Vec<u8> {
    // Append a custom section. It consists of its id, its size in four bytes of LEB128, the length of its name, the
    // name and the padding.
    let size = bytes - component.len() - 5;
    let leb = |place: usize| u8::try_from(size >> (7 * place) & 0x7f).expect("seven bits");
    let head = [0, leb(0) | 0x80, leb(1) | 0x80, leb(2) | 0x80, leb(3), 1, b'p'];
    let padding = (0_u32..).flat_map(|number| number.wrapping_mul(2_654_435_761).to_le_bytes());
    component.iter().copied().chain(head).chain(padding).take(bytes).collect()
}

/// Creates or overwrites a file in `folder`, and returns its path for use as a command argument.
///
/// # Panics
/// If the directory is not writable.
pub fn write_file(folder: &Path, name: &str, bytes: &[u8]) -> String {
    let path = folder.join(name);
    fs::write(&path, bytes).expect("the folder can be written");
    path.display().to_string()
}

/// Returns the digest of a file, as computed by `sha256sum`.
///
/// # Panics
/// When `sha256sum` can't read the file.
pub fn sha256_of_file(file: &str) -> String {
    let ran = Command::new("sha256sum").arg(file).output().expect("sha256sum can be started");
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    format!("sha256:{}", String::from_utf8_lossy(&ran.stdout[..64]))
}

/// Returns the status of an agent's only plugin.
///
/// # Panics
/// If the agent does not respond.
pub fn status_of_only_plugin(address: Ipv4Addr) -> Value {
    get(address, "/v1/agent/plugins")[0].take()
}

/// Waits until the only check of a service has this status; returns its output.
///
/// # Panics
/// If the check never reaches this status.
pub fn wait_for_status(address: Ipv4Addr, service: &str, status: &str) -> String {
    let path = format!("/v1/health/checks/{service}");
    let found = get_until(address, &path, |found| found[0]["Status"] == status);
    found[0]["Output"].as_str().unwrap_or_default().to_owned()
}

/// Builds the test plugins in `tests/guests`. Tests run as concurrent processes; cargo's lock ensures that only one
/// process builds the plugins.
fn build_guests(triple: &str, packages: &str) -> PathBuf {
    let target = target_dir().join("guests");
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("../guests/Cargo.toml");
    let output = target.join(triple).join("release");
    if !output.join("hostile-module.wasm").exists() {
        // Two installations at once can damage the toolchain.
        let lock = fs::create_dir_all(&target).and_then(|()| fs::File::create(target.join("rustup.lock")));
        let lock = lock.expect("the target directory is writable");
        lock.lock().expect("a file lock");
        // Without rustup, the build below says what is missing.
        Command::new("rustup").args(["--quiet", "target", "add", triple]).status().ok();
    }
    let built = Command::new(env!("CARGO"))
        .args(["build", "--quiet", "--locked", "--release", packages, "--target", triple, "--manifest-path"])
        .arg(manifest)
        .env("CARGO_TARGET_DIR", &target)
        .env_remove("RUSTFLAGS")
        .env_remove("CARGO_ENCODED_RUSTFLAGS")
        .status();
    assert!(built.expect("cargo runs").success(), "the guests build; `rustup target add {triple}` if that is missing");
    output
}
