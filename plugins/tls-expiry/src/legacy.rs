//! Reads the certificates of a server that supports only old protocol versions or cipher suites.
//!
//! Up to TLS 1.2, a server sends its certificates before any encryption (RFC 5246, section 7.3). The check can
//! therefore offer cipher suites that it does not implement. It disconnects when the server starts waiting for the
//! client's key exchange message.

use std::io::{self, Read, Write};

use lictor_plugin::{Context, Result, bail};
use rustls::pki_types::ServerName;

use crate::{Handshake, HandshakeOutcome, modern_handshake};

const TLS_1_0: [u8; 2] = [3, 1];
const TLS_1_2: [u8; 2] = [3, 3];

const ALERT_RECORD: u8 = 21;
const HANDSHAKE_RECORD: u8 = 22;
const ALERT_LEVEL_WARNING: u8 = 1;

const CLIENT_HELLO: u8 = 1;
const SERVER_HELLO: u8 = 2;
const CERTIFICATE: u8 = 11;
const SERVER_HELLO_DONE: u8 = 14;

const SERVER_NAME_EXTENSION: u16 = 0;
const SUPPORTED_GROUPS_EXTENSION: u16 = 10;
const POINT_FORMATS_EXTENSION: u16 = 11;
const SIGNATURE_ALGORITHMS_EXTENSION: u16 = 13;

/// The suites that TLS 1.2 added.
const TLS_1_2_SUITES: &[u16] = &[
    0xc02b, 0xc02c, 0xc02f, 0xc030, 0xcca8, 0xcca9, 0xc0ac, 0xc0ae, // ECDHE with GCM, ChaCha20 or CCM
    0xc05c, 0xc05d, 0xc060, 0xc061, 0xc050, 0xc051, // ARIA
    0xc023, 0xc024, 0xc027, 0xc028, // ECDHE with CBC
    0x009c, 0x009d, 0xc09c, 0xc0a0, 0x003c, 0x003d, // RSA
    0x009e, 0x009f, 0x0067, 0x006b, // DHE
];

/// The cipher suites that are available from TLS 1.0 to TLS 1.2. They use AES, Camellia, 3DES, RC4 or DES.
const TLS_1_0_SUITES: &[u16] = &[
    0x002f, 0x0035, 0x0041, 0x0084, 0x000a, 0x0005, 0x0004, 0x0009, // RSA
    0xc009, 0xc00a, 0xc013, 0xc014, 0xc008, 0xc012, 0xc007, 0xc011, // ECDHE
    0x0033, 0x0039, 0x0016, 0x0032, 0x0038, 0x0013, // DHE
    0x00ff, // signals secure renegotiation, which some servers insist on
];

/// The elliptic curves that the client offers: X25519, P-256, P-384, P-521, three Brainpool curves, X448, secp256k1 and
/// P-224.
const SUPPORTED_GROUPS: &[u16] = &[29, 23, 24, 25, 26, 27, 28, 30, 22, 21];

/// The signature algorithms that the client offers: RSA and ECDSA (each with SHA-2 or SHA-1), RSA-PSS with both
/// kinds of key, EdDSA and DSA.
const SIGNATURE_ALGORITHMS: &[u16] = &[
    0x0401, 0x0501, 0x0601, 0x0201, 0x0403, 0x0503, 0x0603, 0x0203, 0x0804, 0x0805, 0x0806, 0x0809, 0x080a, 0x080b,
    0x0807, 0x0808, 0x0402, 0x0202,
];

/// Builds a `ClientHello` that allows every version up to TLS 1.2.
pub fn tls_1_2_hello(name: &ServerName<'_>) -> Vec<u8> {
    let extension = |kind: u16, body: &[u8]| [&kind.to_be_bytes()[..], &prefix_with_length(2, body)].concat();
    let mut extensions = Vec::new();
    if let ServerName::DnsName(name) = name {
        let entry = [&[0][..], &prefix_with_length(2, name.as_ref().trim_end_matches('.').as_bytes())].concat();
        extensions.extend(extension(SERVER_NAME_EXTENSION, &prefix_with_length(2, &entry)));
    }
    extensions.extend(extension(SUPPORTED_GROUPS_EXTENSION, &encode_u16_list(SUPPORTED_GROUPS)));
    extensions.extend(extension(POINT_FORMATS_EXTENSION, &prefix_with_length(1, &[0])));
    extensions.extend(extension(SIGNATURE_ALGORITHMS_EXTENSION, &encode_u16_list(SIGNATURE_ALGORITHMS)));
    hello(TLS_1_2, &[TLS_1_2_SUITES, TLS_1_0_SUITES].concat(), &prefix_with_length(2, &extensions))
}

/// Builds a TLS 1.0 `ClientHello`, for servers that disconnect when they see a newer version or any extension.
pub fn tls_1_0_hello() -> Vec<u8> {
    hello(TLS_1_0, TLS_1_0_SUITES, &[])
}

fn hello(version: [u8; 2], suites: &[u16], extensions: &[u8]) -> Vec<u8> {
    // No key is ever derived, so the random value can be constant.
    let random = [0x4c; 32];
    let no_session = [0];
    let no_compression = [1, 0];
    let body = [&version[..], &random, &no_session, &encode_u16_list(suites), &no_compression, extensions].concat();
    let message = [&[CLIENT_HELLO][..], &prefix_with_length(3, &body)].concat();
    [&[HANDSHAKE_RECORD][..], &TLS_1_0, &prefix_with_length(2, &message)].concat()
}

fn encode_u16_list(numbers: &[u16]) -> Vec<u8> {
    prefix_with_length(2, &numbers.iter().flat_map(|number| number.to_be_bytes()).collect::<Vec<_>>())
}

/// Prefixes `body` with its length, as a number of `width` bytes.
fn prefix_with_length(width: usize, body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32).to_be_bytes()[4 - width..], body].concat()
}

/// Reads a value with a 3-byte length prefix from the start of `bytes`. Returns the value and the remaining bytes.
fn split_length_prefixed_value(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&[high, middle, low], rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_be_bytes([0, high, middle, low]) as usize)
}

/// Sends `hello`, and reads the server's messages. Fails if they contain no certificates.
pub fn handshake(stream: &mut (impl Read + Write), hello: &[u8]) -> Result<Handshake> {
    stream.write_all(hello)?;
    let mut buffer = Vec::new();
    let mut chain = Vec::new();
    let mut version = "TLS";
    let ending = loop {
        match read_message(stream, &mut buffer) {
            Ok((SERVER_HELLO, body)) => version = version_name(&body)?,
            Ok((CERTIFICATE, body)) => chain = parse_chain(&body).context("the certificate list is malformed")?,
            Ok((SERVER_HELLO_DONE, _)) => break HandshakeOutcome::Legacy(version),
            Ok(_) => {}
            Err(error) => break HandshakeOutcome::Failed(modern_handshake::describe_handshake_error(&error)),
        }
    };
    if chain.is_empty() {
        bail!("the server presented no certificate");
    }
    Ok(Handshake { chain, ending })
}

fn version_name(server_hello: &[u8]) -> Result<&'static str> {
    match server_hello {
        [3, minor @ 0..=3, ..] => Ok(["SSL 3.0", "TLS 1.0", "TLS 1.1", "TLS 1.2"][usize::from(*minor)]),
        _ => bail!("the server chose an unknown protocol version"),
    }
}

fn parse_chain(message: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (mut list, _) = split_length_prefixed_value(message)?;
    let mut chain = Vec::new();
    while !list.is_empty() {
        let (certificate, rest) = split_length_prefixed_value(list)?;
        chain.push(certificate.to_vec());
        list = rest;
    }
    Some(chain)
}

/// Returns the type and the body of the next handshake message. A message can span several records, and a record can
/// contain several messages, so `buffer` keeps the unused bytes for the next call.
fn read_message(stream: &mut impl Read, buffer: &mut Vec<u8>) -> io::Result<(u8, Vec<u8>)> {
    loop {
        if let Some((&kind, rest)) = buffer.split_first()
            && let Some((body, rest)) = split_length_prefixed_value(rest)
        {
            let body = body.to_vec();
            let used = buffer.len() - rest.len();
            buffer.drain(..used);
            return Ok((kind, body));
        }
        let mut header = [0; 5];
        stream.read_exact(&mut header)?;
        let [kind @ (ALERT_RECORD | HANDSHAKE_RECORD), 3, _, high, low] = header else {
            return Err(io::Error::other("the server's response is not valid TLS"));
        };
        let mut record = vec![0; usize::from(u16::from_be_bytes([high, low]))];
        stream.read_exact(&mut record)?;
        match (kind, &record[..]) {
            (HANDSHAKE_RECORD, _) => buffer.extend(&record),
            // Ignore warning alerts, such as a warning about an unknown server name.
            (_, [ALERT_LEVEL_WARNING, _]) => {}
            _ => return Err(io::Error::other("the server sent a fatal alert")),
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_plugin::tcp::Script;

    use super::*;

    fn record(kind: u8, body: &[u8]) -> Vec<u8> {
        [&[kind][..], &TLS_1_0, &prefix_with_length(2, body)].concat()
    }

    /// Returns a warning alert, followed by a server hello and two certificates that are split into records of 5 bytes.
    fn hello_and_certificate_records() -> Vec<u8> {
        let list = prefix_with_length(3, &[prefix_with_length(3, b"leaf"), prefix_with_length(3, b"ca")].concat());
        let messages =
            [&[SERVER_HELLO][..], &prefix_with_length(3, &TLS_1_0), &[CERTIFICATE], &prefix_with_length(3, &list)]
                .concat();
        let records = messages.chunks(5).flat_map(|part| record(HANDSHAKE_RECORD, part));
        record(ALERT_RECORD, &[ALERT_LEVEL_WARNING, 112]).into_iter().chain(records).collect()
    }

    #[test]
    fn handshake_messages_split_across_tls_records_are_reassembled() {
        let done = record(HANDSHAKE_RECORD, &[SERVER_HELLO_DONE, 0, 0, 0]);
        let found =
            handshake(&mut Script::new([hello_and_certificate_records(), done].concat()), &[]).expect("a chain");
        assert_eq!(found.chain, [b"leaf".to_vec(), b"ca".to_vec()]);
        assert!(matches!(found.ending, HandshakeOutcome::Legacy("TLS 1.0")));
    }

    #[test]
    fn a_disconnect_is_an_error_unless_the_certificates_were_already_received() {
        let records = hello_and_certificate_records();
        for length in 0..records.len() {
            assert!(handshake(&mut Script::new(&records[..length]), &[]).is_err(), "{length}");
        }
        assert!(matches!(
            handshake(&mut Script::new(records), &[]).expect("a chain").ending,
            HandshakeOutcome::Failed(_)
        ));
    }
}
