//! The cache of compiled code, and the only `unsafe` in the workspace.
//!
//! wasmtime cannot validate native code, so the author of any loaded native code controls this process. Each loader is
//! sound because it accepts only code of known origin:
//!
//! - [`load_freshly_compiled_code`] takes the compiler's output directly from memory.
//! - [`CodeCache::load`] takes `<directory>/<digest>-<engine>.cwasm`, which ends with an HMAC-SHA256 of its name and
//!   content. The key is in the same directory, readable only by this user. The loader opens the file once, and uses
//!   that descriptor both to verify the MAC and to map the code, so a substituted file is never mapped. If mapping
//!   fails, the loader reads the code from the same descriptor. Files are replaced by renaming, never written in place.
//!   An attacker who can modify this user's open files can already trace the process.
//! - [`load_trusted_code`] takes code that the operator trusts; see [`crate::Host::load_trusted_file`].
//! - [`CodeCache::keep_precompiled`] makes a cache entry of such code, so that the original file is never mapped.

#![allow(unsafe_code)]

use crate::log::LogLevel;
use crate::precompiled::PrecompiledFile;
use agent_core::digest::Digest;
use parking_lot::{Mutex, MutexGuard};
#[cfg(feature = "compiler")]
use ring::digest;
use ring::hmac;
use rustix::process::{Pid, test_kill_process};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
#[cfg(feature = "compiler")]
use std::hash::{Hash, Hasher};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use wasmtime::component::Component;
use wasmtime::{Engine, Module, Precompiled};

/// The maximum number of unused cache entries. An entry is unused if no loaded plugin needs it. Beyond this limit, the
/// oldest unused entries are removed.
const UNUSED_CACHE_ENTRIES_MAX: usize = 64;
/// The size of a MAC and of the MAC key, in bytes.
const MAC_BYTES: usize = 32;
const SUFFIX: &str = ".cwasm";
/// Ends the name of a copy of precompiled code. It is quickly made again, so it is not kept once it is unused.
const COPY_SUFFIX: &str = "-copy.cwasm";
/// Smaller precompiled code stays in memory, which is cheaper than wear of the flash.
const COPIED_BYTES_MIN: u64 = 4 << 20;

/// The callback for cache log messages.
pub(crate) type LogCallback<'a> = &'a dyn Fn(LogLevel, &str);

/// Loaded machine code.
pub(crate) enum Code {
    Component(Component),
    Module(Module),
}

/// Loads precompiled code that the operator trusts.
pub(crate) fn load_trusted_code(engine: &Engine, code: &[u8]) -> wasmtime::Result<Code> {
    // SAFETY: the code comes from a caller of `Host::load_trusted_file` or `check_precompiled`. That caller guarantees
    // that this program compiled the code.
    unsafe { deserialize(engine, code) }
}

/// Loads code that this process has just compiled.
#[cfg(feature = "compiler")]
pub(crate) fn load_freshly_compiled_code(engine: &Engine, code: &[u8]) -> wasmtime::Result<Code> {
    // SAFETY: `host::compile` passes the output of the compiler.
    unsafe { deserialize(engine, code) }
}

/// # Safety
/// The code must be the output of wasmtime's compiler, unchanged or converted by `previous_engine`.
unsafe fn deserialize(engine: &Engine, code: &[u8]) -> wasmtime::Result<Code> {
    // SAFETY: the caller guarantees the code's origin.
    unsafe {
        match Engine::detect_precompiled(code) {
            Some(Precompiled::Module) => Module::deserialize(engine, code).map(Code::Module),
            _ => Component::deserialize(engine, code).map(Code::Component),
        }
    }
}

/// An open cache entry whose MAC is valid.
pub(crate) struct VerifiedFile(File);

impl VerifiedFile {
    /// Maps the code. Fails if the file system is mounted `noexec`, or if `/proc` is missing.
    pub(crate) fn map(&self, engine: &Engine) -> wasmtime::Result<Code> {
        let same = format!("/proc/self/fd/{}", self.0.as_raw_fd());
        // SAFETY: the MAC proves that this program wrote this open file, and the file is mapped through its descriptor.
        // See the module documentation.
        unsafe {
            match Engine::detect_precompiled_file(&same)? {
                Some(Precompiled::Module) => Module::deserialize_file(engine, same).map(Code::Module),
                _ => Component::deserialize_file(engine, same).map(Code::Component),
            }
        }
    }

    fn read(mut self, engine: &Engine) -> wasmtime::Result<Code> {
        let mut bytes = Vec::new();
        self.0.rewind().and_then(|()| self.0.read_to_end(&mut bytes))?;
        // SAFETY: these bytes come from the open file whose MAC was verified.
        unsafe { deserialize(engine, &bytes) }
    }
}

/// Writes a cache entry, and computes its MAC.
struct EntryWriter(File, hmac::Context);

impl Write for EntryWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).inspect(|length| self.1.update(&bytes[..*length]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// The right to compile one entry.
pub(crate) struct EntryLock {
    path: PathBuf,
    _file: File,
}

impl Drop for EntryLock {
    fn drop(&mut self) {
        // An earlier holder may have removed the file already.
        let _ = fs::remove_file(&self.path);
    }
}

/// A directory of compiled code for one engine version and configuration.
pub(crate) struct CodeCache {
    folder: PathBuf,
    engine: String,
    /// The number of loaded plugins that use each entry.
    used: Mutex<BTreeMap<Digest, usize>>,
}

impl CodeCache {
    pub(crate) fn new(folder: PathBuf, engine: &Engine) -> CodeCache {
        CodeCache { folder, engine: engine_fingerprint(engine), used: Mutex::default() }
    }

    /// Loads a component's cached code, if it is present and intact. A corrupt entry is removed.
    pub(crate) fn load(&self, digest: Digest, engine: &Engine, log: LogCallback<'_>) -> Option<Code> {
        let name = self.entry_file_name(digest);
        match self.open(&name, engine) {
            Ok(code) => Some(code),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                log(LogLevel::Warn, &format!("plugin cache file {name} cannot be used, compiling again: {error}"));
                if let Err(error) = fs::remove_file(self.folder.join(&name)) {
                    log(LogLevel::Warn, &format!("could not remove plugin cache file {name}: {error}"));
                }
                None
            }
        }
    }

    /// Waits until no other process compiles this component into the directory. Returns `None` if the directory cannot
    /// have a lock, which costs only a second compilation.
    pub(crate) fn lock_entry(&self, digest: Digest) -> Option<EntryLock> {
        create_private_directory(&self.folder).ok()?;
        let path = self.folder.join(self.entry_file_name(digest)).with_added_extension("lock");
        let file = create_private_file(&path).ok()?;
        file.lock().ok().map(|()| EntryLock { path, _file: file })
    }

    /// Writes newly compiled code to the cache, and loads the component by memory-mapping that file. On failure, logs a
    /// warning and returns `None`. The caller must then load `code` from memory.
    pub(crate) fn store_and_load(
        &self,
        digest: Digest,
        engine: &Engine,
        code: &[u8],
        log: LogCallback<'_>,
    ) -> Option<Code> {
        let name = self.entry_file_name(digest);
        let kept = self.write(&name, &|entry| entry.write_all(code)).and_then(|()| self.open(&name, engine));
        self.remove_stale_entries(digest, log);
        kept.inspect_err(|error| log(LogLevel::Warn, &format!("could not cache compiled code in file {name}: {error}")))
            .ok()
    }

    /// Returns a copy of trusted precompiled code that can be mapped. Returns `None` if the code is small, or if the
    /// file system forbids execution or is nearly full. The caller must then load the code from memory.
    pub(crate) fn keep_precompiled(
        &self,
        digest: Digest,
        file: &PrecompiledFile,
        log: LogCallback<'_>,
    ) -> Option<VerifiedFile> {
        let size = file.image_size().filter(|size| *size >= COPIED_BYTES_MIN)?;
        let name = format!("{}{COPY_SUFFIX}", digest.hex());
        if let Ok(copy) = self.open_verified(&name) {
            return Some(copy);
        }
        self.remove_stale_entries(digest, log);
        let copy = || {
            create_private_directory(&self.folder)?;
            let disk = rustix::fs::statvfs(&self.folder)?;
            if disk.f_flag.contains(rustix::fs::StatVfsMountFlags::NOEXEC) {
                return Err(io::Error::other("the file system is mounted noexec"));
            }
            // The agent's data must keep its room.
            if disk.f_bavail.saturating_mul(disk.f_frsize) < 3 * size {
                return Err(io::Error::other("the disk is nearly full"));
            }
            self.write(&name, &|entry| file.copy_image(entry)).and_then(|()| self.open_verified(&name))
        };
        let failed = |error: &io::Error| {
            let size = crate::failure::format_size(size);
            let folder = self.folder.display();
            log(
                LogLevel::Warn,
                &format!("{size} of plugin code stay in memory, because {folder} cannot hold them: {error}"),
            );
        };
        copy().inspect_err(failed).ok()
    }

    pub(crate) fn set_in_use(&self, digest: Digest, used: bool) {
        let mut counts = self.lock();
        let count = counts.entry(digest).or_default();
        match used {
            true => *count += 1,
            false => *count = count.saturating_sub(1),
        }
        if *count == 0 {
            counts.remove(&digest);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Digest, usize>> {
        self.used.lock()
    }

    fn entry_file_name(&self, digest: Digest) -> String {
        format!("{}-{}{SUFFIX}", digest.hex(), self.engine)
    }

    fn open(&self, name: &str, engine: &Engine) -> io::Result<Code> {
        let file = self.open_verified(name)?;
        file.map(engine).or_else(|_| file.read(engine)).map_err(|error| io::Error::other(format!("{error:#}")))
    }

    fn open_verified(&self, name: &str) -> io::Result<VerifiedFile> {
        let mut file = open_private_file(&self.folder.join(name))?;
        check_mac(&self.load_mac_key(false)?, name, &mut file)?;
        Ok(VerifiedFile(file))
    }

    /// Writes an entry atomically.
    fn write(&self, name: &str, write_code: &dyn Fn(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
        let mut mac = hmac::Context::with_key(&self.load_mac_key(true)?);
        mac.update(name.as_bytes());
        let temporary = temporary_path(&self.folder.join(name));
        let written = create_private_file(&temporary).and_then(|file| {
            let mut entry = EntryWriter(file, mac);
            write_code(&mut entry)?;
            let EntryWriter(mut file, mac) = entry;
            file.write_all(mac.sign().as_ref()).and_then(|()| file.sync_all())
        });
        let renamed = written.and_then(|()| fs::rename(&temporary, self.folder.join(name)));
        match renamed {
            Ok(()) => File::open(&self.folder)?.sync_all(),
            Err(error) => {
                // Ignore a failure to remove the temporary file, which may not exist. Report the original error.
                let _ = fs::remove_file(&temporary);
                Err(error)
            }
        }
    }

    /// Loads the directory's MAC key. If `make` is set, creates the directory and the key as needed.
    fn load_mac_key(&self, make: bool) -> io::Result<hmac::Key> {
        if make {
            create_private_directory(&self.folder)?;
        }
        let path = self.folder.join("key");
        let mut bytes = Vec::new();
        let mut was_there = true;
        match open_private_file(&path) {
            Ok(file) => {
                file.take(MAC_BYTES as u64 + 1).read_to_end(&mut bytes)?;
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => was_there = false,
            Err(error) if !make => return Err(error),
            Err(_) => {}
        }
        if bytes.len() != MAC_BYTES {
            if !make {
                return Err(io::Error::other("the key that authenticates cached plugin code is missing or damaged"));
            }
            // Remove the key file only if it existed at the time of the read above. If the file has appeared since
            // then, it holds a key that another process has just created, and this process uses that key too.
            if was_there {
                let _ = fs::remove_file(&path);
            }
            bytes = create_mac_key_file(&path)?;
        }
        Ok(hmac::Key::new(hmac::HMAC_SHA256, &bytes))
    }

    /// Removes the oldest unused cache entries, keeping at most `UNUSED_CACHE_ENTRIES_MAX`. Also removes temporary
    /// files left by crashed writers.
    fn remove_stale_entries(&self, just_kept: Digest, log: LogCallback<'_>) {
        let Ok(entries) = fs::read_dir(&self.folder) else { return };
        let used: Vec<String> = {
            let counts = self.lock();
            counts.keys().copied().chain([just_kept]).map(|digest| digest.hex()).collect()
        };
        let mut unused = Vec::new();
        for entry in entries.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_unused = name.ends_with(SUFFIX) && !used.iter().any(|digest| name.starts_with(digest.as_str()));
            if is_unused && name.ends_with(COPY_SUFFIX) || is_abandoned(&name) {
                unused.push((None, name));
            } else if is_unused {
                unused.push((entry.metadata().and_then(|metadata| metadata.modified()).ok(), name));
            }
        }
        unused.sort();
        let dead = unused.iter().filter(|(modified, _)| modified.is_none()).count();
        let old = (unused.len() - dead).saturating_sub(UNUSED_CACHE_ENTRIES_MAX);
        for (_, name) in unused.iter().take(dead + old) {
            if let Err(error) = fs::remove_file(self.folder.join(name)) {
                log(LogLevel::Warn, &format!("could not remove plugin cache file {name}: {error}"));
            }
        }
    }
}

/// Returns a fingerprint of the engine's version and configuration. Code with another fingerprint is incompatible.
#[cfg(feature = "compiler")]
fn engine_fingerprint(engine: &Engine) -> String {
    let mut hash = Sha256(digest::Context::new(&digest::SHA256));
    engine.precompile_compatibility_hash().hash(&mut hash);
    let hash = hash.0.finish();
    data_encoding::HEXLOWER.encode(&hash.as_ref()[..8])
}

/// Returns a placeholder, because a build without the compiler has only copies of precompiled code.
#[cfg(not(feature = "compiler"))]
fn engine_fingerprint(_: &Engine) -> String {
    "none".to_owned()
}

/// A SHA-256 `Hasher` for the engine configuration. The standard library's hashers may change between releases.
#[cfg(feature = "compiler")]
struct Sha256(digest::Context);

#[cfg(feature = "compiler")]
impl Hasher for Sha256 {
    fn write(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Unused: the 64-bit hash is never read.
    fn finish(&self) -> u64 {
        0
    }
}

/// Creates the directory if needed, and restricts it to this user.
fn create_private_directory(folder: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let metadata = fs::metadata(folder)?;
    if metadata.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::Error::other("the directory belongs to another user"));
    }
    if metadata.mode() & 0o077 != 0 {
        fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?;
    }
    Ok(())
}

/// Opens a regular file, checking that only this user can write it.
fn open_private_file(path: &Path) -> io::Result<File> {
    let flags = rustix::fs::OFlags::NOFOLLOW | rustix::fs::OFlags::NONBLOCK;
    let file = OpenOptions::new().read(true).custom_flags(flags.bits() as i32).open(path)?;
    let metadata = file.metadata()?;
    let own =
        metadata.is_file() && metadata.uid() == rustix::process::geteuid().as_raw() && metadata.mode() & 0o022 == 0;
    match own {
        true => Ok(file),
        false => Err(io::Error::other("the file must be a regular file that only the agent's user can write")),
    }
}

fn create_private_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}

/// Returns a name beside `path` that no other thread or process uses.
fn temporary_path(path: &Path) -> PathBuf {
    static WRITES: AtomicU64 = AtomicU64::new(0);
    path.with_added_extension(format!("{}.{}.new", WRITES.fetch_add(1, Ordering::Relaxed), std::process::id()))
}

/// Whether a file has a name from [`temporary_path`], and the process that was writing it has ended.
fn is_abandoned(name: &str) -> bool {
    let Some((_, writer)) = name.strip_suffix(".new").and_then(|stem| stem.rsplit_once('.')) else { return false };
    // A process of another user, which cannot be signaled, has only inherited the ID.
    writer.parse().ok().filter(|id| *id > 0).and_then(Pid::from_raw).is_none_or(|id| test_kill_process(id).is_err())
}

/// Creates a new MAC key for the code cache, which invalidates all existing cache entries.
fn create_mac_key_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; MAC_BYTES];
    let random = ring::rand::SystemRandom::new();
    ring::rand::SecureRandom::fill(&random, &mut bytes)
        .map_err(|_| io::Error::other("could not get random bytes from the system"))?;
    let temporary = temporary_path(path);
    create_private_file(&temporary).and_then(|mut file| file.write_all(&bytes).and_then(|()| file.sync_all()))?;
    let linked = fs::hard_link(&temporary, path);
    fs::remove_file(&temporary)?;
    match linked {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => fs::read(path),
        linked => linked.map(|()| bytes),
    }
}

/// Verifies the MAC at the end of a file without loading the whole file into memory.
fn check_mac(key: &hmac::Key, name: &str, file: &mut File) -> io::Result<()> {
    let damaged = || io::Error::other("the file is damaged or was written by another program");
    let code = file.metadata()?.len().checked_sub(MAC_BYTES as u64).ok_or_else(damaged)?;
    let mut mac = hmac::Context::with_key(key);
    mac.update(name.as_bytes());
    file.seek(SeekFrom::Start(0))?;
    let mut left = code;
    let mut buffer = vec![0; 64 << 10];
    while left > 0 {
        let want = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        file.read_exact(&mut buffer[..want])?;
        mac.update(&buffer[..want]);
        left -= want as u64;
    }
    let mut stored = [0; MAC_BYTES];
    file.read_exact(&mut stored)?;
    // Instead of comparing the computed and the stored tag directly, compare a MAC of each tag, so that the comparison
    // takes constant time.
    hmac::verify(key, mac.sign().as_ref(), hmac::sign(key, &stored).as_ref()).map_err(|_| damaged())
}
