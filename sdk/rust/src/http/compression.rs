//! Decompresses response bodies. Some devices store their pages compressed, and send them so to every client.

use std::io::Read;

use flate2::bufread::{DeflateDecoder, GzDecoder, ZlibDecoder};

use super::Response;
use crate::{Context, Result, bail, ensure, text};

/// The maximum number of encodings of one body.
const ENCODINGS_MAX: usize = 3;

/// Undoes the `Content-Encoding`, and removes the headers that describe the compressed body.
pub(super) fn decompress(response: &mut Response, bytes_max: usize) -> Result<()> {
    let listed = response.header_values("content-encoding").collect::<Vec<_>>().join(",").to_ascii_lowercase();
    // Some servers mistake this header for the charset.
    let is_plain = |name: &str| matches!(name, "" | "identity" | "none" | "utf-8" | "utf8" | "iso-8859-1");
    let encodings: Vec<_> = listed.rsplit(',').map(str::trim).filter(|name| !is_plain(name)).collect();
    if encodings.is_empty() || response.body.is_empty() {
        return Ok(());
    }
    ensure!(encodings.len() <= ENCODINGS_MAX, "the response is compressed more than {ENCODINGS_MAX} times");
    for encoding in encodings {
        match decode(encoding, &response.body, bytes_max) {
            Err(_) if is_mislabeled(encoding, &response.body) => {}
            body => response.body = body?,
        }
    }
    response.headers.retain(|(name, _)| name != "content-encoding" && name != "content-length");
    Ok(())
}

/// Whether a body that `encoding` does not decode is plain text. Only gzip has a signature, so other labels need more
/// evidence.
fn is_mislabeled(encoding: &str, body: &[u8]) -> bool {
    match encoding {
        "base64" => false,
        _ if text::Charset::from_label(encoding).is_ok() => true,
        "gzip" | "x-gzip" | "binary" | "8bit" => text::is_printable(body) || text::extends_ascii(body),
        _ => text::is_printable(body) || text::has_only_stray_bytes(body),
    }
}

fn decode(encoding: &str, mut input: &[u8], bytes_max: usize) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    // A gzip file can have several members, and padding after the last one.
    loop {
        let decoder: Box<dyn Read> = match encoding {
            "gzip" | "x-gzip" => Box::new(GzDecoder::new(&mut input)),
            "deflate" if has_zlib_header(input) => Box::new(ZlibDecoder::new(&mut input)),
            "deflate" => Box::new(DeflateDecoder::new(&mut input)),
            _ => bail!("the response has the Content-Encoding {encoding:.40}, but only gzip and deflate are supported"),
        };
        let read = decoder.take((bytes_max - body.len()).saturating_add(1) as u64).read_to_end(&mut body);
        read.ok().with_context(|| format!("the {encoding} data of the response is corrupt or incomplete"))?;
        ensure!(body.len() <= bytes_max, "the response is longer than {bytes_max} bytes after decompression");
        if input.iter().all(|byte| matches!(byte, 0 | b'\r' | b'\n')) {
            return Ok(body);
        }
    }
}

/// HTTP's `deflate` means the zlib format (RFC 1950), but some servers omit its header.
fn has_zlib_header(input: &[u8]) -> bool {
    input.first_chunk().is_some_and(|header| header[0] & 0x0f == 8 && u16::from_be_bytes(*header).is_multiple_of(31))
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::bufread::{DeflateEncoder, GzEncoder, ZlibEncoder};

    use super::*;

    #[test]
    fn text_with_a_stray_byte_is_read_under_any_label() {
        for label in ["windows-1252", "binary", "deflate", "br"] {
            assert!(is_mislabeled(label, b"air=4\xb0C"), "{label}");
        }
    }

    #[test]
    fn only_complete_data_within_the_limit_is_accepted() -> Result<()> {
        let (page, level) = (b"ALARM".repeat(100), Compression::fast());
        let encoders: [(_, &mut dyn Read); 3] = [
            ("gzip", &mut GzEncoder::new(&page[..], level)),
            ("deflate", &mut ZlibEncoder::new(&page[..], level)),
            ("deflate", &mut DeflateEncoder::new(&page[..], level)),
        ];
        for (encoding, encoder) in encoders {
            let mut data = Vec::new();
            encoder.read_to_end(&mut data)?;
            assert_eq!(decode(encoding, &data, 500)?, page);
            assert_eq!(decode(encoding, &[&data[..], &data, b"\r\n"].concat(), 1000)?, page.repeat(2));
            assert!(decode(encoding, &data, 499).is_err());
            assert!((1..data.len()).all(|length| decode(encoding, &data[..length], 500).is_err()), "{encoding}");
        }
        Ok(())
    }
}
