//! `wasi:filesystem` for `allow.files` and `allow.directories`.
//!
//! A granted path is opened only when the plugin uses it, so a missing or hanging one affects no other run. Until then,
//! the guest's descriptor is a [`Mount`]. Everything is opened read-only, and wasmtime-wasi resolves the paths below a
//! directory and rejects every modification. A run fails if it uses a directory that is missing, or a path that the
//! service's sandbox hides.
//!
//! Every call runs on a thread of [`isolated`], one at a time for each grant. wasmtime-wasi blocks that thread, instead
//! of using Tokio's.

mod mounts;
pub(crate) mod streams;

use std::io;
use std::path::{Component, Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use agent_runtime::isolated;
use agent_runtime::unit_sandbox::{REMEDY, obstacle_to_reading};
use rustix::fs::OFlags;
use wasmtime::component::{Resource, ResourceTable};
use wasmtime_wasi::filesystem::{Descriptor, Dir, File, WasiFilesystemCtx, WasiFilesystemCtxView, WasiFilesystemView};
use wasmtime_wasi::p2::bindings::filesystem::preopens;
use wasmtime_wasi::p2::bindings::filesystem::types::{
    self, Advice, DescriptorFlags, DescriptorStat, DescriptorType, DirectoryEntry, DirectoryEntryStream, ErrorCode,
    HostDescriptor, HostDirectoryEntryStream, MetadataHashValue, NewTimestamp, OpenFlags, PathFlags,
};
use wasmtime_wasi::p2::{DynInputStream, DynOutputStream, FsError, FsResult};
use wasmtime_wasi::{FsPerms, OpenMode};

use self::mounts::Mount;
use crate::capability::describe_io_error;
use crate::failure::Denials;
use crate::run_log::sanitize_line;
use crate::state::RunState;

/// The guest's descriptor. Its entry in the resource table is a [`Node`].
pub(crate) type Handle = Resource<Descriptor>;

#[derive(Clone)]
enum Node {
    Mount(Mount),
    Opened(Arc<Opened>),
}

/// A file or directory that the guest has opened.
struct Opened {
    grant: PathBuf,
    descriptor: Option<Descriptor>,
}

impl Opened {
    fn descriptor(&self) -> &Descriptor {
        self.descriptor.as_ref().expect("the descriptor is open until it is dropped")
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        let descriptor = self.descriptor.take();
        isolated::detach(std::mem::take(&mut self.grant), move || drop(descriptor));
    }
}

impl Node {
    /// The granted path that this node belongs to.
    fn grant(&self) -> &Path {
        match self {
            Node::Mount(Mount::Directory(host) | Mount::File(host)) => host,
            Node::Mount(Mount::Denied) => Path::new(""),
            Node::Opened(opened) => &opened.grant,
        }
    }

    /// Returns a descriptor of wasmtime-wasi for an operation on `path` below this node. Blocks.
    fn open(&self, path: &str, access: OFlags, denials: &Denials) -> FsResult<Descriptor> {
        match self {
            Node::Opened(opened) => Ok(opened.descriptor().clone()),
            Node::Mount(Mount::Directory(host)) => {
                let directory = open_granted(host, path, "directories", denials, mounts::open_directory)?;
                Ok(Descriptor::Dir(Dir::new(directory, FsPerms::ReadOnly, OpenMode::READ, true)))
            }
            Node::Mount(Mount::File(host)) if path == "." => {
                let file = open_granted(host, "", "files", denials, |host| mounts::open_file(host, access))?;
                Ok(Descriptor::File(File::new(file, FsPerms::ReadOnly, OpenMode::READ, true)))
            }
            Node::Mount(Mount::File(_)) => Err(ErrorCode::NotDirectory.into()),
            Node::Mount(Mount::Denied) => {
                let remedy = "add it to allow.files, or to allow.directories if it is a directory";
                denials.add(|| format!("was not allowed to read /{}: {remedy}", sanitize_line(path)));
                Err(ErrorCode::Access.into())
            }
        }
    }
}

/// Opens the granted path `host`, for an operation on the path `below` it. Blocks.
fn open_granted(
    host: &Path,
    below: &str,
    setting: &str,
    denials: &Denials,
    open: impl FnOnce(&Path) -> io::Result<std::fs::File>,
) -> io::Result<std::fs::File> {
    let mut wanted = host.to_owned();
    // A path that leaves the granted directory is rejected later.
    wanted.extend(
        Path::new(below)
            .components()
            .map_while(|part| matches!(part, Component::Normal(_) | Component::CurDir).then_some(part)),
    );
    let clause =
        |cause: &str| format!("could not open {}, which is listed in allow.{setting}: {cause}", host.display());
    if let Some(obstacle) = obstacle_to_reading(&wanted) {
        denials.record_unavailable_path(clause(&format!("{obstacle}: {REMEDY}")));
        return Err(rustix::io::Errno::ACCESS.into());
    }
    open(host).inspect_err(|error| match (setting, error.kind()) {
        // Many checks test whether a file exists.
        ("files", io::ErrorKind::NotFound) => {}
        ("files", _) => denials.add(|| clause(&describe_io_error(error))),
        _ => denials.record_unavailable_path(clause(&describe_io_error(error))),
    })
}

/// Returns the result of a method of wasmtime-wasi, which never yields for a descriptor that may block its thread.
fn finish<T>(method: impl Future<Output = T>) -> T {
    match pin!(method).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => unreachable!("every descriptor may block its thread"),
    }
}

/// Lets a descriptor that wasmtime-wasi has opened block its thread.
fn allow_blocking(descriptor: Descriptor) -> Descriptor {
    let unshare = |file| Arc::into_inner(file).expect("the descriptor is new");
    match descriptor {
        Descriptor::File(it) => Descriptor::File(File::new(unshare(it.file), FsPerms::ReadOnly, it.open_mode, true)),
        Descriptor::Dir(it) => Descriptor::Dir(Dir::new(unshare(it.dir), FsPerms::ReadOnly, it.open_mode, true)),
    }
}

impl RunState {
    fn node(&self, handle: &Handle) -> FsResult<&Node> {
        Ok(self.table.get(&Resource::<Node>::new_borrow(handle.rep()))?)
    }

    fn push_node(&mut self, node: Node) -> FsResult<Handle> {
        Ok(Handle::new_own(self.table.push(node)?.rep()))
    }

    fn is_granted_file(&self, handle: &Handle, path: &str) -> bool {
        path == "." && matches!(self.node(handle), Ok(Node::Mount(Mount::File(_))))
    }

    /// Runs `operation` on the grant's thread, with the descriptor for an operation on `path` below `handle`.
    async fn call<T: Send + 'static>(
        &mut self,
        handle: &Handle,
        path: &str,
        access: OFlags,
        operation: impl FnOnce(&mut WasiFilesystemCtxView<'_>, Handle) -> FsResult<T> + Send + 'static,
    ) -> FsResult<T> {
        let node = self.node(handle)?.clone();
        let grant = node.grant().to_owned();
        let path = path.to_owned();
        let denials = Arc::clone(&self.denials);
        let work = move || {
            let mut table = ResourceTable::new();
            let base = table.push(node.open(&path, access, &denials)?)?;
            operation(&mut WasiFilesystemCtxView { ctx: &mut WasiFilesystemCtx::default(), table: &mut table }, base)
        };
        isolated::run(&grant, work).await?
    }

    async fn open_below(
        &mut self,
        handle: &Handle,
        links: PathFlags,
        path: String,
        mode: OpenFlags,
        access: DescriptorFlags,
    ) -> FsResult<Descriptor> {
        let denials = Arc::clone(&self.denials);
        let is_command = self.command.is_some();
        let below = path.clone();
        let open = move |files: &mut WasiFilesystemCtxView<'_>, base: Handle| {
            let clause = |cause: &str| format!("could not open {}: {cause}", sanitize_line(&path));
            match finish(files.stat_at(Handle::new_borrow(base.rep()), links, path.clone())) {
                // Opening it would occupy a thread until another program writes to it.
                Ok(found) if matches!(found.type_, DescriptorType::Fifo | DescriptorType::Unknown) => {
                    denials.add(|| clause("it is a named pipe or a socket"));
                    return Err(ErrorCode::Unsupported.into());
                }
                // The SDK explains this error itself.
                Err(error) if is_command && error.downcast_ref() == Some(&ErrorCode::NotPermitted) => denials
                    .add(|| clause("its link is absolute or leaves the granted directory, so add it to allow.files")),
                _ => {}
            }
            let opened = finish(files.open_at(base, links, path, mode, access))?;
            Ok(allow_blocking(files.table.delete(opened)?))
        };
        self.call(handle, &below, OFlags::PATH, open).await
    }
}

/// Calls a method of wasmtime-wasi on the descriptor that `handle` stands for.
macro_rules! delegate {
    ($run:ident, $handle:ident, $path:expr, $method:ident($($argument:expr),*)) => {
        $run.call(&$handle, $path, OFlags::PATH, move |files, base| finish(files.$method(base, $($argument),*))).await
    };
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
        mounts.map(|(mount, path)| Ok((self.push_node(Node::Mount(mount))?, path))).collect()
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
        let descriptor = match self.is_granted_file(&handle, &path) {
            false => self.open_below(&handle, links, path, mode, access).await?,
            true if mode.contains(OpenFlags::DIRECTORY) => return Err(ErrorCode::NotDirectory.into()),
            true if mode != OpenFlags::empty() || access.contains(DescriptorFlags::WRITE) => {
                return Err(ErrorCode::NotPermitted.into());
            }
            true => self.call(&handle, &path, OFlags::RDONLY, |files, file| Ok(files.table.delete(file)?)).await?,
        };
        let grant = self.node(&handle)?.grant().to_owned();
        self.push_node(Node::Opened(Arc::new(Opened { grant, descriptor: Some(descriptor) })))
    }

    async fn stat_at(&mut self, handle: Handle, links: PathFlags, path: String) -> FsResult<DescriptorStat> {
        match self.is_granted_file(&handle, &path) {
            true => self.stat(handle).await,
            false => delegate!(self, handle, &path.clone(), stat_at(links, path)),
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
        match delegate!(self, handle, &path.clone(), metadata_hash_at(links, path)) {
            Err(error) if is_missing(&error) => Ok(MetadataHashValue { lower: u64::MAX, upper: u64::MAX }),
            result => result,
        }
    }

    async fn readlink_at(&mut self, handle: Handle, path: String) -> FsResult<String> {
        delegate!(self, handle, &path.clone(), readlink_at(path))
    }

    async fn stat(&mut self, handle: Handle) -> FsResult<DescriptorStat> {
        delegate!(self, handle, ".", stat())
    }

    async fn metadata_hash(&mut self, handle: Handle) -> FsResult<MetadataHashValue> {
        delegate!(self, handle, ".", metadata_hash())
    }

    async fn read_directory(&mut self, handle: Handle) -> FsResult<Resource<DirectoryEntryStream>> {
        let list = |files: &mut WasiFilesystemCtxView<'_>, base| {
            let entries = finish(files.read_directory(base))?;
            Ok(files.table.delete(entries)?)
        };
        let entries = self.call(&handle, ".", OFlags::PATH, list).await?;
        Ok(self.table.push(entries)?)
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
        match self.node(&handle)? {
            Node::Mount(_) => Ok(DescriptorType::Directory),
            Node::Opened(_) => delegate!(self, handle, ".", get_type()),
        }
    }

    async fn get_flags(&mut self, handle: Handle) -> FsResult<DescriptorFlags> {
        match self.node(&handle)? {
            Node::Mount(_) => Ok(DescriptorFlags::READ),
            Node::Opened(_) => delegate!(self, handle, ".", get_flags()),
        }
    }

    async fn is_same_object(&mut self, first: Handle, second: Handle) -> wasmtime::Result<bool> {
        let hashes = (self.metadata_hash(first).await, self.metadata_hash(second).await);
        Ok(matches!(hashes, (Ok(first), Ok(second)) if (first.lower, first.upper) == (second.lower, second.upper)))
    }

    fn read_via_stream(&mut self, handle: Handle, offset: u64) -> FsResult<Resource<DynInputStream>> {
        match self.node(&handle)?.clone() {
            Node::Opened(file) if matches!(file.descriptor(), Descriptor::File(_)) => {
                Ok(self.open_file_stream(file, offset)?)
            }
            Node::Opened(_) | Node::Mount(_) => Err(ErrorCode::IsDirectory.into()),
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
        self.table.delete(Resource::<Node>::new_own(handle.rep()))?;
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
