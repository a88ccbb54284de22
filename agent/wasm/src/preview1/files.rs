//! Reads, writes and lists the descriptors of a module.

use wasmtime_wasi::p1::types::{
    CiovecArray, Dircookie, Errno, Error, Fd, Filedelta, Filesize, Filestat, Filetype, IovecArray, Rights, Size,
    Timestamp, Whence,
};
use wasmtime_wasi::p2::StreamError;
use wasmtime_wasi::p2::bindings::clocks::wall_clock::Datetime;
use wasmtime_wasi::p2::bindings::filesystem::types::{
    DescriptorFlags, DescriptorStat, DescriptorType, DirectoryEntry, DirectoryEntryStream, ErrorCode, HostDescriptor,
    HostDirectoryEntryStream, PathFlags,
};
use wiggle::GuestMemory;

use super::descriptors::Descriptor;
use super::{Result, read_list, write_bytes};
use crate::filesystem::Handle;
use crate::run_log::WRITE_BYTES_MAX;
use crate::state::RunState;

/// The most that one read returns, in bytes.
const READ_BYTES_MAX: u64 = 1 << 20;

pub(super) fn access_for(rights: Rights) -> DescriptorFlags {
    match rights.contains(Rights::FD_WRITE) {
        true => DescriptorFlags::READ | DescriptorFlags::WRITE,
        false => DescriptorFlags::READ,
    }
}

impl RunState {
    /// Reads at `offset`, or else at the descriptor's position.
    pub(super) async fn read_into(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: Fd,
        buffers: IovecArray,
        offset: Option<Filesize>,
    ) -> Result<Size> {
        let buffers = read_list(memory, buffers)?;
        let room = buffers.iter().map(|buffer| u64::from(buffer.buf_len)).sum::<u64>().min(READ_BYTES_MAX);
        let bytes = match (self.descriptors.get(fd)?, offset) {
            (Descriptor::Input(input), None) => match input.read(room.try_into()?) {
                Err(StreamError::Closed) => Vec::new(),
                read => read?.into(),
            },
            (descriptor, _) => {
                let file = descriptor.as_file()?;
                let handle = file.handle();
                let position = file.position;
                let (bytes, _) = HostDescriptor::read(self, handle, room, offset.unwrap_or(position)).await?;
                if offset.is_none() {
                    self.descriptors.get(fd)?.as_file()?.position = position.saturating_add(bytes.len() as u64);
                }
                bytes
            }
        };
        let mut rest = &bytes[..];
        for buffer in buffers {
            rest = &rest[write_bytes(memory, rest, buffer.buf, buffer.buf_len)?.try_into()?..];
        }
        Ok(bytes.len().try_into()?)
    }

    /// Writes everything, because some libraries ignore a short write.
    pub(super) async fn write_from(&mut self, memory: &GuestMemory<'_>, fd: Fd, buffers: CiovecArray) -> Result<Size> {
        let Descriptor::Output(output) = self.descriptors.get(fd)? else { return Err(Errno::Badf.into()) };
        let (mut total, mut since_pause): (Size, usize) = (0, 0);
        for buffer in read_list(memory, buffers)?.into_iter().filter(|buffer| buffer.buf_len > 0) {
            total = total.checked_add(buffer.buf_len).ok_or(Errno::Overflow)?;
            for piece in memory.as_cow(buffer.buf.as_array(buffer.buf_len))?.chunks(WRITE_BYTES_MAX) {
                output.write(piece.to_vec().into())?;
                since_pause += piece.len();
                if since_pause >= WRITE_BYTES_MAX {
                    // The CPU limit is checked at each pause.
                    tokio::task::yield_now().await;
                    since_pause = 0;
                }
            }
        }
        Ok(total)
    }

    pub(super) async fn seek_file(&mut self, fd: Fd, distance: Filedelta, from: Whence) -> Result<Filesize> {
        let file = self.descriptors.get(fd)?.as_file()?;
        let handle = file.handle();
        let position = file.position;
        let start = match from {
            Whence::Set => 0,
            Whence::Cur => position,
            Whence::End => self.stat(handle).await?.size,
        };
        let position = start.checked_add_signed(distance).ok_or(Errno::Inval)?;
        self.descriptors.get(fd)?.as_file()?.position = position;
        Ok(position)
    }

    pub(super) async fn stat_descriptor(&mut self, fd: Fd) -> Result<Filestat> {
        let handle = match self.descriptors.get(fd)? {
            Descriptor::Opened(file) => file.handle(),
            Descriptor::Root => self.descriptors.locate(fd, ".")?.0,
            Descriptor::Input(_) | Descriptor::Output(_) => {
                let filetype = Filetype::Unknown;
                return Ok(Filestat { dev: 0, ino: 0, filetype, nlink: 0, size: 0, atim: 0, mtim: 0, ctim: 0 });
            }
        };
        let status = self.stat(Handle::new_borrow(handle.rep())).await?;
        Ok(to_filestat(status, self.metadata_hash(handle).await?.lower))
    }

    pub(super) async fn stat_path(&mut self, directory: Handle, links: PathFlags, path: String) -> Result<Filestat> {
        let status = self.stat_at(Handle::new_borrow(directory.rep()), links, path.clone()).await?;
        Ok(to_filestat(status, self.metadata_hash_at(directory, links, path).await?.lower))
    }

    /// Encodes a directory's entries from the one with the number `first`, until they fill `room`.
    pub(super) async fn encode_listing(&mut self, fd: Fd, first: Dircookie, room: usize) -> Result<Vec<u8>> {
        let (directory, _) = self.descriptors.locate(fd, ".")?;
        let borrow = || Handle::new_borrow(directory.rep());
        let entries = match self.descriptors.listings.remove(&fd.into()) {
            Some(entries) if first > 0 => entries,
            _ => self.list_directory(borrow()).await?,
        };
        let mut encoded = Vec::new();
        for (next, DirectoryEntry { type_, name }) in (1_u64..).zip(&entries).skip(first.try_into()?) {
            if encoded.len() >= room {
                break;
            }
            // The parent may be outside the grant.
            let path = if name == ".." { "." } else { name };
            let inode = self.metadata_hash_at(borrow(), PathFlags::empty(), path.to_owned()).await?.lower;
            encoded.extend([next, inode].map(u64::to_le_bytes).as_flattened());
            encoded.extend(u32::try_from(name.len())?.to_le_bytes());
            encoded.extend([to_filetype(*type_) as u8, 0, 0, 0]);
            encoded.extend(name.as_bytes());
        }
        self.descriptors.listings.insert(fd.into(), entries);
        Ok(encoded)
    }

    async fn list_directory(&mut self, directory: Handle) -> Result<Vec<DirectoryEntry>> {
        let special = |name: &str| DirectoryEntry { type_: DescriptorType::Directory, name: name.to_owned() };
        let stream = self.read_directory(directory).await?;
        let mut entries = vec![special("."), special("..")];
        let listed = loop {
            let borrowed = wasmtime::component::Resource::<DirectoryEntryStream>::new_borrow(stream.rep());
            match self.read_directory_entry(borrowed).await {
                Ok(Some(entry)) => entries.push(entry),
                end => break end,
            }
        };
        HostDirectoryEntryStream::drop(self, stream).map_err(Error::trap)?;
        // Many programs ignore the error, and would pass on an empty listing.
        if listed.as_ref().is_err_and(|error| error.downcast_ref() == Some(&ErrorCode::IllegalByteSequence)) {
            let clause = "could not list a directory, because the name of a file is not UTF-8: rename that file";
            self.denials.record_unavailable_path(clause.to_owned());
        }
        Ok(listed.map(|_| entries)?)
    }
}

fn to_filetype(kind: DescriptorType) -> Filetype {
    kind.try_into().unwrap_or(Filetype::Unknown)
}

fn to_filestat(status: DescriptorStat, inode: u64) -> Filestat {
    let nanoseconds = |time: Option<Datetime>| time.and_then(|time| Timestamp::try_from(time).ok()).unwrap_or(0);
    Filestat {
        dev: 1,
        ino: inode,
        filetype: to_filetype(status.type_),
        nlink: status.link_count,
        size: status.size,
        atim: nanoseconds(status.data_access_timestamp),
        mtim: nanoseconds(status.data_modification_timestamp),
        ctim: nanoseconds(status.status_change_timestamp),
    }
}
