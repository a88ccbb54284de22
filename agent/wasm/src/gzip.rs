//! Support for gzip-compressed components. A component that contains an interpreter, such as CPython, fits into the
//! servers' plugin store only if it is compressed.

use std::borrow::Cow;
use std::io::Read;

use flate2::read::GzDecoder;

use crate::error::LoadError;
use crate::file_kind::FileKind;
use crate::load::{COMPONENT_BYTES_MAX, check_component_header};

/// Returns the component or module in `file`, which may be compressed. Compressed native code is rejected.
pub fn decompress(file: &[u8]) -> Result<Cow<'_, [u8]>, LoadError> {
    if FileKind::of(file) != FileKind::Compressed {
        return Ok(Cow::Borrowed(file));
    }
    let mut component = Vec::new();
    match GzDecoder::new(file).take(COMPONENT_BYTES_MAX + 1).read_to_end(&mut component) {
        Err(error) if error.kind() == std::io::ErrorKind::OutOfMemory => Err(LoadError::NoSystemMemory),
        Err(error) => Err(LoadError::NotAComponent(format!("the gzip file is damaged: {error}"))),
        Ok(_) if matches!(FileKind::of(&component), FileKind::Compressed | FileKind::Precompiled) => {
            Err(LoadError::NotAComponent("a gzip file must contain a .wasm file".to_owned()))
        }
        Ok(_) => check_component_header(&component).map(|()| Cow::Owned(component)),
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::read::GzEncoder;

    use super::*;

    const EMPTY_COMPONENT: &[u8] = b"\0asm\r\0\x01\0";

    fn compress(bytes: impl Read) -> Vec<u8> {
        let mut file = Vec::new();
        GzEncoder::new(bytes, Compression::fast()).read_to_end(&mut file).unwrap();
        file
    }

    #[test]
    fn decompressing_a_plugin_rejects_a_truncated_or_non_wasm_file() {
        let file = compress(EMPTY_COMPONENT);
        assert_eq!(decompress(&file).unwrap(), EMPTY_COMPONENT);

        for invalid in [&file[..file.len() - 1], &compress(&file[..]), &compress(&b"text"[..])] {
            assert!(matches!(decompress(invalid), Err(LoadError::NotAComponent(_))));
        }
    }

    #[test]
    fn the_size_limit_applies_to_the_decompressed_component() {
        let file = compress(EMPTY_COMPONENT.chain(std::io::repeat(0).take(COMPONENT_BYTES_MAX)));
        assert_eq!(decompress(&file).err(), Some(LoadError::TooLarge(COMPONENT_BYTES_MAX)));
    }
}
