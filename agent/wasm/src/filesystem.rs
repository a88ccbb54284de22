//! `wasi:filesystem` for `allow.files` and `allow.directories`.
//!
//! A granted path is opened only when the plugin uses it, so a missing or hanging one affects no other run. Until then,
//! the guest's descriptor is a [`Mount`]. Everything is opened read-only, and wasmtime-wasi resolves the paths below a
//! directory and rejects every modification. A run fails if it uses a directory that is missing, or a path that the
//! service's sandbox hides.

mod mounts;
pub(crate) mod streams;

use std::io;
use std::path::{Component, Path, PathBuf};

use agent_runtime::task::spawn_blocking;
use agent_runtime::unit_sandbox::{REMEDY, obstacle_to_reading};
use rustix::fs::OFlags;
use wasmtime::component::Resource;
use wasmtime_wasi::filesystem::{Descriptor, Dir, File, WasiFilesystemView};
use wasmtime_wasi::p2::bindings::filesystem::preopens;
use wasmtime_wasi::p2::bindings::filesystem::types::{
    self, Advice, DescriptorFlags, DescriptorStat, DescriptorType, DirectoryEntry, DirectoryEntryStream, ErrorCode,
    HostDescriptor, HostDirectoryEntryStream, MetadataHashValue, NewTimestamp, OpenFlags, PathFlags,
};
use wasmtime_wasi::p2::{DynInputStream, DynOutputStream, FsError, FsResult};
use wasmtime_wasi::{FsPerms, OpenMode};

use self::mounts::Mount;
use crate::capability::describe_io_error;
use crate::run_log::sanitize_line;
use crate::state::RunState;

pub(crate) type Handle = Resource<Descriptor>;

impl RunState {
    fn mount(&self, handle: &Handle) -> Option<Mount> {
        self.table.get(&Resource::<Mount>::new_borrow(handle.rep())).ok().cloned()
    }

    /// Returns a new descriptor of wasmtime-wasi for an operation on `path` below `handle`. The caller deletes it.
    async fn open_base(&mut self, handle: &Handle, path: &str, access: OFlags) -> FsResult<Handle> {
        let descriptor = match self.mount(handle) {
            None => self.table.get(handle)?.clone(),
            Some(Mount::Directory(host)) => {
                let directory = self.open_granted(host, path, "directories", mounts::open_directory).await?;
                Descriptor::Dir(Dir::new(directory, FsPerms::ReadOnly, OpenMode::READ, false))
            }
            Some(Mount::File(host)) if path == "." => {
                let file = self.open_granted(host, "", "files", move |host| mounts::open_file(host, access)).await?;
                Descriptor::File(File::new(file, FsPerms::ReadOnly, OpenMode::READ, false))
            }
            Some(Mount::File(_)) => return Err(ErrorCode::NotDirectory.into()),
            Some(Mount::Denied) => {
                let remedy = "add it to allow.files, or to allow.directories if it is a directory";
                self.denials.add(|| format!("was not allowed to read /{}: {remedy}", sanitize_line(path)));
                return Err(ErrorCode::Access.into());
            }
        };
        Ok(self.table.push(descriptor)?)
    }

    /// Opens the granted path `host`, for an operation on the path `below` it.
    async fn open_granted(
        &mut self,
        host: PathBuf,
        below: &str,
        setting: &str,
        open: impl FnOnce(&Path) -> io::Result<std::fs::File> + Send + 'static,
    ) -> io::Result<std::fs::File> {
        let shown = host.display().to_string();
        let mut wanted = host.clone();
        // A path that leaves the granted directory is rejected later.
        wanted.extend(
            Path::new(below)
                .components()
                .map_while(|part| matches!(part, Component::Normal(_) | Component::CurDir).then_some(part)),
        );
        let opened = spawn_blocking(move || obstacle_to_reading(&wanted).map_or_else(|| Ok(open(&host)), Err));
        let clause = |cause: &str| format!("could not open {shown}, which is listed in allow.{setting}: {cause}");
        match opened.await.map_err(io::Error::other)? {
            Err(obstacle) => {
                self.denials.record_unavailable_path(clause(&format!("{obstacle}: {REMEDY}")));
                Err(rustix::io::Errno::ACCESS.into())
            }
            Ok(opened) => opened.inspect_err(|error| match (setting, error.kind()) {
                // Many checks test whether a file exists.
                ("files", io::ErrorKind::NotFound) => {}
                ("files", _) => self.denials.add(|| clause(&describe_io_error(error))),
                _ => self.denials.record_unavailable_path(clause(&describe_io_error(error))),
            }),
        }
    }

    async fn open_below(
        &mut self,
        base: &Handle,
        links: PathFlags,
        path: String,
        mode: OpenFlags,
        access: DescriptorFlags,
    ) -> FsResult<Handle> {
        let borrow = || Handle::new_borrow(base.rep());
        let clause = |cause: &str| format!("could not open {}: {cause}", sanitize_line(&path));
        match self.filesystem().stat_at(borrow(), links, path.clone()).await {
            // Opening it would occupy a thread until another program writes to it.
            Ok(found) if matches!(found.type_, DescriptorType::Fifo | DescriptorType::Unknown) => {
                self.denials.add(|| clause("it is a named pipe or a socket"));
                return Err(ErrorCode::Unsupported.into());
            }
            // The SDK explains this error itself.
            Err(error) if self.command.is_some() && error.downcast_ref() == Some(&ErrorCode::NotPermitted) => {
                self.denials
                    .add(|| clause("its link is absolute or leaves the granted directory, so add it to allow.files"));
            }
            _ => {}
        }
        self.filesystem().open_at(borrow(), links, path, mode, access).await
    }

    fn is_granted_file(&self, handle: &Handle, path: &str) -> bool {
        path == "." && matches!(self.mount(handle), Some(Mount::File(_)))
    }
}

/// Calls a method of wasmtime-wasi on the descriptor that `handle` stands for.
macro_rules! delegate {
    ($run:ident, $handle:ident, $path:expr, $method:ident($($argument:expr),*)) => {{
        let base = $run.open_base(&$handle, $path, OFlags::PATH).await?;
        let result = $run.filesystem().$method(Handle::new_borrow(base.rep()), $($argument),*).await;
        $run.table.delete(base)?;
        result
    }};
}

/// Defines methods that would modify something.
macro_rules! not_permitted {
    ($($method:ident($($argument:ty),*) -> $output:ty;)*) => {$(
        async fn $method(&mut self, _: Handle, $(_: $argument),*) -> FsResult<$output> {
            Err(ErrorCode::NotPermitted.into())
        }
    )*};
}

impl preopens::Host for RunState {
    fn get_directories(&mut self) -> wasmtime::Result<Vec<(Handle, String)>> {
        let mounts = mounts::list(&self.grants, self.command.is_some()).into_iter();
        mounts.map(|(mount, path)| Ok((Handle::new_own(self.table.push(mount)?.rep()), path))).collect()
    }
}

impl types::Host for RunState {
    fn convert_error_code(&mut self, error: FsError) -> wasmtime::Result<ErrorCode> {
        error.downcast()
    }

    fn filesystem_error_code(&mut self, error: Resource<wasmtime::Error>) -> wasmtime::Result<Option<ErrorCode>> {
        self.filesystem().filesystem_error_code(error)
    }
}

impl HostDescriptor for RunState {
    async fn open_at(
        &mut self,
        handle: Handle,
        links: PathFlags,
        path: String,
        mode: OpenFlags,
        access: DescriptorFlags,
    ) -> FsResult<Handle> {
        match self.is_granted_file(&handle, &path) {
            false => {
                let base = self.open_base(&handle, &path, OFlags::PATH).await?;
                let opened = self.open_below(&base, links, path, mode, access).await;
                self.table.delete(base)?;
                opened
            }
            true if mode.contains(OpenFlags::DIRECTORY) => Err(ErrorCode::NotDirectory.into()),
            true if mode != OpenFlags::empty() || access.contains(DescriptorFlags::WRITE) => {
                Err(ErrorCode::NotPermitted.into())
            }
            true => self.open_base(&handle, &path, OFlags::RDONLY).await,
        }
    }

    async fn stat_at(&mut self, handle: Handle, links: PathFlags, path: String) -> FsResult<DescriptorStat> {
        match self.is_granted_file(&handle, &path) {
            true => self.stat(handle).await,
            false => delegate!(self, handle, &path, stat_at(links, path)),
        }
    }

    async fn metadata_hash_at(
        &mut self,
        handle: Handle,
        links: PathFlags,
        path: String,
    ) -> FsResult<MetadataHashValue> {
        if self.is_granted_file(&handle, &path) {
            return self.metadata_hash(handle).await;
        }
        // C libraries ask for this hash while they list a directory, and would end the listing over a vanished entry.
        match delegate!(self, handle, &path, metadata_hash_at(links, path)) {
            Err(error) if is_missing(&error) => Ok(MetadataHashValue { lower: u64::MAX, upper: u64::MAX }),
            result => result,
        }
    }

    async fn readlink_at(&mut self, handle: Handle, path: String) -> FsResult<String> {
        delegate!(self, handle, &path, readlink_at(path))
    }

    async fn stat(&mut self, handle: Handle) -> FsResult<DescriptorStat> {
        delegate!(self, handle, ".", stat())
    }

    async fn metadata_hash(&mut self, handle: Handle) -> FsResult<MetadataHashValue> {
        delegate!(self, handle, ".", metadata_hash())
    }

    async fn read_directory(&mut self, handle: Handle) -> FsResult<Resource<DirectoryEntryStream>> {
        delegate!(self, handle, ".", read_directory())
    }

    async fn read(&mut self, handle: Handle, length: u64, offset: u64) -> FsResult<(Vec<u8>, bool)> {
        delegate!(self, handle, ".", read(length, offset))
    }

    async fn advise(&mut self, handle: Handle, offset: u64, length: u64, advice: Advice) -> FsResult<()> {
        delegate!(self, handle, ".", advise(offset, length, advice))
    }

    async fn sync(&mut self, handle: Handle) -> FsResult<()> {
        delegate!(self, handle, ".", sync())
    }

    async fn sync_data(&mut self, handle: Handle) -> FsResult<()> {
        delegate!(self, handle, ".", sync_data())
    }

    async fn get_type(&mut self, handle: Handle) -> FsResult<DescriptorType> {
        match self.mount(&handle) {
            Some(_) => Ok(DescriptorType::Directory),
            None => self.filesystem().get_type(handle).await,
        }
    }

    async fn get_flags(&mut self, handle: Handle) -> FsResult<DescriptorFlags> {
        match self.mount(&handle) {
            Some(_) => Ok(DescriptorFlags::READ),
            None => self.filesystem().get_flags(handle).await,
        }
    }

    async fn is_same_object(&mut self, first: Handle, second: Handle) -> wasmtime::Result<bool> {
        let hashes = (self.metadata_hash(first).await, self.metadata_hash(second).await);
        Ok(matches!(hashes, (Ok(first), Ok(second)) if (first.lower, first.upper) == (second.lower, second.upper)))
    }

    fn read_via_stream(&mut self, handle: Handle, offset: u64) -> FsResult<Resource<DynInputStream>> {
        match self.mount(&handle) {
            Some(_) => Err(ErrorCode::IsDirectory.into()),
            None => {
                let stream = self.filesystem().read_via_stream(handle, offset)?;
                Ok(self.mark_as_file_stream(stream)?)
            }
        }
    }

    fn write_via_stream(&mut self, _: Handle, _: u64) -> FsResult<Resource<DynOutputStream>> {
        Err(ErrorCode::NotPermitted.into())
    }

    fn append_via_stream(&mut self, _: Handle) -> FsResult<Resource<DynOutputStream>> {
        Err(ErrorCode::NotPermitted.into())
    }

    not_permitted! {
        write(Vec<u8>, u64) -> u64;
        set_size(u64) -> ();
        set_times(NewTimestamp, NewTimestamp) -> ();
        set_times_at(PathFlags, String, NewTimestamp, NewTimestamp) -> ();
        create_directory_at(String) -> ();
        remove_directory_at(String) -> ();
        link_at(PathFlags, String, Handle, String) -> ();
        rename_at(String, Handle, String) -> ();
        symlink_at(String, String) -> ();
        unlink_file_at(String) -> ();
    }

    fn drop(&mut self, handle: Handle) -> wasmtime::Result<()> {
        match self.mount(&handle) {
            Some(_) => _ = self.table.delete(Resource::<Mount>::new_own(handle.rep()))?,
            None => _ = self.table.delete(handle)?,
        }
        Ok(())
    }
}

impl HostDirectoryEntryStream for RunState {
    /// Skips the entries that have vanished during the listing.
    async fn read_directory_entry(
        &mut self,
        stream: Resource<DirectoryEntryStream>,
    ) -> FsResult<Option<DirectoryEntry>> {
        loop {
            let entry = self.filesystem().read_directory_entry(Resource::new_borrow(stream.rep())).await;
            if !entry.as_ref().is_err_and(is_missing) {
                return entry;
            }
        }
    }

    fn drop(&mut self, stream: Resource<DirectoryEntryStream>) -> wasmtime::Result<()> {
        HostDirectoryEntryStream::drop(&mut self.filesystem(), stream)
    }
}

fn is_missing(error: &FsError) -> bool {
    error.downcast_ref() == Some(&ErrorCode::NoEntry)
}
