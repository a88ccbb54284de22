//! The checksum of a precompiled file. Without a checksum, wasmtime would execute damaged code, which crashes the
//! agent.
//!
//! The file is wasmtime's ELF image followed by the image's SHA-256. lictor 0.7 ignores the checksum, and writes none
//! when it compiles a file. To detect whether a file has a checksum, this module computes the image's size from the ELF
//! header: the image ends with its section table.

use ring::digest::{SHA256, digest};

use crate::LoadError;

/// Adds the checksum to an image.
pub(crate) fn append_checksum(mut image: Vec<u8>) -> Vec<u8> {
    let checksum = digest(&SHA256, &image);
    image.extend_from_slice(checksum.as_ref());
    image
}

/// Returns the ELF image in a precompiled file, after verifying the checksum if the file has one.
pub(crate) fn verify(file: &[u8]) -> Result<&[u8], LoadError> {
    match elf_image_size(file).and_then(|size| file.split_at_checked(size)) {
        Some((image, checksum)) if checksum.is_empty() || checksum == digest(&SHA256, image).as_ref() => Ok(image),
        _ => Err(LoadError::DamagedPrecompiled),
    }
}

/// Returns the size of a 64-bit little-endian ELF image, which ends with its section table.
fn elf_image_size(file: &[u8]) -> Option<usize> {
    let half = |at: usize| Some(usize::from(u16::from_le_bytes(*file.get(at..)?.first_chunk()?)));
    let table = usize::try_from(u64::from_le_bytes(*file.get(40..)?.first_chunk()?)).ok()?;
    table.checked_add(half(58)? * half(60)?)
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
