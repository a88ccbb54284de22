//! A precompiled file from a trusted source. Its code can be copied without being in memory all at once.

use std::borrow::Cow;
use std::io::{self, Read, Write};

use bytes::Bytes;
use flate2::read::DeflateDecoder;

use crate::{LoadError, checksum, previous_engine};

pub(crate) struct PrecompiledFile {
    pub(crate) bytes: Bytes,
    /// The variants in a release are compressed with DEFLATE.
    pub(crate) is_deflated: bool,
}

impl PrecompiledFile {
    fn reader(&self) -> Box<dyn Read + '_> {
        if self.is_deflated { Box::new(DeflateDecoder::new(&self.bytes[..])) } else { Box::new(&self.bytes[..]) }
    }

    /// Whether the code must be converted, so that a copy of it cannot be mapped.
    pub(crate) fn is_from_previous_engine(&self) -> bool {
        previous_engine::has_compiled(&mut self.reader())
    }

    /// The size of the code, or `None` if the file is damaged.
    pub(crate) fn image_size(&self) -> Option<u64> {
        checksum::read_header(&mut self.reader()).map(|(_, size)| size as u64)
    }

    /// Copies the code. The copy is valid only if this succeeds.
    pub(crate) fn copy_image(&self, out: &mut dyn Write) -> io::Result<()> {
        checksum::copy_image(&mut self.reader(), out).map(drop)
    }

    /// Returns the verified code, in the layout of this engine.
    pub(crate) fn image(&self) -> Result<Cow<'_, [u8]>, LoadError> {
        to_current_layout(self.verified_image()?)
    }

    fn verified_image(&self) -> Result<Cow<'_, [u8]>, LoadError> {
        if !self.is_deflated {
            return checksum::verify(&self.bytes).map(Cow::Borrowed);
        }
        let mut image = Vec::new();
        let size = self.image_size().ok_or(LoadError::DamagedPrecompiled)?;
        image.try_reserve_exact(size as usize).map_err(|_| LoadError::NoSystemMemory)?;
        self.copy_image(&mut image).map_err(|_| LoadError::DamagedPrecompiled)?;
        Ok(Cow::Owned(image))
    }
}

/// Converts verified code if it is from the previous engine.
pub(crate) fn to_current_layout(image: Cow<'_, [u8]>) -> Result<Cow<'_, [u8]>, LoadError> {
    if !previous_engine::has_compiled(&mut &image[..]) {
        return Ok(image);
    }
    let unknown = || LoadError::IncompatiblePrecompiled("its layout is unknown".to_owned());
    previous_engine::convert(image.into_owned()).map(Cow::Owned).ok_or_else(unknown)
}
