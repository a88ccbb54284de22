//! RPC framing and message reassembly.
//!
//! Each side starts with [`PREAMBLE`], followed by frames: `[body length][kind][request ID][body]`. The frames of a
//! large message are interleaved with others, so small messages do not wait behind it. The parser does no I/O and
//! allocates only for bytes received.

use super::frame::FrameError;

/// The version of the protocol after the preamble. Version 1 used HTTP/2 streams.
pub(crate) const PROTOCOL_VERSION: u8 = 2;

/// The first bytes of a connection, in both directions. The last byte is the version.
pub const PREAMBLE: [u8; 8] = [b'l', b'i', b'c', b't', b'o', b'r', b'\n', PROTOCOL_VERSION];

/// The maximum size of a frame body, in bytes.
pub const BODY_BYTES_MAX: usize = 64 << 10;

/// The maximum size of a message that is never split or held back, in bytes.
pub(super) const SMALL_MESSAGE_BYTES_MAX: usize = 16 << 10;

/// The size of bulk frames on the slowest link, in bytes.
pub(super) const BULK_FRAME_BYTES_MIN: usize = 4 << 10;

/// A pong with at least this ID is a receipt, and the excess is the total size of the bulk frames that have arrived.
/// Every ping has this ID, because version 0.11 confirms bulk frames only after such a ping.
pub(super) const RECEIPT_ID: u64 = 1;

/// The size of a frame header, in bytes.
pub const HEADER_BYTES: usize = 13;

/// The size of the length prefix of a multi-frame message, in bytes.
pub(crate) const LENGTH_PREFIX_BYTES: usize = 4;

/// The type of a frame. New values must be appended at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// A complete request or response.
    Whole = 1,
    /// The first frame of a multi-frame message: its 4-byte length, then its first bytes.
    Begin = 2,
    /// A continuation of a multi-frame message.
    More = 3,
    /// The head of a response with a streamed payload. The stream has no time limit.
    Stream = 4,
    /// A chunk of a streamed payload.
    Chunk = 5,
    /// The end of a streamed payload.
    End = 6,
    /// Flow control: the receiver has capacity for another chunk.
    Credit = 7,
    /// The caller has canceled the request.
    Cancel = 8,
    /// The server accepts no further requests.
    Closing = 9,
    /// The request arrived after `Closing` and was not processed.
    Unprocessed = 10,
    /// A keep-alive request, which the peer answers with [`FrameKind::Pong`].
    Ping = 11,
    /// The response to a ping, or a receipt for data.
    Pong = 12,
}

impl FrameKind {
    /// Whether a frame with a body of `size` bytes is paced by its sender, and confirmed by its receiver.
    pub(super) fn is_bulk(self, size: usize) -> bool {
        match self {
            FrameKind::Begin | FrameKind::More => true,
            FrameKind::Whole => size > SMALL_MESSAGE_BYTES_MAX,
            FrameKind::Chunk => size >= BULK_FRAME_BYTES_MIN,
            _ => false,
        }
    }

    fn of(byte: u8) -> Option<FrameKind> {
        let kinds = [
            FrameKind::Whole,
            FrameKind::Begin,
            FrameKind::More,
            FrameKind::Stream,
            FrameKind::Chunk,
            FrameKind::End,
            FrameKind::Credit,
            FrameKind::Cancel,
            FrameKind::Closing,
            FrameKind::Unprocessed,
            FrameKind::Ping,
            FrameKind::Pong,
        ];
        kinds.get(usize::from(byte).checked_sub(1)?).copied()
    }
}

/// A frame that borrows from the read buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The frame type.
    pub kind: FrameKind,
    /// The request ID; zero for connection-level frames.
    pub id: u64,
    /// The frame body.
    pub body: &'a [u8],
}

/// Encodes the header for a body of `size` bytes, which is at most [`BODY_BYTES_MAX`].
pub fn encode_header(kind: FrameKind, id: u64, size: usize) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..4]
        .copy_from_slice(&u32::try_from(size).expect("the frame size limit fits the length field").to_be_bytes());
    header[4] = kind as u8;
    header[5..].copy_from_slice(&id.to_be_bytes());
    header
}

/// Validates the preamble at the start of a connection. Returns `None` if more bytes are needed.
///
/// # Errors
/// The peer uses another protocol or version.
pub fn check_preamble(bytes: &[u8]) -> Result<Option<()>, FrameError> {
    let magic = &PREAMBLE[..7];
    let version = bytes.get(7);
    if !bytes.iter().zip(magic).all(|(byte, expected)| byte == expected) {
        // A TLS handshake record starts with these bytes.
        return Err(if bytes.starts_with(&[0x16, 0x03]) { FrameError::UnexpectedTls } else { FrameError::Foreign });
    }
    match version {
        None => Ok(None),
        Some(&PROTOCOL_VERSION) => Ok(Some(())),
        Some(&other) => Err(FrameError::Version(other)),
    }
}

/// Parses the first frame of `bytes`. Returns the frame and its length including the header, or `None` if the frame is
/// incomplete.
///
/// # Errors
/// The body exceeds `body_max` bytes, or the frame type is unknown.
pub fn parse(bytes: &[u8], body_max: usize) -> Result<Option<(Frame<'_>, usize)>, FrameError> {
    let Some((header, rest)) = bytes.split_first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let [size @ .., _, _, _, _, _, _, _, _, _] = *header;
    let [_, _, _, _, kind, id @ ..] = *header;
    let size = usize::try_from(u32::from_be_bytes(size)).unwrap_or(usize::MAX);
    if size > body_max {
        return Err(FrameError::TooLarge(body_max));
    }
    let kind = FrameKind::of(kind)
        .ok_or_else(|| FrameError::Damaged(format!("received an RPC message of unknown type {kind}")))?;
    let Some(body) = rest.get(..size) else { return Ok(None) };
    Ok(Some((Frame { kind, id: u64::from_be_bytes(id), body }, HEADER_BYTES + size)))
}

/// A partially received multi-frame message.
#[derive(Debug)]
pub struct PartialMessage {
    size: usize,
    bytes: Vec<u8>,
}

impl PartialMessage {
    /// Reads the total message length from the body of a [`FrameKind::Begin`] frame.
    ///
    /// # Errors
    /// The length is missing or exceeds `max` bytes, or the message is so small that it must be sent as a single frame.
    pub fn parse_declared_length(body: &[u8], max: usize) -> Result<usize, FrameError> {
        let Some((size, _)) = body.split_first_chunk::<LENGTH_PREFIX_BYTES>() else {
            return Err(FrameError::Damaged("received a malformed RPC message (its length is missing)".to_owned()));
        };
        match usize::try_from(u32::from_be_bytes(*size)).unwrap_or(usize::MAX) {
            // Reject a small message that is split into several frames. Each partial message is charged to the memory
            // budget by its declared length. With tiny lengths, a peer could start a huge number of partial messages
            // and still stay within the budget.
            ..=SMALL_MESSAGE_BYTES_MAX => Err(FrameError::Damaged(
                "received a malformed RPC message (invalid length for a multipart message)".to_owned(),
            )),
            size if size > max => Err(FrameError::TooLarge(max)),
            size => Ok(size),
        }
    }

    /// Starts a message from the body of a [`FrameKind::Begin`] frame.
    ///
    /// # Errors
    /// Returns the errors of [`PartialMessage::parse_declared_length`] and [`PartialMessage::add`].
    pub fn begin(body: &[u8], max: usize) -> Result<PartialMessage, FrameError> {
        let mut partial = PartialMessage { size: PartialMessage::parse_declared_length(body, max)?, bytes: Vec::new() };
        partial.add(&body[LENGTH_PREFIX_BYTES..])?;
        Ok(partial)
    }

    /// Adds the body of a [`FrameKind::More`].
    ///
    /// # Errors
    /// The data exceeds the declared length.
    pub fn add(&mut self, body: &[u8]) -> Result<(), FrameError> {
        if body.len() > self.size - self.bytes.len() {
            return Err(FrameError::Damaged(
                "received a malformed RPC message (longer than its declared length)".to_owned(),
            ));
        }
        if self.bytes.capacity() - self.bytes.len() < body.len() {
            // Double the capacity, up to the declared length.
            let more = self.bytes.len().max(body.len()).min(self.size - self.bytes.len());
            self.bytes.reserve_exact(more);
        }
        self.bytes.extend_from_slice(body);
        Ok(())
    }

    /// Whether the message is complete.
    pub fn is_complete(&self) -> bool {
        self.bytes.len() == self.size
    }

    /// Returns the bytes received.
    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_frame_encoding_is_stable() {
        let bytes = [encode_header(FrameKind::Cancel, 0x0102, 2).as_slice(), b"ab"].concat();
        assert_eq!(bytes, b"\0\0\0\x02\x08\0\0\0\0\0\0\x01\x02ab");
        assert_eq!(parse(&bytes, 2), Ok(Some((Frame { kind: FrameKind::Cancel, id: 0x0102, body: b"ab" }, 15))));
    }

    #[test]
    fn an_incomplete_frame_is_an_error_only_if_its_header_is_invalid() {
        let bytes = [encode_header(FrameKind::Whole, 1, 3).as_slice(), b"abc"].concat();
        assert!((0..bytes.len()).all(|size| parse(&bytes[..size], 3) == Ok(None)));
        assert_eq!(parse(&bytes[..HEADER_BYTES], 2), Err(FrameError::TooLarge(2)));
        for kind in [0, 13, 255] {
            let unknown = [&bytes[..4], &[kind], &bytes[5..]].concat();
            assert!(matches!(parse(&unknown, 3), Err(FrameError::Damaged(_))), "{kind}");
        }
    }

    #[test]
    fn a_preamble_with_the_wrong_protocol_or_version_is_rejected_immediately() {
        assert_eq!(check_preamble(b""), Ok(None));
        assert_eq!(check_preamble(&PREAMBLE[..7]), Ok(None));
        assert_eq!(check_preamble(&PREAMBLE), Ok(Some(())));
        assert_eq!(check_preamble(b"lictor\n\x03"), Err(FrameError::Version(3)));
        assert_eq!(check_preamble(&[0x16, 0x03, 0x01]), Err(FrameError::UnexpectedTls));
        assert_eq!(check_preamble(b"P"), Err(FrameError::Foreign));
    }

    #[test]
    fn a_large_message_is_reassembled_up_to_its_declared_length() {
        let size = BODY_BYTES_MAX + 3;
        let begin = |size: usize| [u32::try_from(size).unwrap().to_be_bytes().as_slice(), b"ab"].concat();
        let mut partial = PartialMessage::begin(&begin(size), size).unwrap();
        partial.add(&[b'c'; BODY_BYTES_MAX]).unwrap();
        assert!(!partial.is_complete() && partial.add(b"ef").is_err());
        partial.add(b"e").unwrap();
        assert!(partial.is_complete());
        assert_eq!(partial.into_bytes().len(), size);
        assert_eq!(PartialMessage::begin(&begin(size), size - 1).unwrap_err(), FrameError::TooLarge(size - 1));
        assert!(
            PartialMessage::begin(b"\0\0\0", size).is_err()
                && PartialMessage::begin(&begin(SMALL_MESSAGE_BYTES_MAX), size).is_err()
        );
    }
}
