//! Parallel gzip compression.
//!
//! The input is split into chunks, and each chunk is compressed into a separate gzip member. Readers decode the members
//! as one stream. There is one thread per core, and each thread reuses its compression buffers.

use std::io::{self, Write};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{Builder, available_parallelism, scope};

use flate2::Compression;
use flate2::write::GzEncoder;

/// The size of an input chunk, in bytes.
const CHUNK_BYTES: usize = 256 << 10;

/// The maximum number of threads. Each needs about 2 MiB.
const THREADS_MAX: usize = 8;

/// Compresses all data that the `write` callback produces, and writes the result to `out`.
///
/// # Errors
/// The `write` callback failed, or writing to `out` failed.
pub fn on_all_cores(out: &mut dyn Write, write: impl FnOnce(&mut Compressor<'_>) -> io::Result<()>) -> io::Result<()> {
    let cores = available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
    scope(|scope| {
        let core = |_| {
            let (pieces, taken) = sync_channel::<ChunkJob>(1);
            let (done, members) = sync_channel(1);
            // Use `Builder`, because `scope.spawn` would panic if the process has reached its thread limit.
            Builder::new().spawn_scoped(scope, move || taken.into_iter().try_for_each(|job| done.send(job.run())))?;
            Ok(CompressionWorker { pieces, members })
        };
        let mut compressor = Compressor {
            cores: (0..cores).map(core).collect::<io::Result<_>>()?,
            job: ChunkJob::default(),
            begun: 0,
            ended: 0,
            out,
        };
        write(&mut compressor)?;
        compressor.submit_chunk()?;
        while compressor.ended < compressor.begun {
            compressor.write_oldest_chunk()?;
        }
        compressor.out.flush()
    })
}

/// Compresses `piece` into one gzip member, which is appended to `buffer`.
pub fn compress(piece: &[u8], buffer: Vec<u8>) -> io::Result<Vec<u8>> {
    let mut member = GzEncoder::new(buffer, Compression::fast());
    member.write_all(piece)?;
    member.finish()
}

/// The input and output buffers for one chunk.
///
/// The buffers are reused instead of freed, to keep memory use low. They are passed between threads, and memory stays
/// resident for a while if one thread allocates it and another thread frees it.
#[derive(Default)]
struct ChunkJob {
    piece: Vec<u8>,
    member: Vec<u8>,
}

impl ChunkJob {
    fn run(mut self) -> io::Result<ChunkJob> {
        self.member.clear();
        self.member = compress(&self.piece, self.member)?;
        self.piece.clear();
        Ok(self)
    }
}

/// A worker thread that compresses chunks in order.
struct CompressionWorker {
    pieces: SyncSender<ChunkJob>,
    members: Receiver<io::Result<ChunkJob>>,
}

/// A writer that compresses its input in parallel.
pub struct Compressor<'a> {
    /// The workers, which receive chunks round-robin.
    cores: Vec<CompressionWorker>,
    /// The chunk being filled.
    job: ChunkJob,
    /// The number of chunks sent to workers.
    begun: usize,
    /// The number of finished chunks, which have been written to the output.
    ended: usize,
    out: &'a mut dyn Write,
}

impl Compressor<'_> {
    /// Sends the current chunk to a worker.
    fn submit_chunk(&mut self) -> io::Result<()> {
        // Limit each worker to one chunk in progress and one queued chunk. At that limit, wait for the oldest chunk and
        // reuse its buffers.
        let next = if self.begun == self.ended + 2 * self.cores.len() {
            self.write_oldest_chunk()?
        } else {
            ChunkJob::default()
        };
        let job = std::mem::replace(&mut self.job, next);
        let core = &self.cores[self.begun % self.cores.len()];
        core.pieces.send(job).map_err(|_| compression_error())?;
        self.begun += 1;
        Ok(())
    }

    /// Waits for the oldest chunk in flight and writes it to the output.
    fn write_oldest_chunk(&mut self) -> io::Result<ChunkJob> {
        let job = self.cores[self.ended % self.cores.len()].members.recv().map_err(|_| compression_error())??;
        self.out.write_all(&job.member)?;
        self.ended += 1;
        Ok(job)
    }
}

fn compression_error() -> io::Error {
    io::Error::other("could not compress the snapshot")
}

impl Write for Compressor<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(CHUNK_BYTES - self.job.piece.len());
        self.job.piece.extend_from_slice(&bytes[..count]);
        if self.job.piece.len() == CHUNK_BYTES {
            self.submit_chunk()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::bufread::MultiGzDecoder;

    use super::*;

    #[test]
    fn parallel_compression_produces_gzip_that_decodes_to_the_original_data() {
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, 5 * CHUNK_BYTES + 7] {
            let content: Vec<u8> = (0..length).map(|place| (place / 251 + place) as u8).collect();
            let mut compressed = Vec::new();
            on_all_cores(&mut compressed, |to| to.write_all(&content)).expect("it is compressed");
            let mut read = Vec::new();
            MultiGzDecoder::new(&compressed[..]).read_to_end(&mut read).expect("it is whole");
            assert!(read == content, "{length} bytes");
        }
        on_all_cores(&mut io::sink(), |_| Err(io::Error::other("no"))).expect_err("it says so");
    }
}
