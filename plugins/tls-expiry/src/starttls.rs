//! Asks a server that starts in plain text to continue with TLS.

use std::io::{Read, Write};

use lictor_plugin::tcp::Bounded;
use lictor_plugin::{Result, anyhow, ensure};
use serde::Deserialize;

use crate::modern_handshake::describe_handshake_error;

/// The maximum number of characters that an error quotes from the server.
const QUOTED_CHARS_MAX: usize = 200;

/// An LDAP extended request for StartTLS, with message ID 1 (RFC 4511, section 4.14).
const LDAP_REQUEST: &[u8] = b"\x30\x1d\x02\x01\x01\x77\x18\x80\x161.3.6.1.4.1.1466.20037";

/// PostgreSQL's `SSLRequest`.
const POSTGRES_REQUEST: &[u8] = &[0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    Smtp,
    Imap,
    Pop3,
    Ftp,
    Ldap,
    Postgres,
}

/// Asks the server to switch to TLS. After a successful return, the server expects the TLS handshake.
pub fn request_tls(stream: &mut Bounded<impl Read + Write>, protocol: Protocol) -> Result<()> {
    // Each step is a command and the prefix of a successful reply. The first step sends nothing and reads the server's
    // greeting.
    let steps: &[(&str, &str)] = match protocol {
        Protocol::Smtp => &[("", "220"), ("EHLO lictor.invalid\r\n", "250"), ("STARTTLS\r\n", "220")],
        Protocol::Imap => &[("", "* OK"), ("a STARTTLS\r\n", "a OK")],
        Protocol::Pop3 => &[("", "+OK"), ("STLS\r\n", "+OK")],
        Protocol::Ftp => &[("", "220"), ("AUTH TLS\r\n", "234")],
        Protocol::Ldap => return request_ldap_tls(stream),
        Protocol::Postgres => {
            send(stream, POSTGRES_REQUEST)?;
            ensure!(receive(stream, 1)? == b"S", "the server does not offer TLS");
            return Ok(());
        }
    };
    for (command, expected) in steps {
        send(stream, command.as_bytes())?;
        let reply = read_reply(stream, !command.is_empty())?;
        let quoted: String = reply.chars().take(QUOTED_CHARS_MAX).collect();
        ensure!(reply.starts_with(expected), "the server replied {quoted:?} instead of {expected:?}");
    }
    Ok(())
}

/// Returns the last line of a reply.
fn read_reply(stream: &mut Bounded<impl Read + Write>, follows_command: bool) -> Result<String> {
    let mut line = read_line(stream)?;
    // IMAP can send untagged lines before the reply to a command.
    while follows_command && line.starts_with("* ") {
        line = read_line(stream)?;
    }
    // In SMTP and FTP, a code with a hyphen, such as `220-`, starts a multiline reply. The last line of that reply has
    // the same code without the hyphen.
    if line.get(3..4) == Some("-") {
        let code = line[..3].to_owned();
        while !line.starts_with(&code) || line.get(3..4) == Some("-") {
            line = read_line(stream)?;
        }
    }
    Ok(line)
}

/// Reads a line in any encoding.
fn read_line(stream: &mut Bounded<impl Read + Write>) -> Result<String> {
    let mut line = Vec::new();
    while line.last() != Some(&b'\n') {
        line.extend(receive(stream, 1)?);
    }
    Ok(String::from_utf8_lossy(&line).trim_end().to_owned())
}

fn request_ldap_tls(stream: &mut Bounded<impl Read + Write>) -> Result<()> {
    send(stream, LDAP_REQUEST)?;
    let length = read_ber_header(stream)?;
    let mut message = Bounded::new(std::io::Cursor::new(receive(stream, length)?), length);
    let id_length = read_ber_header(&mut message)?;
    receive(&mut message, id_length)?;
    // The extended response starts with its result code.
    read_ber_header(&mut message)?;
    let code_length = read_ber_header(&mut message)?;
    ensure!(receive(&mut message, code_length)? == [0], "the server does not offer TLS");
    Ok(())
}

/// Reads a tag and a length, and returns the length. Active Directory uses the long form even for short lengths.
fn read_ber_header(stream: &mut Bounded<impl Read + Write>) -> Result<usize> {
    match receive(stream, 2)?[1] {
        short @ 0..=0x7f => Ok(usize::from(short)),
        long @ 0x81..=0x84 => {
            let digits = receive(stream, usize::from(long & 0x7f))?;
            Ok(digits.iter().fold(0, |length, digit| length << 8 | usize::from(*digit)))
        }
        _ => Err(anyhow!("the server's response is not valid LDAP")),
    }
}

fn send(stream: &mut Bounded<impl Read + Write>, bytes: &[u8]) -> Result<()> {
    stream.write_all(bytes).map_err(|error| anyhow!(describe_handshake_error(&error)))
}

fn receive(stream: &mut Bounded<impl Read + Write>, length: usize) -> Result<Vec<u8>> {
    stream.exactly(length).map_err(|error| anyhow!(describe_handshake_error(&error)))
}

#[cfg(test)]
mod tests {
    use lictor_plugin::tcp::Script;

    use super::*;

    #[test]
    fn the_whole_starttls_reply_is_read_before_the_tls_handshake() {
        let cases: [(Protocol, &[u8]); 6] = [
            (Protocol::Smtp, b"220-mail\r\n220 ready\r\n250-mail\r\n250-STARTTLS\r\n250\r\n220 go\r\n"),
            (Protocol::Imap, b"* OK ready\r\n* CAPABILITY IMAP4rev1\r\na OK go\r\n"),
            (Protocol::Pop3, b"+OK\r\n+OK go\r\n"),
            (Protocol::Ftp, b"220-Gr\xfc\xdfe\r\n free text\r\n220 ready\r\n234 go\r\n"),
            (Protocol::Ldap, b"\x30\x84\0\0\0\x10\x02\x01\x01\x78\x84\0\0\0\x07\x0a\x01\0\x04\0\x04\0"),
            (Protocol::Postgres, b"S"),
        ];
        for (protocol, replies) in cases {
            let mut stream = Bounded::new(Script::new([replies, b"TLS"].concat()), 1000);
            request_tls(&mut stream, protocol).expect("the server accepts");
            assert_eq!(stream.exactly(3).expect("the rest"), b"TLS");
        }
    }

    #[test]
    fn a_refused_starttls_request_is_an_error() {
        let cases: [(Protocol, &[u8], &str); 4] = [
            (Protocol::Smtp, b"220 ready\r\n250 mail\r\n454 no TLS\r\n", "\"454 no TLS\""),
            (Protocol::Imap, b"* OK ready\r\n", "closed the connection"),
            (Protocol::Ldap, b"\x30\x0c\x02\x01\x01\x78\x07\x0a\x01\x02\x04\0\x04\0", "does not offer TLS"),
            (Protocol::Postgres, b"N", "does not offer TLS"),
        ];
        for (protocol, replies, expected) in cases {
            let error = request_tls(&mut Bounded::new(Script::new(replies), 1000), protocol).expect_err("a refusal");
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
