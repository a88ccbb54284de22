//! WASI 0.1 for modules, on top of the same host functions that components call.
//!
//! wasmtime-wasi provides the bindings, which decode the arguments. Its own implementation behind them cannot be used,
//! because that opens files without `filesystem.rs`, and so without the grants.

mod descriptors;
mod files;
mod poll;

use wasmtime::{Engine, Linker};
use wasmtime_wasi::cli::WasiCliView;
use wasmtime_wasi::p1::types::{
    Advice, CiovecArray, Clockid, Dircookie, Errno, Error, Event, Exitcode, Fd, Fdflags, Fdstat, Filedelta, Filesize,
    Filestat, Fstflags, IovecArray, Lookupflags, Oflags, Prestat, PrestatDir, Riflags, Rights, Roflags, Sdflags,
    Siflags, Signal, Size, Subscription, Timestamp, Whence,
};
use wasmtime_wasi::p1::wasi_snapshot_preview1::{self, WasiSnapshotPreview1};
use wasmtime_wasi::p2::bindings::cli::environment::Host as _;
use wasmtime_wasi::p2::bindings::filesystem::types::HostDescriptor;
use wasmtime_wasi::p2::bindings::random::random::Host as _;
use wiggle::{GuestMemory, GuestPtr};

pub(crate) use self::descriptors::DescriptorTable;
use self::descriptors::{Descriptor, ROOT_PATH};
use crate::state::RunState;

type Result<T> = std::result::Result<T, Error>;
type Memory<'a, 'b> = &'a mut GuestMemory<'b>;
type Path = GuestPtr<str>;

/// The maximum number of buffers in one read or write, and of subscriptions in one poll.
const LIST_LENGTH_MAX: u32 = 1024;
/// The maximum length of a path, in bytes, as in Linux.
const PATH_BYTES_MAX: u32 = 4096;

/// What a module is told when it tries to use the network.
pub(crate) const NO_SOCKETS_CLAUSE: &str =
    "cannot use the network, because WASI 0.1 has no sockets: build it for WASI 0.2, or start from `lictor plugin new`";

pub(crate) fn build_linker(engine: &Engine) -> wasmtime::Result<Linker<RunState>> {
    let mut linker = Linker::new(engine);
    wasi_snapshot_preview1::add_to_linker(&mut linker, |state: &mut RunState| state)?;
    Ok(linker)
}

/// Defines functions that would modify something.
macro_rules! not_permitted {
    ($($name:ident($($argument:ty),*);)*) => {$(
        async fn $name(&mut self, _: Memory<'_, '_>, $(_: $argument),*) -> Result<()> {
            Err(Errno::Perm.into())
        }
    )*};
}

/// Defines the functions for sockets, of which a module has none.
macro_rules! without_sockets {
    ($($name:ident($($argument:ty),*) -> $output:ty;)*) => {$(
        fn $name(&mut self, _: Memory<'_, '_>, fd: Fd, $(_: $argument),*) -> Result<$output> {
            self.denials.add(|| NO_SOCKETS_CLAUSE.to_owned());
            self.descriptors.get(fd).and(Err(Errno::Notsock.into()))
        }
    )*};
}

impl WasiSnapshotPreview1 for RunState {
    /// Each function bounds the data that it copies.
    fn set_hostcall_fuel(&mut self, _: usize) {}

    fn args_sizes_get(&mut self, _: Memory<'_, '_>) -> Result<(Size, Size)> {
        measure_strings(&self.cli().get_arguments().map_err(Error::trap)?)
    }

    fn args_get(&mut self, memory: Memory<'_, '_>, list: GuestPtr<GuestPtr<u8>>, buffer: GuestPtr<u8>) -> Result<()> {
        write_strings(memory, &self.cli().get_arguments().map_err(Error::trap)?, list, buffer)
    }

    fn environ_sizes_get(&mut self, _: Memory<'_, '_>) -> Result<(Size, Size)> {
        measure_strings(&self.variables()?)
    }

    fn environ_get(
        &mut self,
        memory: Memory<'_, '_>,
        list: GuestPtr<GuestPtr<u8>>,
        buffer: GuestPtr<u8>,
    ) -> Result<()> {
        write_strings(memory, &self.variables()?, list, buffer)
    }

    fn clock_res_get(&mut self, _: Memory<'_, '_>, clock: Clockid) -> Result<Timestamp> {
        self.read_clock(clock).map(|_| 1)
    }

    fn clock_time_get(&mut self, _: Memory<'_, '_>, clock: Clockid, _: Timestamp) -> Result<Timestamp> {
        self.read_clock(clock)
    }

    async fn poll_oneoff(
        &mut self,
        memory: Memory<'_, '_>,
        subscriptions: GuestPtr<Subscription>,
        events: GuestPtr<Event>,
        count: Size,
    ) -> Result<Size> {
        let ready = self.wait_for_events(&read_list(memory, subscriptions.as_array(count))?).await?;
        for (position, event) in (0..).zip(&ready) {
            memory.write(events.add(position)?, event.clone())?;
        }
        Ok(ready.len().try_into()?)
    }

    fn random_get(&mut self, memory: Memory<'_, '_>, buffer: GuestPtr<u8>, length: Size) -> Result<()> {
        let bytes = self.wasi.random().get_random_bytes(length.into()).map_err(Error::trap)?;
        write_bytes(memory, &bytes, buffer, length).map(drop)
    }

    fn proc_exit(&mut self, _: Memory<'_, '_>, code: Exitcode) -> wasmtime::Error {
        self.exit_program(code)
    }

    fn proc_raise(&mut self, _: Memory<'_, '_>, _: Signal) -> Result<()> {
        Err(Errno::Notsup.into())
    }

    fn sched_yield(&mut self, _: Memory<'_, '_>) -> Result<()> {
        Ok(())
    }

    fn fd_prestat_get(&mut self, _: Memory<'_, '_>, fd: Fd) -> Result<Prestat> {
        match self.descriptors.get(fd)? {
            Descriptor::Root => Ok(Prestat::Dir(PrestatDir { pr_name_len: ROOT_PATH.len().try_into()? })),
            _ => Err(Errno::Badf.into()),
        }
    }

    fn fd_prestat_dir_name(&mut self, memory: Memory<'_, '_>, fd: Fd, buffer: GuestPtr<u8>, room: Size) -> Result<()> {
        self.fd_prestat_get(memory, fd)?;
        match write_bytes(memory, ROOT_PATH.as_bytes(), buffer, room)? {
            0 => Err(Errno::Nametoolong.into()),
            _ => Ok(()),
        }
    }

    async fn fd_fdstat_get(&mut self, _: Memory<'_, '_>, fd: Fd) -> Result<Fdstat> {
        Ok(self.descriptors.get(fd)?.status())
    }

    fn fd_fdstat_set_flags(&mut self, _: Memory<'_, '_>, fd: Fd, flags: Fdflags) -> Result<()> {
        self.descriptors.get(fd)?.as_file()?.flags = flags;
        Ok(())
    }

    fn fd_fdstat_set_rights(&mut self, _: Memory<'_, '_>, fd: Fd, _: Rights, _: Rights) -> Result<()> {
        self.descriptors.get(fd).and(Err(Errno::Notsup.into()))
    }

    async fn fd_close(&mut self, _: Memory<'_, '_>, fd: Fd) -> Result<()> {
        self.close_descriptor(fd)
    }

    async fn fd_renumber(&mut self, _: Memory<'_, '_>, from: Fd, to: Fd) -> Result<()> {
        self.renumber_descriptor(from, to)
    }

    async fn fd_read(&mut self, memory: Memory<'_, '_>, fd: Fd, buffers: IovecArray) -> Result<Size> {
        self.read_into(memory, fd, buffers, None).await
    }

    async fn fd_pread(&mut self, memory: Memory<'_, '_>, fd: Fd, buffers: IovecArray, at: Filesize) -> Result<Size> {
        self.read_into(memory, fd, buffers, Some(at)).await
    }

    async fn fd_write(&mut self, memory: Memory<'_, '_>, fd: Fd, buffers: CiovecArray) -> Result<Size> {
        self.write_from(memory, fd, buffers).await
    }

    async fn fd_pwrite(&mut self, _: Memory<'_, '_>, fd: Fd, _: CiovecArray, _: Filesize) -> Result<Size> {
        self.descriptors.get(fd)?.as_file().and(Err(Errno::Badf.into()))
    }

    async fn fd_seek(&mut self, _: Memory<'_, '_>, fd: Fd, distance: Filedelta, from: Whence) -> Result<Filesize> {
        self.seek_file(fd, distance, from).await
    }

    fn fd_tell(&mut self, _: Memory<'_, '_>, fd: Fd) -> Result<Filesize> {
        Ok(self.descriptors.get(fd)?.as_file()?.position)
    }

    async fn fd_advise(&mut self, _: Memory<'_, '_>, fd: Fd, _: Filesize, _: Filesize, _: Advice) -> Result<()> {
        self.descriptors.get(fd).map(drop)
    }

    async fn fd_sync(&mut self, _: Memory<'_, '_>, fd: Fd) -> Result<()> {
        self.descriptors.get(fd).map(drop)
    }

    async fn fd_datasync(&mut self, _: Memory<'_, '_>, fd: Fd) -> Result<()> {
        self.descriptors.get(fd).map(drop)
    }

    async fn fd_filestat_get(&mut self, _: Memory<'_, '_>, fd: Fd) -> Result<Filestat> {
        self.stat_descriptor(fd).await
    }

    async fn fd_readdir(
        &mut self,
        memory: Memory<'_, '_>,
        fd: Fd,
        buffer: GuestPtr<u8>,
        room: Size,
        first: Dircookie,
    ) -> Result<Size> {
        let listing = self.encode_listing(fd, first, room.try_into()?).await?;
        write_bytes(memory, &listing, buffer, room)
    }

    async fn path_open(
        &mut self,
        memory: Memory<'_, '_>,
        base: Fd,
        links: Lookupflags,
        path: Path,
        mode: Oflags,
        rights: Rights,
        _: Rights,
        flags: Fdflags,
    ) -> Result<Fd> {
        if mode.contains(Oflags::DIRECTORY) && rights.contains(Rights::FD_WRITE) {
            return Err(Errno::Isdir.into());
        }
        let (directory, path) = self.descriptors.locate(base, &read_path(memory, path)?)?;
        let handle = self.open_at(directory, links.into(), path, mode.into(), files::access_for(rights)).await?;
        self.add_descriptor(handle, flags).await
    }

    async fn path_filestat_get(
        &mut self,
        memory: Memory<'_, '_>,
        base: Fd,
        links: Lookupflags,
        path: Path,
    ) -> Result<Filestat> {
        let (directory, path) = self.descriptors.locate(base, &read_path(memory, path)?)?;
        self.stat_path(directory, links.into(), path).await
    }

    async fn path_readlink(
        &mut self,
        memory: Memory<'_, '_>,
        base: Fd,
        path: Path,
        buffer: GuestPtr<u8>,
        room: Size,
    ) -> Result<Size> {
        let (directory, path) = self.descriptors.locate(base, &read_path(memory, path)?)?;
        write_bytes(memory, self.readlink_at(directory, path).await?.as_bytes(), buffer, room)
    }

    fn fd_allocate(&mut self, _: Memory<'_, '_>, fd: Fd, _: Filesize, _: Filesize) -> Result<()> {
        self.descriptors.get(fd)?.as_file().and(Err(Errno::Perm.into()))
    }

    async fn fd_filestat_set_size(&mut self, memory: Memory<'_, '_>, fd: Fd, size: Filesize) -> Result<()> {
        self.fd_allocate(memory, fd, 0, size)
    }

    not_permitted! {
        fd_filestat_set_times(Fd, Timestamp, Timestamp, Fstflags);
        path_filestat_set_times(Fd, Lookupflags, Path, Timestamp, Timestamp, Fstflags);
        path_create_directory(Fd, Path);
        path_remove_directory(Fd, Path);
        path_link(Fd, Lookupflags, Path, Fd, Path);
        path_rename(Fd, Path, Fd, Path);
        path_symlink(Path, Fd, Path);
        path_unlink_file(Fd, Path);
    }

    without_sockets! {
        sock_accept(Fdflags) -> Fd;
        sock_recv(IovecArray, Riflags) -> (Size, Roflags);
        sock_send(CiovecArray, Siflags) -> Size;
        sock_shutdown(Sdflags) -> ();
    }
}

impl RunState {
    fn variables(&mut self) -> Result<Vec<String>> {
        let variables = self.cli().get_environment().map_err(Error::trap)?;
        Ok(variables.into_iter().map(|(name, value)| format!("{name}={value}")).collect())
    }
}

fn read_path(memory: &GuestMemory<'_>, path: Path) -> Result<String> {
    match path.len() {
        0 => Err(Errno::Noent.into()),
        1..=PATH_BYTES_MAX => Ok(memory.as_cow_str(path)?.into_owned()),
        _ => Err(Errno::Nametoolong.into()),
    }
}

fn read_list<T: wiggle::GuestType>(memory: &GuestMemory<'_>, list: GuestPtr<[T]>) -> Result<Vec<T>> {
    if list.len() > LIST_LENGTH_MAX {
        return Err(Errno::Inval.into());
    }
    list.iter().map(|item| Ok(memory.read(item?)?)).collect()
}

/// Writes as many of the bytes as fit into `room`, and returns their number.
fn write_bytes(memory: &mut GuestMemory<'_>, bytes: &[u8], buffer: GuestPtr<u8>, room: Size) -> Result<Size> {
    let length = Size::try_from(bytes.len()).unwrap_or(Size::MAX).min(room);
    if length > 0 {
        memory.copy_from_slice(&bytes[..length.try_into()?], buffer.as_array(length))?;
    }
    Ok(length)
}

/// Returns the number of strings, and their size with a zero byte after each.
fn measure_strings(strings: &[String]) -> Result<(Size, Size)> {
    Ok((strings.len().try_into()?, strings.iter().map(|text| text.len() + 1).sum::<usize>().try_into()?))
}

/// Writes the strings into `buffer`, and a pointer to each into `list`.
fn write_strings(
    memory: &mut GuestMemory<'_>,
    strings: &[String],
    list: GuestPtr<GuestPtr<u8>>,
    mut buffer: GuestPtr<u8>,
) -> Result<()> {
    for (position, text) in (0..).zip(strings) {
        memory.write(list.add(position)?, buffer)?;
        buffer = buffer.add(write_bytes(memory, &[text.as_bytes(), &[0]].concat(), buffer, Size::MAX)?)?;
    }
    Ok(())
}
