//! The snapshot archive, read and written as a stream. It has Consul's layout, so existing tools can handle it.
//!
//! The archive is a gzipped tar with three files: `meta.json`, `state.bin` and `SHA256SUMS`. `state.bin` holds the
//! state in lictor's own format. `SHA256SUMS` holds the checksums of the other two files.

use std::io::{self, BufReader, ErrorKind, Read, Take, Write};

use agent_core::digest::Digest;
use agent_core::state::inspect::{SnapshotRecord, for_each_record};
use agent_core::state::restore::SAVED_STATE_BYTES_MAX;
use agent_core::state::{State, snapshot};
use flate2::bufread::MultiGzDecoder;
use ring::digest::{Context, SHA256};
use serde_json::{Value, json};
use tar::{Entry, EntryType, Header};

use super::compress;

/// The size of a tar block, in bytes.
const BLOCK_BYTES: usize = 512;

/// The size limit of every file except the state, in bytes.
const METADATA_FILE_BYTES_MAX: u64 = 1 << 20;

/// The maximum number of files in an archive.
const FILES_MAX: usize = 64;

/// The size of the read buffers, in bytes.
const BUFFER_BYTES: usize = 64 << 10;

const STATE_FILE: &str = "state.bin";

/// An archive whose checksums match.
#[derive(Debug)]
pub struct Archive<T> {
    /// The metadata: Consul's fields `ID`, `Index`, `Term`, `Version` and `Size`, and the field `Lictor` with the
    /// lictor version that saved the archive. `Datacenter` names the origin, if the archive records it.
    pub meta: Value,
    /// The value that the `read_state` callback of `scan` returned.
    pub state: T,
}

impl<T> Archive<T> {
    /// Whether the archive was saved by lictor and not by Consul. Consul uses a different state format.
    pub fn is_ours(&self) -> bool {
        self.meta["Lictor"].is_string()
    }
}

/// A reader or writer that computes the digest of the bytes that pass through it.
struct DigestStream<S> {
    stream: S,
    digest: Context,
}

impl<R: Read> Read for DigestStream<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.stream.read(buffer)?;
        self.digest.update(&buffer[..count]);
        Ok(count)
    }
}

impl<W: Write> Write for DigestStream<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.stream.write(bytes)?;
        self.digest.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// Writes an archive of `state` to `out`. `term` is the leader's Raft term, and `now_ms` is the current time.
///
/// # Errors
/// Writing to `out` failed, or the state is too large.
pub fn pack(state: &State, term: u64, now_ms: u64, out: &mut dyn Write) -> io::Result<()> {
    pack_with_origin(state, None, term, now_ms, out)
}

/// Like [`pack`], and records the name of the datacenter in the metadata. Only for the agent itself.
#[doc(hidden)]
pub fn pack_with_origin(
    state: &State,
    datacenter: Option<&str>,
    term: u64,
    now_ms: u64,
    out: &mut dyn Write,
) -> io::Result<()> {
    let size = snapshot::encoded_size(state);
    if size > SAVED_STATE_BYTES_MAX {
        return Err(io::Error::other(format!(
            "the server state is too large for a snapshot ({size} bytes; the limit is {SAVED_STATE_BYTES_MAX})"
        )));
    }
    let meta = json!({
        "Version": 1, "ID": format!("{term}-{}-{now_ms}", state.index), "Index": state.index, "Term": term, "Peers": "",
        "Configuration": {"Servers": []}, "ConfigurationIndex": 0, "Size": size, "Lictor": env!("CARGO_PKG_VERSION"),
        "Datacenter": datacenter,
    });
    let meta = format!("{meta}\n");
    compress::on_all_cores(out, |out| {
        write_file(out, "meta.json", meta.as_bytes())?;
        write_header(out, STATE_FILE, size)?;
        let mut digested = DigestStream { stream: &mut *out, digest: Context::new(&SHA256) };
        snapshot::write(state, &mut digested)?;
        let of_state = Digest::finish(digested.digest);
        write_padding(out, size)?;
        let sums = format!("{}  state.bin\n{}  meta.json\n", of_state.hex(), Digest::of(meta.as_bytes()).hex());
        write_file(out, "SHA256SUMS", sums.as_bytes())?;
        out.write_all(&[0; 2 * BLOCK_BYTES])
    })
}

/// Packs pairs of file name and content into a gzipped tar archive.
///
/// # Errors
/// A name is too long.
pub fn pack_files(files: &[(String, Vec<u8>)]) -> io::Result<Vec<u8>> {
    let mut packed = Vec::new();
    compress::on_all_cores(&mut packed, |out| {
        for (name, bytes) in files {
            write_file(out, name, bytes)?;
        }
        out.write_all(&[0; 2 * BLOCK_BYTES])
    })?;
    Ok(packed)
}

fn write_file(out: &mut impl Write, name: &str, bytes: &[u8]) -> io::Result<()> {
    write_header(out, name, bytes.len() as u64)?;
    out.write_all(bytes)?;
    write_padding(out, bytes.len() as u64)
}

/// Writes the tar header of a file. `tar::Builder` cannot be used here: it needs either a reader for the file's content
/// or a seekable output, but the state is serialized directly into a stream.
fn write_header(out: &mut impl Write, name: &str, size: u64) -> io::Result<()> {
    let mut header = Header::new_ustar();
    header.set_path(name)?;
    header.set_entry_type(EntryType::Regular);
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(size);
    header.set_cksum();
    out.write_all(header.as_bytes())
}

fn write_padding(out: &mut impl Write, size: u64) -> io::Result<()> {
    io::copy(&mut io::repeat(0).take(size.next_multiple_of(BLOCK_BYTES as u64) - size), out).map(drop)
}

/// Reads a whole archive and verifies its checksums. The `read_state` callback receives two arguments: a reader for the
/// state, and the state's size in bytes. The callback does not have to read the state to the end.
///
/// # Errors
/// The archive is unreadable, malformed or damaged.
pub fn scan<T>(from: impl Read, read_state: impl FnOnce(&mut dyn Read, u64) -> T) -> Result<Archive<T>, String> {
    let mut tar = tar::Archive::new(Decompressor::new(from));
    let mut read_state = Some(read_state);
    let mut meta = None;
    let mut state = None;
    let mut sums = None;
    for file in archive_entries(&mut tar)? {
        let (name, file) = file?;
        match name.as_str() {
            "meta.json" => meta = Some(read_all(file)?),
            "SHA256SUMS" => sums = Some(read_all(file)?),
            STATE_FILE => {
                let read_state = read_state
                    .take()
                    .ok_or("the snapshot is damaged: the archive contains the file state.bin twice")?;
                let size = file.size();
                let digested = DigestStream { stream: file, digest: Context::new(&SHA256) };
                let mut reader = BufReader::with_capacity(BUFFER_BYTES, digested);
                let found = read_state(&mut reader, size);
                discard(&mut reader)?;
                state = Some((found, Digest::finish(reader.into_inner().digest)));
            }
            _ => {}
        }
    }
    tar.into_inner().finish(METADATA_FILE_BYTES_MAX)?;
    let missing = |name: &str| format!("not a snapshot: {name} is missing from the archive");
    let meta = meta.ok_or_else(|| missing("meta.json"))?;
    let (state, state_digest) = state.ok_or_else(|| missing(STATE_FILE))?;
    let sums = String::from_utf8_lossy(&sums.ok_or_else(|| missing("SHA256SUMS"))?).into_owned();
    for (name, digest) in [("meta.json", Digest::of(&meta).hex()), (STATE_FILE, state_digest.hex())] {
        if !sums.lines().any(|line| line.split_whitespace().eq([digest.as_str(), name])) {
            return Err(format!("the snapshot is damaged: {name} does not match SHA256SUMS"));
        }
    }
    let meta = serde_json::from_slice(&meta).map_err(|error| format!("invalid meta.json in the snapshot: {error}"))?;
    Ok(Archive { meta, state })
}

/// Verifies the checksums of an archive of any version of lictor or Consul. Returns its `meta.json`.
///
/// # Errors
/// The archive is unreadable, malformed or damaged.
pub fn verify_checksums(from: impl Read) -> Result<Value, String> {
    scan(from, |_, _| ()).map(|archive| archive.meta)
}

/// Verifies that this version can restore an archive. Returns the number of records.
///
/// # Errors
/// The archive is damaged, or was saved by Consul or a newer version.
pub fn verify(from: impl Read) -> Result<u64, String> {
    verify_and_inspect(from, |_| ()).map(|archive| archive.state)
}

/// Like [`verify`], and passes each record to `each`. Only for the agent itself.
#[doc(hidden)]
pub fn verify_and_inspect(from: impl Read, each: impl FnMut(&SnapshotRecord)) -> Result<Archive<u64>, String> {
    let archive = scan(from, |mut state, _| {
        let records = for_each_record(&mut state, each).map_err(|error| error.to_string())?;
        match discard(&mut state)? {
            0 => Ok(records),
            extra => Err(format!("could not read the snapshot: found {extra} unexpected bytes after the last record")),
        }
    })?;
    match archive.is_ours() {
        true => Ok(Archive { meta: archive.meta, state: archive.state? }),
        false => {
            Err("this is a Consul snapshot and cannot be restored directly: use `lictor import-consul`".to_owned())
        }
    }
}

/// A reader that returns the state from a verified archive, one part at a time.
pub struct StateReader<R>(Take<Decompressor<R>>);

impl<R: Read> StateReader<R> {
    /// Opens an archive, and positions the reader at the start of `state.bin`.
    ///
    /// # Errors
    /// The archive cannot be read.
    pub fn open(from: R) -> Result<Self, String> {
        let mut tar = tar::Archive::new(Decompressor::new(from));
        let state = archive_entries(&mut tar)?.find(|file| !matches!(file, Ok((name, _)) if name != STATE_FILE));
        let size = state.ok_or("not a snapshot: state.bin is missing from the archive")??.1.size();
        // `tar` does not read ahead, so the stream is positioned at the start of `state.bin`.
        Ok(StateReader(tar.into_inner().take(size)))
    }

    /// The number of unread bytes of the state.
    pub fn remaining(&self) -> u64 {
        self.0.limit()
    }

    /// The next part of the state. The last part is returned only after all gzip checksums have matched.
    ///
    /// # Errors
    /// The archive cannot be read.
    pub fn next_part(&mut self, bytes_max: u64) -> Result<Vec<u8>, String> {
        let mut part = vec![0; usize::try_from(self.remaining().min(bytes_max)).map_err(|error| error.to_string())?];
        self.0.read_exact(&mut part).map_err(describe_read_error)?;
        if self.remaining() == 0 {
            self.0.get_mut().finish((FILES_MAX as u64 + 1) * METADATA_FILE_BYTES_MAX)?;
        }
        Ok(part)
    }

    /// The underlying reader.
    pub fn into_inner(self) -> R {
        self.0.into_inner().gzip.into_inner().into_inner()
    }
}

/// Iterates over the files of an archive, with their names. Enforces the limits on the number and size of files.
fn archive_entries<R: Read>(
    tar: &mut tar::Archive<R>,
) -> Result<impl Iterator<Item = Result<(String, Entry<'_, R>), String>>, String> {
    // Without `raw`, long names and PAX headers of any size would be read into memory.
    Ok(tar.entries().map_err(describe_read_error)?.raw(true).enumerate().map(|(position, file)| {
        let file = file.map_err(describe_read_error)?;
        let name = String::from_utf8_lossy(&file.path_bytes()).trim_start_matches("./").to_owned();
        let size_max = if name == STATE_FILE { SAVED_STATE_BYTES_MAX } else { METADATA_FILE_BYTES_MAX };
        if position >= FILES_MAX || file.size() > size_max {
            return Err(format!("not a snapshot: unexpected file {name:?} of {} bytes in the archive", file.size()));
        }
        Ok((name, file))
    }))
}

/// A gzip reader that treats every read past the end of the data as an error. If the reader returned a normal EOF,
/// `tar` would accept an archive that is truncated between two files.
struct Decompressor<R> {
    gzip: MultiGzDecoder<BufReader<R>>,
    has_header: bool,
}

impl<R: Read> Decompressor<R> {
    fn new(from: R) -> Self {
        let gzip = MultiGzDecoder::new(BufReader::with_capacity(BUFFER_BYTES, from));
        Decompressor { has_header: gzip.header().is_some(), gzip }
    }

    /// Reads to the end of the stream, where gzip verifies its last checksum.
    fn finish(&mut self, bytes_max: u64) -> Result<(), String> {
        match discard(&mut (&mut self.gzip).take(bytes_max + 1))? > bytes_max {
            true => Err("not a snapshot: unexpected data after the end of the archive".to_owned()),
            false => Ok(()),
        }
    }
}

impl<R: Read> Read for Decompressor<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.gzip.read(buffer) {
            Ok(0) if !buffer.is_empty() => Err(ErrorKind::UnexpectedEof.into()),
            Err(error) if !self.has_header && error.kind() == ErrorKind::InvalidInput => {
                Err(io::Error::new(ErrorKind::InvalidInput, "gzip: invalid header"))
            }
            result => result,
        }
    }
}

fn read_all(mut from: impl Read) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    from.read_to_end(&mut bytes).map(|_| bytes).map_err(describe_read_error)
}

fn discard(from: &mut impl Read) -> Result<u64, String> {
    io::copy(from, &mut io::sink()).map_err(describe_read_error)
}

/// Converts a read error to a message. The messages for decompression errors match Consul's.
fn describe_read_error(error: io::Error) -> String {
    match error.kind() {
        // Omit the original error, because the `tar` crate's messages quote raw bytes of the input.
        ErrorKind::Other => "not a snapshot: the decompressed file is not a valid tar archive".to_owned(),
        ErrorKind::UnexpectedEof => "failed to decompress snapshot: unexpected EOF".to_owned(),
        _ => format!("failed to decompress snapshot: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_round_trips_and_corruption_is_detected() {
        let state = State { index: 7, ..State::default() };
        let mut packed = Vec::new();
        pack(&state, 3, 1_000, &mut packed).unwrap();
        let meta = verify_checksums(&packed[..]).unwrap();
        assert_eq!((&meta["ID"], &meta["Index"]), (&json!("3-7-1000"), &json!(7)));
        assert_eq!(unpack(&packed), Ok(state.clone()));

        for end in 0..packed.len() {
            assert!(verify_checksums(&packed[..end]).is_err(), "truncated at {end}");
        }
        for at in 0..packed.len() {
            let mut damaged = packed.clone();
            damaged[at] ^= 0x10;
            // If an unused byte of the gzip header is corrupted, unpacking may still succeed. In that case, the
            // unpacked state must be intact.
            assert!(unpack(&damaged).ok().is_none_or(|found| found == state), "damaged at {at}");
        }
        assert_eq!(unpack(b"abc").unwrap_err(), "failed to decompress snapshot: unexpected EOF");
        assert_eq!(unpack(b"{\"Version\": 1}").unwrap_err(), "failed to decompress snapshot: gzip: invalid header");
    }

    #[test]
    fn unexpected_files_are_rejected() {
        let cases =
            [(STATE_FILE, 1, 2, "twice"), ("x", 1, FILES_MAX + 1, "unexpected"), ("x", 2 << 20, 1, "unexpected")];
        for (name, size, count, expected) in cases {
            let packed = pack_files(&vec![(name.to_owned(), vec![1; size]); count]).unwrap();
            assert!(unpack(&packed).unwrap_err().contains(expected));
        }
    }

    #[test]
    fn oversized_entries_are_rejected_based_on_the_size_in_their_header() {
        for (name, kind) in [("x", EntryType::GNULongName), ("x", EntryType::XHeader), (STATE_FILE, EntryType::Regular)]
        {
            let mut header = Header::new_gnu();
            header.set_path(name).unwrap();
            header.set_entry_type(kind);
            header.set_size(SAVED_STATE_BYTES_MAX + 1);
            header.set_cksum();
            assert!(unpack(&gzip(header.as_bytes())).unwrap_err().contains("unexpected file"));
        }
    }

    #[test]
    fn a_tar_header_can_encode_the_maximum_state_size() {
        let mut header = Vec::new();
        write_header(&mut header, STATE_FILE, SAVED_STATE_BYTES_MAX).unwrap();
        assert_eq!(StateReader::open(&gzip(&header)[..]).unwrap().remaining(), SAVED_STATE_BYTES_MAX);
    }

    #[test]
    fn a_truncated_overlong_or_invalid_tar_inside_valid_gzip_is_rejected() {
        let mut packed = Vec::new();
        pack(&State::default(), 1, 1, &mut packed).unwrap();
        let tar = read_all(MultiGzDecoder::new(&packed[..])).unwrap();
        for end in (0..tar.len() - BLOCK_BYTES).step_by(BLOCK_BYTES / 2) {
            assert!(unpack(&gzip(&tar[..end])).unwrap_err().ends_with("unexpected EOF"), "truncated at {end}");
        }
        assert!(unpack(&gzip(&[tar, vec![0; 2 << 20]].concat())).unwrap_err().contains("after the end"));
        assert!(unpack(&gzip(&[b'x'; BLOCK_BYTES])).unwrap_err().contains("valid tar archive"));
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        compress::compress(bytes, Vec::new()).unwrap()
    }

    fn unpack(packed: &[u8]) -> Result<State, String> {
        verify(packed)?;
        Ok(snapshot::decode(&StateReader::open(packed)?.next_part(1 << 20)?).unwrap())
    }
}
