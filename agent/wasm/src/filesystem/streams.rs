//! The input stream of a file. Every read waits for its data, as POSIX does even with `O_NONBLOCK`.
//!
//! Many components contain an adapter for WASI 0.1 that reports a read without bytes as the end of the file. Every file
//! would then look empty to Go, which never blocks.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Weak};

use agent_runtime::isolated;
use bytes::Bytes;
use wasmtime::component::{Linker, Resource, ResourceTableError};
use wasmtime_wasi::filesystem::Descriptor;
use wasmtime_wasi::p2::bindings::io::streams::{Host as _, HostInputStream};
use wasmtime_wasi::p2::{DynInputStream, InputStream, Pollable, StreamError, StreamResult};

use super::Opened;
use crate::state::RunState;

/// The most that one system call reads.
const CHUNK_BYTES: usize = 64 << 10;

type Stream = Resource<DynInputStream>;

/// The streams of files, by their number in the resource table. A number is reused after its stream is dropped.
#[derive(Default)]
pub(crate) struct FileStreams(BTreeMap<u32, Weak<()>>);

struct FileStream {
    file: Arc<Opened>,
    /// The position of the next chunk.
    offset: u64,
    /// What the guest has not taken of the last chunk. An empty chunk is the end of the file.
    chunk: Option<io::Result<Bytes>>,
    _alive: Arc<()>,
}

impl RunState {
    pub(super) fn open_file_stream(&mut self, file: Arc<Opened>, offset: u64) -> Result<Stream, ResourceTableError> {
        let alive = Arc::new(());
        let mark = Arc::downgrade(&alive);
        let stream: DynInputStream = Box::new(FileStream { file, offset, chunk: None, _alive: alive });
        let stream = self.table.push(stream)?;
        self.file_streams.0.insert(stream.rep(), mark);
        Ok(stream)
    }
}

/// Replaces the non-blocking read of wasmtime-wasi.
pub(crate) fn add_to_linker(linker: &mut Linker<RunState>) -> wasmtime::Result<()> {
    let mut streams = linker.allow_shadowing(true).instance("wasi:io/streams@0.2.12")?;
    streams.func_wrap_async("[method]input-stream.read", |mut store, (stream, length): (Stream, u64)| {
        Box::new(async move {
            let RunState { table, file_streams, .. } = store.data_mut();
            let read = match file_streams.0.get(&stream.rep()).is_some_and(|mark| mark.strong_count() > 0) {
                true => HostInputStream::blocking_read(table, stream, length).await,
                false => HostInputStream::read(table, stream, length),
            };
            match read {
                Ok(bytes) => Ok((Ok(bytes),)),
                Err(error) => Ok((Err(table.convert_stream_error(error)?),)),
            }
        })
    })?;
    linker.allow_shadowing(false);
    Ok(())
}

#[wasmtime_wasi::async_trait]
impl Pollable for FileStream {
    async fn ready(&mut self) {
        if self.chunk.is_some() {
            return;
        }
        let file = Arc::clone(&self.file);
        let offset = self.offset;
        let chunk = isolated::run(&self.file.grant, move || read_chunk(&file, offset)).await.flatten();
        self.offset += chunk.as_ref().map_or(0, Bytes::len) as u64;
        self.chunk = Some(chunk);
    }
}

impl InputStream for FileStream {
    fn read(&mut self, size: usize) -> StreamResult<Bytes> {
        match self.chunk.take() {
            None => Ok(Bytes::new()),
            Some(Err(error)) => Err(StreamError::LastOperationFailed(error.into())),
            Some(Ok(chunk)) if chunk.is_empty() => Err(StreamError::Closed),
            Some(Ok(mut chunk)) => {
                let taken = chunk.split_to(size.min(chunk.len()));
                self.chunk = (!chunk.is_empty()).then_some(Ok(chunk));
                Ok(taken)
            }
        }
    }
}

/// Blocks.
fn read_chunk(opened: &Opened, offset: u64) -> io::Result<Bytes> {
    let Descriptor::File(file) = opened.descriptor() else { return Err(io::ErrorKind::IsADirectory.into()) };
    let mut chunk = [0; CHUNK_BYTES];
    let length = file.file.read_at(&mut chunk, offset)?;
    Ok(Bytes::copy_from_slice(&chunk[..length]))
}
