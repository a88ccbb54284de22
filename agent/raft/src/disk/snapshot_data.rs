//! The encoded state of a snapshot, accessed one chunk at a time so that it never has to fit in memory.

use std::io::{self, Cursor, Read};
use std::sync::Arc;

use agent_core::state::{State, snapshot as encoding};

/// The size of a chunk: small enough not to delay the log writes queued behind it. Part of the snapshot file format.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;

/// Read access to the encoded state of a complete snapshot.
pub trait SnapshotSource: Send + Sync {
    /// The size of the encoded state.
    fn size_bytes(&self) -> u64;

    /// Reads up to one chunk, starting at `offset`. The result is empty at the end of the data. May block.
    ///
    /// # Errors
    /// The data is unreadable or damaged.
    fn chunk_at(&self, offset: u64) -> io::Result<Vec<u8>>;
}

/// A shared [`SnapshotSource`]. The data stays readable after a newer snapshot replaces this snapshot.
pub type SnapshotData = Arc<dyn SnapshotSource>;

/// Temporary storage for a snapshot that is being received.
pub trait SnapshotSpool: SnapshotSource {
    /// Appends bytes. May block.
    ///
    /// # Errors
    /// The disk failed.
    fn push_chunk(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Returns all appended bytes as a snapshot.
    fn finish(self: Box<Self>) -> SnapshotData;
}

impl SnapshotSource for Vec<u8> {
    fn size_bytes(&self) -> u64 {
        self.len() as u64
    }

    fn chunk_at(&self, offset: u64) -> io::Result<Vec<u8>> {
        let rest = &self[offset.min(self.size_bytes()) as usize..];
        Ok(rest[..rest.len().min(CHUNK_BYTES)].to_vec())
    }
}

impl SnapshotSpool for Vec<u8> {
    fn push_chunk(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.extend_from_slice(bytes);
        Ok(())
    }

    fn finish(self: Box<Self>) -> SnapshotData {
        Arc::new(*self)
    }
}

/// Decodes the state. May block.
pub(crate) fn decode(source: &dyn SnapshotSource) -> io::Result<State> {
    let mut reader = Reader { source, offset: 0, chunk: Cursor::default() };
    let state = encoding::read(&mut reader).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))?;
    match reader.read(&mut [0])? {
        0 => Ok(state),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the snapshot file has unexpected trailing data")),
    }
}

struct Reader<'a> {
    source: &'a dyn SnapshotSource,
    offset: u64,
    chunk: Cursor<Vec<u8>>,
}

impl Read for Reader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.chunk.position() == self.chunk.get_ref().size_bytes() {
            self.chunk = Cursor::new(self.source.chunk_at(self.offset)?);
            self.offset += self.chunk.get_ref().size_bytes();
        }
        self.chunk.read(out)
    }
}
