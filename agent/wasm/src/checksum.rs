//! The checksum of a precompiled file. Without a checksum, wasmtime would execute damaged code, which crashes the
//! agent.
//!
//! The file is wasmtime's ELF image followed by the image's SHA-256. The files that lictor 0.7 compiled have no
//! checksum. To detect whether a file has one, this module computes the image's size from the ELF header: the
//! image ends with its section table.

use std::io::{self, Read, Write};

use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN, digest};

use crate::{COMPILED_BYTES_MAX, LoadError};

/// Adds the checksum to an image.
pub(crate) fn append_checksum(mut image: Vec<u8>) -> Vec<u8> {
    let checksum = digest(&SHA256, &image);
    image.extend_from_slice(checksum.as_ref());
    image
}

/// Returns the ELF image in a precompiled file, after verifying the checksum if the file has one.
pub(crate) fn verify(file: &[u8]) -> Result<&[u8], LoadError> {
    copy_image(&mut &file[..], &mut io::sink()).map(|size| &file[..size]).map_err(|_| LoadError::DamagedPrecompiled)
}

/// Copies the ELF image in a precompiled file, and returns its size. The copy is valid only if this succeeds.
pub(crate) fn copy_image(file: &mut dyn Read, out: &mut dyn Write) -> io::Result<usize> {
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, LoadError::DamagedPrecompiled);
    let (header, size) = read_header(file).ok_or_else(damaged)?;
    let mut file = header.chain(file);
    let mut hash = Context::new(&SHA256);
    let mut buffer = vec![0; 64 << 10];
    for start in (0..size).step_by(buffer.len()) {
        let length = buffer.len().min(size - start);
        file.read_exact(&mut buffer[..length])?;
        hash.update(&buffer[..length]);
        out.write_all(&buffer[..length])?;
    }
    let mut checksum = Vec::new();
    file.take(SHA256_OUTPUT_LEN as u64 + 1).read_to_end(&mut checksum)?;
    if checksum.is_empty() || checksum == hash.finish().as_ref() { Ok(size) } else { Err(damaged()) }
}

/// Reads the header of a 64-bit little-endian ELF image, and returns it with the image's size.
pub(crate) fn read_header(file: &mut dyn Read) -> Option<([u8; 64], usize)> {
    let mut header = [0; 64];
    file.read_exact(&mut header).ok()?;
    let half = |at: usize| usize::from(u16::from_le_bytes([header[at], header[at + 1]]));
    let table = usize::try_from(u64::from_le_bytes(*header[40..].first_chunk()?)).ok()?;
    let size = table.checked_add(half(58) * half(60)).filter(|size| *size as u64 <= COMPILED_BYTES_MAX)?;
    Some((header, size))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_detects_any_changed_byte() {
        let image = include_bytes!("../../../tests/cases/data/empty-48.1.cwasm");
        let file = append_checksum(image.to_vec());
        assert_eq!((verify(image), verify(&file)), (Ok(&image[..]), Ok(&image[..])));
        for at in (0..64).chain((64..file.len()).step_by(97)).chain([file.len() - 1]) {
            let mut damaged = file.clone();
            damaged[at] ^= 1;
            assert_eq!(verify(&damaged), Err(LoadError::DamagedPrecompiled), "byte {at}");
            assert!(at == image.len() || verify(&file[..at]).is_err(), "truncated at {at}");
        }
    }
}
