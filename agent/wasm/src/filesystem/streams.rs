//! Makes every read of a file wait for its data, as POSIX does even with `O_NONBLOCK`.
//!
//! The first non-blocking read of wasmtime-wasi returns no bytes. Many components contain an adapter for WASI 0.1 that
//! reports this as the end of the file, so every file would look empty to Go, which never blocks.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use wasmtime::component::{Linker, Resource, ResourceTableError};
use wasmtime_wasi::p2::bindings::io::streams::{Host as _, HostInputStream};
use wasmtime_wasi::p2::{DynInputStream, InputStream, Pollable, StreamResult};

use crate::state::RunState;

type Stream = Resource<DynInputStream>;

/// The streams of files, by their number in the resource table. A number is reused after its stream is dropped.
#[derive(Default)]
pub(crate) struct FileStreams(BTreeMap<u32, Weak<()>>);

struct FileStream {
    inner: DynInputStream,
    _alive: Arc<()>,
}

impl RunState {
    pub(super) fn mark_as_file_stream(&mut self, stream: Stream) -> Result<Stream, ResourceTableError> {
        let alive = Arc::new(());
        let mark = Arc::downgrade(&alive);
        let marked: DynInputStream = Box::new(FileStream { inner: self.table.delete(stream)?, _alive: alive });
        let stream = self.table.push(marked)?;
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
        self.inner.ready().await;
    }
}

#[wasmtime_wasi::async_trait]
impl InputStream for FileStream {
    fn read(&mut self, size: usize) -> StreamResult<Bytes> {
        self.inner.read(size)
    }

    async fn blocking_read(&mut self, size: usize) -> StreamResult<Bytes> {
        self.inner.blocking_read(size).await
    }

    async fn cancel(&mut self) {
        self.inner.cancel().await;
    }
}
