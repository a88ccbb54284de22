//! The encodings of the files of a release: LZMA2 for whole files, and compressed bidiff patches for deltas.
//!
//! Packing runs on the operator's machine, and holds whole files in memory. Unpacking runs on a device, and needs
//! little more memory than the dictionary. The streams have no checksum: the caller verifies the digest of the
//! result.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek, Write};

use agent_fleet_records::release::Encoding;
use lzma_rust2::filter::bcj::BcjWriter;
use lzma_rust2::{Action, FilterConfig, Lzma2Options, Lzma2Stream, Lzma2Writer, Status};

/// The LZMA2 dictionary size for packages that hold a whole file rather than a delta.
///
/// A raw LZMA2 stream does not record its dictionary size, so the decoder has to know it. The size must therefore stay
/// the same for a given `Encoding`.
const LZMA2_DICTIONARY_BYTES: u32 = 4 << 20;
const DELTA_DICTIONARY_BYTES: u32 = 1 << 20;

/// Files above this size are packed with the fastest settings. Only unoptimized builds exceed this size.
const FAST_PACKING_THRESHOLD_BYTES: usize = 48 << 20;

/// The length of the chunks that bidiff matches separately. bidiff's running time is quadratic in the length of a run
/// of equal bytes, and chunking bounds the length of such a run.
const SCAN_CHUNK_BYTES: usize = 64 << 10;

const BUFFER_BYTES: usize = 64 << 10;

/// Decodes a package into `out`. Performs blocking I/O. `base` is the file that `Package::base` refers to. Both
/// `package` and `base` are read from the beginning.
///
/// # Errors
/// Fails if the package is damaged, if it yields more than `bytes_max` bytes, or if I/O fails. After a failure, `out`
/// may hold part of the content, but never more than `bytes_max` bytes.
pub(crate) fn unpack(
    mut package: File,
    encoding: Encoding,
    mut base: Option<File>,
    bytes_max: u64,
    out: &mut dyn Write,
) -> io::Result<()> {
    package.rewind()?;
    base.as_mut().map(File::rewind).transpose()?;
    // Do not buffer `base`. Applying a delta seeks in that file after each match, and every seek would discard the
    // buffer.
    let base = base.as_mut().map(|file| file as &mut dyn DeltaBaseFile);
    decode(&mut BufReader::with_capacity(BUFFER_BYTES, package), encoding, base, bytes_max, out)
}

/// Like `unpack`, for files in memory.
pub fn unpack_bytes(
    mut package: &[u8],
    encoding: Encoding,
    base: Option<&[u8]>,
    bytes_max: u64,
) -> io::Result<Vec<u8>> {
    let mut base = base.map(Cursor::new);
    let mut content = Vec::new();
    decode(
        &mut package,
        encoding,
        base.as_mut().map(|bytes| bytes as &mut dyn DeltaBaseFile),
        bytes_max,
        &mut content,
    )?;
    Ok(content)
}

/// Compresses a whole file. An x86-64 or ARM64 executable first passes through the BCJ filter for its architecture.
pub fn pack_whole_file(content: &[u8]) -> io::Result<(Encoding, Vec<u8>)> {
    let filter = |mut writer: BcjWriter<Vec<u8>>| writer.write_all(content).and_then(|()| writer.finish());
    let (encoding, filtered) = match elf_architecture(content) {
        Some("x86_64") => (Encoding::Lzma2X86, Some(filter(BcjWriter::new_x86(Vec::new(), 0))?)),
        Some("aarch64") => (Encoding::Lzma2Arm64, Some(filter(BcjWriter::new_arm64(Vec::new(), 0))?)),
        _ => (Encoding::Lzma2, None),
    };
    Ok((encoding, compress(filtered.as_deref().unwrap_or(content), encoding)?))
}

/// Returns a package with [`Encoding::Delta`] that turns `base` into `content`.
pub fn pack_delta(base: &[u8], content: &[u8]) -> io::Result<Vec<u8>> {
    // bidiff panics if it has to search an empty base.
    if base.is_empty() {
        let mut patch = bidiff::enc::Writer::new(Vec::new())?;
        patch.write(&bidiff::Control { add: &[], copy: content, seek: 0 })?;
        return compress(&patch.into_inner(), Encoding::Delta);
    }
    let sort_partitions = if base.len() > FAST_PACKING_THRESHOLD_BYTES { 4 } else { 1 };
    let parameters = bidiff::DiffParams::new(sort_partitions, Some(SCAN_CHUNK_BYTES)).map_err(io::Error::other)?;
    let mut patch = Vec::new();
    bidiff::simple_diff_with_params(base, content, &mut patch, &parameters)?;
    compress(&patch, Encoding::Delta)
}

/// The architecture in the header of an ELF file. `None` for other files.
pub fn elf_architecture(content: &[u8]) -> Option<&'static str> {
    match content.get(18..20).filter(|_| content.starts_with(b"\x7fELF"))? {
        [0x3e, 0] => Some("x86_64"),
        [0xb7, 0] => Some("aarch64"),
        _ => Some("an unsupported architecture"),
    }
}

fn dictionary_bytes(encoding: Encoding) -> u32 {
    if encoding == Encoding::Delta { DELTA_DICTIONARY_BYTES } else { LZMA2_DICTIONARY_BYTES }
}

fn compress(bytes: &[u8], encoding: Encoding) -> io::Result<Vec<u8>> {
    let mut options = Lzma2Options::with_preset(if bytes.len() > FAST_PACKING_THRESHOLD_BYTES { 0 } else { 9 });
    let lzma = &mut options.lzma_options;
    lzma.dict_size = dictionary_bytes(encoding);
    if encoding == Encoding::Lzma2Arm64 {
        // Every ARM64 instruction is four bytes long, so a byte is predicted better from its position than from the
        // preceding byte.
        (lzma.lc, lzma.lp) = (2, 2);
    }
    let mut writer = Lzma2Writer::new(Vec::new(), options);
    writer.write_all(bytes)?;
    writer.finish()
}

trait DeltaBaseFile: Read + Seek {}

impl<T: Read + Seek> DeltaBaseFile for T {}

fn decode(
    package: &mut dyn BufRead,
    encoding: Encoding,
    base: Option<&mut dyn DeltaBaseFile>,
    bytes_max: u64,
    out: &mut dyn Write,
) -> io::Result<()> {
    let filter = match encoding {
        Encoding::Lzma2 | Encoding::Delta => None,
        Encoding::Lzma2X86 => Some(FilterConfig::new_bcj_x86(0)),
        Encoding::Lzma2Arm64 => Some(FilterConfig::new_bcj_arm64(0)),
        Encoding::Unknown => return Err(invalid_data("the package needs a later version of lictor")),
    };
    let mut decompressor = Decompressor { package, stream: Lzma2Stream::new(dictionary_bytes(encoding)) };
    decompressor.stream.set_filters(filter.as_slice())?;
    if encoding != Encoding::Delta {
        return copy_bounded(&mut decompressor, bytes_max, out);
    }
    let base = base.ok_or_else(|| invalid_data("the base of the delta is missing"))?;
    // Buffer the patch, because bipatch reads integers one byte at a time.
    let patch = BufReader::with_capacity(BUFFER_BYTES, decompressor);
    copy_bounded(&mut bipatch::Reader::new(patch, base).map_err(invalid_data)?, bytes_max, out)
}

fn copy_bounded(content: &mut dyn Read, mut bytes_left: u64, out: &mut dyn Write) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let length = content.read(&mut buffer)?;
        if length == 0 {
            return Ok(());
        }
        let too_large = || invalid_data("the package yields more bytes than the release states");
        bytes_left = bytes_left.checked_sub(length as u64).ok_or_else(too_large)?;
        out.write_all(&buffer[..length])?;
    }
}

fn invalid_data(reason: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}

/// Reads an LZMA2 stream. The library's own reader is not used, because it is generic and would therefore be compiled
/// with this crate's optimization level (0 in tests).
struct Decompressor<'a> {
    package: &'a mut dyn BufRead,
    stream: Lzma2Stream,
}

impl Read for Decompressor<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !buffer.is_empty() {
            let input = self.package.fill_buf()?;
            let action = if input.is_empty() { Action::Finish } else { Action::Run };
            // Report every error as `InvalidData`, because bipatch would mistake `UnexpectedEof` for the end of the
            // patch.
            let step = self.stream.process(input, buffer, action).map_err(invalid_data)?;
            self.package.consume(step.bytes_consumed);
            if step.bytes_produced > 0 || step.status == Status::StreamEnd {
                return Ok(step.bytes_produced);
            }
            if step.bytes_consumed == 0 {
                return Err(invalid_data("the package is truncated"));
            }
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use agent_core::digest::Digest;
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    /// These packages were compressed with the `xz` program. Existing releases must remain decodable.
    #[test]
    fn the_decoder_still_unpacks_a_fixed_sample_package_of_each_encoding() {
        let code = [&b"lictor\0\0\xe8\x10\0\0\0\0\0\0\x01\0\0\x94\x01\0\0\x94"[..], &b"lictor".repeat(8)].concat();
        for (encoding, package, content) in [
            (Encoding::Lzma2, "4ABHABpdADYaSI6LWGpPk4SerygBsV8pMNZj9r82MAAAAA==", &code[..]),
            (Encoding::Lzma2X86, "4ABHABpdADYaSI6LWGpPk4WBF6gBsV8pMNZj9r82MAAAAA==", &code[..]),
            (Encoding::Lzma2Arm64, "4ABHABtdADYaSI6LWGpPk4SerygTE18XriuXawn2sMYAAAA=", &code[..]),
            (Encoding::Delta, "4AAgABpdAG+sPBoBCAIFYIqCPFBdS8BbAsI/tOKvSgAAAA==", &b"version 2 (new) old"[..]),
        ] {
            let package = STANDARD.decode(package).unwrap();
            let mut out = Vec::new();
            unpack(file_with(&package), encoding, Some(file_with(b"version 1, old")), 100, &mut out).unwrap();
            assert_eq!(out, content, "{encoding:?}");
        }
        assert_eq!([Encoding::Lzma2, Encoding::Delta].map(dictionary_bytes), [4 << 20, 1 << 20]);
    }

    #[test]
    fn packing_selects_the_compression_filter_by_elf_architecture() {
        for (machine, expected) in [(0x3e, Encoding::Lzma2X86), (0xb7, Encoding::Lzma2Arm64), (0xf3, Encoding::Lzma2)] {
            let content = [&b"\x7fELF"[..], &[0; 14], &[machine, 0], &incompressible_bytes(200_001)].concat();
            let (encoding, package) = pack_whole_file(&content).unwrap();
            let mut out = Vec::new();
            unpack(file_with(&package), encoding, None, content.len() as u64, &mut out).unwrap();
            assert!(encoding == expected && out == content, "{expected:?}");
        }
        assert_eq!(unpack_bytes(&pack_whole_file(b"").unwrap().1, Encoding::Lzma2, None, 0).unwrap(), b"");
    }

    #[test]
    fn a_delta_unpacks_to_the_new_content_even_for_empty_or_identical_files() {
        let old = incompressible_bytes(200_000);
        let zeros = vec![0; 300_000];
        let edited = [&old[100_000..], &b"inserted"[..], &old[..90_000]].concat();
        let old_run = [&zeros[..], &old[..99]].concat();
        let new_run = [&zeros[5..], &old[..99]].concat();
        let cases: [(&[u8], &[u8]); 7] = [
            (b"", b""),
            (b"", b"new"),
            (b"old", b""),
            (b"a", b"b"),
            (&old, &old),
            (&old, &edited),
            (&old_run, &new_run),
        ];
        for (number, (base, content)) in cases.into_iter().enumerate() {
            let package = pack_delta(base, content).unwrap();
            assert!(package.len() < 1000, "case {number}: {} bytes", package.len());
            let unpacked = unpack_bytes(&package, Encoding::Delta, Some(base), content.len() as u64).unwrap();
            assert!(unpacked == content, "case {number}");
        }
    }

    #[test]
    fn a_truncated_or_oversized_package_is_an_error() {
        let base = incompressible_bytes(1000);
        let content = incompressible_bytes(1100);
        let delta = pack_delta(&base, &content).unwrap();
        assert!(unpack_bytes(&delta, Encoding::Delta, None, 1100).is_err());
        assert!(unpack_bytes(&delta, Encoding::Delta, Some(&base[..500]), 1100).is_err());
        assert!(unpack_bytes(&delta, Encoding::Unknown, Some(&base), 1100).is_err());
        for (encoding, package) in [pack_whole_file(&content).unwrap(), (Encoding::Delta, delta)] {
            for length in [0, 3, package.len() / 2, package.len() - 1] {
                assert!(
                    unpack_bytes(&package[..length], encoding, Some(&base), 1100).is_err(),
                    "{encoding:?} {length}"
                );
            }
            let mut out = Vec::new();
            let error = unpack(file_with(&package), encoding, Some(file_with(&base)), 1099, &mut out).unwrap_err();
            assert!(error.to_string().contains("more bytes") && out.len() <= 1099, "{error}");
        }
    }

    /// Returns incompressible bytes. A shorter result is a prefix of a longer one.
    fn incompressible_bytes(length: usize) -> Vec<u8> {
        (0_u32..).flat_map(|block| *Digest::of(&block.to_le_bytes()).as_bytes()).take(length).collect()
    }

    fn file_with(bytes: &[u8]) -> File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file
    }
}
