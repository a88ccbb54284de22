//! Creates signed releases with the real `lictor release` commands.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use tempfile::TempDir;

use crate::Binary;
use crate::tools::expect_success;

/// The sequence number of the next release. All publishers share this counter, so that sequence numbers keep increasing
/// across a key rotation.
static NEXT_SEQUENCE: AtomicU64 = AtomicU64::new(1);

/// The platform of the binary under test, such as `x86_64-full`.
pub fn own_platform() -> &'static str {
    static PLATFORM: LazyLock<String> = LazyLock::new(|| {
        let directory = tempfile::tempdir().expect("a temporary directory can be created");
        fs::write(directory.path().join("empty.wasm"), b"\0asm\x0d\0\x01\0").expect("the directory is writable");
        let mut compile = Command::new(Binary::Lictor.path());
        compile.args(["plugin", "compile", "-target=portable"]).arg(directory.path().join("empty.wasm"));
        let error = compile.output().expect("the binary can be started").stderr;
        let is_edge = String::from_utf8_lossy(&error).contains("cannot compile plugins");
        format!("{}-{}", std::env::consts::ARCH, if is_edge { "edge" } else { "full" })
    });
    &PLATFORM
}

/// The owner of a release key.
pub struct Publisher {
    key_file: PathBuf,
    public_key: String,
    directory: TempDir,
}

impl Publisher {
    /// Generates a key.
    pub fn generate() -> Publisher {
        let directory = tempfile::tempdir().expect("a temporary directory can be created");
        let key_file = directory.path().join("release.key");
        let output = Command::new(Binary::Lictor.path()).args(["release", "keygen", "-out"]).arg(&key_file).output();
        let output = output.expect("the binary can be started");
        let public_key = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        expect_success(output);
        Publisher { key_file, public_key, directory }
    }

    /// The public key, in the form that `fleet.release_keys`, `-release-key` and `-trust` accept.
    pub fn public_key(&self) -> &str {
        &self.public_key
    }

    /// The path of the private key. A release can be signed with several keys. To add this key's signature to another
    /// publisher's release, pass the path to `lictor release create` in an extra `-key` flag.
    pub fn key_file(&self) -> &Path {
        &self.key_file
    }

    /// Returns a builder for a release. By default, the release has the version and the platform of the binary under
    /// test.
    pub fn release(&self) -> ReleaseBuilder<'_> {
        ReleaseBuilder {
            publisher: self,
            inputs: tempfile::tempdir_in(self.directory.path()).expect("a temporary directory can be created"),
            binary: None,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            platform: None,
            arguments: Vec::new(),
        }
    }
}

/// The inputs of one `lictor release create`.
#[must_use]
pub struct ReleaseBuilder<'a> {
    publisher: &'a Publisher,
    inputs: TempDir,
    binary: Option<PathBuf>,
    version: String,
    platform: Option<String>,
    arguments: Vec<String>,
}

impl ReleaseBuilder<'_> {
    /// Uses a script as the agent binary. The text must include its `#!` line.
    pub fn script(self, text: &str) -> Self {
        let path = self.write_input("script", text);
        self.binary(&path)
    }

    /// Uses a file as the agent binary.
    pub fn binary(mut self, path: &Path) -> Self {
        self.binary = Some(path.canonicalize().expect("the binary exists"));
        self
    }

    /// Adds a configuration fragment.
    pub fn add_config_fragment(self, text: &str) -> Self {
        let name = if text.trim_start().starts_with('{') { "fragment.json" } else { "fragment.hcl" };
        let path = self.write_input(name, text);
        self.argument(&format!("-config={}", path.display()))
    }

    /// Sets the binary's version in the release.
    pub fn version(mut self, version: &str) -> Self {
        version.clone_into(&mut self.version);
        self
    }

    /// Sets the binary's platform in the release, such as `aarch64-edge`.
    pub fn platform(mut self, platform: &str) -> Self {
        self.platform = Some(platform.to_owned());
        self
    }

    /// Adds a flag to the command. A `-sequence` flag overrides the automatic sequence number.
    pub fn argument(mut self, argument: &str) -> Self {
        self.arguments.push(argument.to_owned());
        self
    }

    /// Writes the release to `directory`, and returns the command's stdout and stderr.
    ///
    /// # Panics
    /// If the command fails.
    pub fn create(self, directory: &Path) -> String {
        expect_success(self.try_create(directory))
    }

    /// Runs the command, which may fail.
    pub fn try_create(self, directory: &Path) -> Output {
        let mut command = Command::new(Binary::Lictor.path());
        command.args(["release", "create", "-key"]).arg(&self.publisher.key_file);
        command.arg(format!("-sequence={}", NEXT_SEQUENCE.fetch_add(1, Ordering::Relaxed)));
        if let Some(binary) = &self.binary {
            let platform = self.platform.clone().unwrap_or_else(|| own_platform().to_owned());
            let (architecture, flavor) = platform.split_once('-').expect("a platform is ARCHITECTURE-FLAVOR");
            let name = format!("lictor-{}-{architecture}-unknown-linux-musl-{flavor}", self.version);
            std::os::unix::fs::symlink(binary, self.inputs.path().join(name)).expect("the directory is writable");
            command.arg("-binaries").arg(self.inputs.path());
        }
        command.args(&self.arguments).arg(directory).output().expect("the binary can be started")
    }

    fn write_input(&self, name: &str, text: &str) -> PathBuf {
        let path = self.inputs.path().join(name);
        fs::write(&path, text).expect("the directory is writable");
        path
    }
}
