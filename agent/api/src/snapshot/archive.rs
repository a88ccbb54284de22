//! The snapshot archive, read and written as a stream. It has Consul's layout, so existing tools can handle it.
//!
//! It is a gzipped tar with `meta.json`, `state.bin` (the state in lictor's own format) and `SHA256SUMS` of both.

use std::io::{self, BufReader, Read, Take, Write};

use agent_core::plugin::digest::Digest;
use agent_core::state::restore::SIZE_BYTES_MAX;
use agent_core::state::{State, snapshot};
use flate2::bufread::MultiGzDecoder;
use ring::digest::{Context, SHA256};
use serde_json::{Value, json};

use super::compress;

/// What tar reads and writes at a time, in bytes.
const BLOCK_BYTES: usize = 512;

/// The longest name that fits in front of a file, in bytes.
const NAME_BYTES_MAX: usize = 100;

/// The largest of the small files in it, in bytes.
const NOTE_BYTES_MAX: u64 = 1 << 20;

/// The most files in an archive.
const FILES_MAX: usize = 64;

/// The size of the read buffers, in bytes.
const BUFFER_BYTES: usize = 64 << 10;

const STATE_FILE: &str = "state.bin";

/// An archive whose checksums match.
#[derive(Debug)]
pub struct Archive<T> {
    /// Consul's description: `ID`, `Index`, `Term`, `Version`, `Size`; and `Lictor`, the version that saved it.
    pub meta: Value,
    /// The result of reading the state.
    pub state: T,
}

impl<T> Archive<T> {
    /// Whether lictor saved it. Consul's state has another format.
    pub fn is_ours(&self) -> bool {
        self.meta["Lictor"].is_string()
    }
}

/// Computes the digest of the bytes that pass through it.
struct Digested<S> {
    stream: S,
    digest: Context,
}

impl<R: Read> Read for Digested<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.stream.read(buffer)?;
        self.digest.update(&buffer[..count]);
        Ok(count)
    }
}

impl<W: Write> Write for Digested<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.stream.write(bytes)?;
        self.digest.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// Packs a state. `term` is that of the leader, and `now_ms` the time.
///
/// # Errors
/// `out` failed, or the state is too large.
pub fn pack(state: &State, term: u64, now_ms: u64, out: &mut dyn Write) -> io::Result<()> {
    let size = snapshot::size(state);
    if size > SIZE_BYTES_MAX {
        return Err(io::Error::other(format!("the state has {size} bytes; an archive holds at most {SIZE_BYTES_MAX}")));
    }
    let meta = json!({
        "Version": 1, "ID": format!("{term}-{}-{now_ms}", state.index), "Index": state.index, "Term": term, "Peers": "",
        "Configuration": {"Servers": []}, "ConfigurationIndex": 0, "Size": size, "Lictor": env!("CARGO_PKG_VERSION"),
    });
    let meta = format!("{meta}\n");
    compress::on_all_cores(out, |out| {
        head(out, "meta.json", meta.len() as u64)?;
        out.write_all(meta.as_bytes())?;
        fill(out, meta.len() as u64)?;
        head(out, STATE_FILE, size)?;
        let mut digested = Digested { stream: &mut *out, digest: Context::new(&SHA256) };
        snapshot::write(state, &mut digested)?;
        let of_state = Digest::finish(digested.digest);
        fill(out, size)?;
        let sums = format!("{}  state.bin\n{}  meta.json\n", of_state.hex(), Digest::of(meta.as_bytes()).hex());
        head(out, "SHA256SUMS", sums.len() as u64)?;
        out.write_all(sums.as_bytes())?;
        fill(out, sums.len() as u64)?;
        out.write_all(&[0; 2 * BLOCK_BYTES])
    })
}

/// Packs files under their names.
///
/// # Errors
/// A name is too long.
pub fn pack_files(files: &[(String, Vec<u8>)]) -> io::Result<Vec<u8>> {
    let mut packed = Vec::new();
    compress::on_all_cores(&mut packed, |out| {
        for (name, bytes) in files {
            if name.len() > NAME_BYTES_MAX {
                return Err(io::Error::other(format!("the file name {name} is too long for a snapshot archive")));
            }
            head(out, name, bytes.len() as u64)?;
            out.write_all(bytes)?;
            fill(out, bytes.len() as u64)?;
        }
        out.write_all(&[0; 2 * BLOCK_BYTES])
    })?;
    Ok(packed)
}

/// Writes what stands before a file.
fn head(out: &mut impl Write, name: &str, size: u64) -> io::Result<()> {
    let mut block = [0; BLOCK_BYTES];
    let fields = [
        (0, name),
        (100, "0000600"),
        (108, "0000000"),
        (116, "0000000"),
        (136, "00000000000"),
        (156, "0"),
        (257, "ustar"),
    ];
    for (at, text) in fields.into_iter().chain([(124, format!("{size:011o}").as_str()), (148, "        "), (263, "00")])
    {
        block[at..at + text.len()].copy_from_slice(text.as_bytes());
    }
    let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
    block[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    out.write_all(&block)
}

/// Fills the last block of a file.
fn fill(out: &mut impl Write, size: u64) -> io::Result<()> {
    out.write_all(&[0; BLOCK_BYTES][..padding(size)])
}

fn padding(size: u64) -> usize {
    (BLOCK_BYTES - (size % BLOCK_BYTES as u64) as usize) % BLOCK_BYTES
}

/// Reads a whole archive and verifies its checksums. `read_state` gets the state and its size, and may stop early.
///
/// # Errors
/// What is wrong with the file.
pub fn scan<T>(from: impl Read, read_state: impl FnOnce(&mut dyn Read, u64) -> T) -> Result<Archive<T>, String> {
    let (mut tar, mut read_state) = (Tar::new(from), Some(read_state));
    let (mut meta, mut state, mut sums) = (None, None, None);
    while let Some(name) = tar.next_file()? {
        match name.as_str() {
            "meta.json" => meta = Some(tar.read_up_to(NOTE_BYTES_MAX)?),
            "SHA256SUMS" => sums = Some(tar.read_up_to(NOTE_BYTES_MAX)?),
            STATE_FILE => {
                let read_state = read_state.take().ok_or("the snapshot is damaged: it contains state.bin twice")?;
                let size = tar.remaining();
                let digested = Digested { stream: &mut tar.file, digest: Context::new(&SHA256) };
                let mut reader = BufReader::with_capacity(BUFFER_BYTES, digested);
                let found = read_state(&mut reader, size);
                discard(&mut reader)?;
                state = Some((found, Digest::finish(reader.into_inner().digest)));
            }
            _ => {}
        }
    }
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
/// What is wrong with the file.
pub fn verify_checksums(from: impl Read) -> Result<Value, String> {
    scan(from, |_, _| ()).map(|archive| archive.meta)
}

/// Verifies that this version can restore an archive. Returns the number of records.
///
/// # Errors
/// Why it cannot.
pub fn verify(from: impl Read) -> Result<u64, String> {
    let archive = scan(from, |mut state, _| {
        let records = snapshot::check(&mut state).map_err(|error| error.to_string())?;
        match discard(&mut state)? {
            0 => Ok(records),
            extra => Err(format!("could not read the snapshot: {extra} unexpected bytes after its end")),
        }
    })?;
    match archive.is_ours() {
        true => archive.state,
        false => {
            Err("this is a Consul snapshot and cannot be restored directly: use `lictor import-consul`".to_owned())
        }
    }
}

/// Reads the files of a gzipped tar in order.
pub struct Tar<R> {
    /// The rest of the current file.
    file: Take<MultiGzDecoder<BufReader<R>>>,
    padding: u64,
    files: usize,
}

impl<R: Read> Tar<R> {
    fn new(from: R) -> Self {
        Tar { file: MultiGzDecoder::new(BufReader::with_capacity(BUFFER_BYTES, from)).take(0), padding: 0, files: 0 }
    }

    /// Opens the state of a verified archive.
    ///
    /// # Errors
    /// The archive cannot be read.
    pub fn at_state(from: R) -> Result<Self, String> {
        let mut tar = Tar::new(from);
        while tar.next_file()?.ok_or("state.bin is missing from the archive")? != STATE_FILE {}
        Ok(tar)
    }

    /// The unread bytes of the current file.
    pub fn remaining(&self) -> u64 {
        self.file.limit()
    }

    /// The next part of the state. The last part is returned only after all gzip checksums have matched.
    ///
    /// # Errors
    /// The archive cannot be read.
    pub fn next_part(&mut self, bytes_max: u64) -> Result<Vec<u8>, String> {
        let part = self.read_up_to(bytes_max)?;
        if self.remaining() == 0 {
            while self.next_file()?.is_some() {}
        }
        Ok(part)
    }

    /// The underlying reader.
    pub fn into_inner(self) -> R {
        self.file.into_inner().into_inner().into_inner()
    }

    fn read_up_to(&mut self, bytes_max: u64) -> Result<Vec<u8>, String> {
        let mut bytes = vec![0; usize::try_from(self.remaining().min(bytes_max)).map_err(|error| error.to_string())?];
        self.file.read_exact(&mut bytes).map_err(|error| undecompressed(&error))?;
        Ok(bytes)
    }

    /// Skips the rest of the current file. Returns the name of the next one.
    fn next_file(&mut self) -> Result<Option<String>, String> {
        self.file.set_limit(self.remaining() + self.padding);
        discard(&mut self.file)?;
        let mut header = [0; BLOCK_BYTES];
        self.file.get_mut().read_exact(&mut header).map_err(|error| undecompressed(&error))?;
        if header == [0; BLOCK_BYTES] {
            // gzip verifies its checksum at the end of the stream.
            return discard(&mut self.file.get_mut().take(NOTE_BYTES_MAX)).map(|_| None);
        }
        let text = |field: &[u8]| String::from_utf8_lossy(field).split('\0').next().unwrap_or_default().to_owned();
        let size = u64::from_str_radix(text(&header[124..136]).trim(), 8);
        let size = size.map_err(|_| "not a snapshot: the gzip stream does not contain a tar archive")?;
        let name = text(&header[..NAME_BYTES_MAX]).trim_start_matches("./").to_owned();
        self.files += 1;
        if self.files > FILES_MAX || name != STATE_FILE && size > NOTE_BYTES_MAX {
            return Err(format!("not a snapshot: unexpected file {name:?} of {size} bytes in the archive"));
        }
        self.file.set_limit(size);
        self.padding = padding(size) as u64;
        Ok(Some(name))
    }
}

fn discard(from: &mut impl Read) -> Result<u64, String> {
    io::copy(from, &mut io::sink()).map_err(|error| undecompressed(&error))
}

/// In Go's words, which clients know.
fn undecompressed(error: &io::Error) -> String {
    let reason = match error.kind() {
        io::ErrorKind::UnexpectedEof => "unexpected EOF".to_owned(),
        io::ErrorKind::InvalidInput if error.to_string().contains("header") => "gzip: invalid header".to_owned(),
        _ => error.to_string(),
    };
    format!("failed to decompress snapshot: {reason}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_reads_back_and_damage_is_reported() {
        let (state, mut packed) = (State { index: 7, ..State::default() }, Vec::new());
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
            // Some bytes of the gzip header have no meaning.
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

    fn unpack(packed: &[u8]) -> Result<State, String> {
        verify(packed)?;
        Ok(snapshot::decode(&Tar::at_state(packed)?.next_part(1 << 20)?).unwrap())
    }
}
