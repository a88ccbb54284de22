//! A session using PostgreSQL's frontend/backend protocol 3.0. A session reads at most `READ_BYTES_MAX` bytes in total,
//! and a message that would exceed this limit ends the session.

use std::io::{Read, Write};

use lictor_plugin::{Context, Result, bail, tcp};
use md5::{Digest, Md5};

use crate::{READ_BYTES_MAX, scram};

/// The `SSLRequest` message: its length and the code 80877103.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];

/// Asks the server to switch to TLS. Reads exactly one byte of the response, so that no unencrypted data can enter the
/// session.
pub fn request_tls(stream: &mut (impl Read + Write)) -> Result<()> {
    stream.write_all(&SSL_REQUEST)?;
    let mut answer = [0];
    match (stream.read(&mut answer)?, answer) {
        (0, _) => bail!("the server closed the connection"),
        (_, [b'S']) => Ok(()),
        (_, [b'N']) => bail!("the server does not offer TLS: set ssl = on in postgresql.conf"),
        (_, [b'E']) => bail!("the server rejected the connection: see its log"),
        _ => bail!("the server's response is not in the PostgreSQL protocol"),
    }
}

/// An authenticated session that is ready for a query.
pub struct Session<S> {
    stream: tcp::Bounded<S>,
}

impl<S: Read + Write> Session<S> {
    /// Logs in with the method that the server requests: trust, password, md5 or SCRAM-SHA-256.
    pub fn start(stream: S, user: &str, database: &str, password: Option<&str>) -> Result<Session<S>> {
        let mut session = Session { stream: tcp::Bounded::new(stream, READ_BYTES_MAX) };
        let mut body = 196_608_u32.to_be_bytes().to_vec();
        for word in ["user", user, "database", database, "application_name", "lictor"] {
            append_c_string(&mut body, word)?;
        }
        body.push(0);
        session.stream.write_all(&encode_message_length(&body))?;
        session.stream.write_all(&body)?;
        session.authenticate(user, password)?;
        session.read_until_ready_for_query(|_, _| Ok(()))?;
        Ok(session)
    }

    fn authenticate(&mut self, user: &str, password: Option<&str>) -> Result<()> {
        let secret = || password.context("the server requires a password: set password or password_env");
        loop {
            let body = self.receive_expected_message(b'R')?;
            let (kind, rest) =
                body.split_at_checked(4).context("the server sent a truncated authentication message")?;
            match u32::from_be_bytes([kind[0], kind[1], kind[2], kind[3]]) {
                0 => return Ok(()),
                3 => self.send_password(secret()?)?,
                5 => self.send_password(&md5_password_response(user, secret()?, rest))?,
                10 => self.authenticate_with_scram(secret()?, rest)?,
                other => bail!("the server requires authentication method {other}, which this check does not support"),
            }
        }
    }

    fn send_password(&mut self, password: &str) -> Result<()> {
        let mut body = Vec::new();
        append_c_string(&mut body, password)?;
        self.send(b'p', &body)
    }

    fn authenticate_with_scram(&mut self, password: &str, mechanisms: &[u8]) -> Result<()> {
        if !mechanisms.split(|byte| *byte == 0).any(|name| name == b"SCRAM-SHA-256") {
            bail!("the server does not offer SCRAM-SHA-256");
        }
        let exchange = scram::Exchange::begin();
        let first = exchange.client_first_message();
        let mut body = b"SCRAM-SHA-256\0".to_vec();
        body.extend((first.len() as u32).to_be_bytes());
        body.extend(first.as_bytes());
        self.send(b'p', &body)?;
        let challenge = self.receive_sasl_message(11)?;
        let (last, signature) = exchange.client_final_message(password, &challenge)?;
        self.send(b'p', last.as_bytes())?;
        if self.receive_sasl_message(12)?.trim_end() != format!("v={signature}") {
            bail!("could not authenticate the server: its SCRAM signature is invalid");
        }
        Ok(())
    }

    fn receive_sasl_message(&mut self, kind: u32) -> Result<String> {
        let body = self.receive_expected_message(b'R')?;
        let rest = body
            .strip_prefix(&kind.to_be_bytes()[..])
            .context("the server sent an unexpected authentication message")?;
        String::from_utf8(rest.to_vec()).context("an authentication message is not valid UTF-8")
    }

    /// Runs a query and returns the first column of the first row as text, or `None` if that value is null or there are
    /// no rows.
    pub fn query_first_value(&mut self, query: &str) -> Result<Option<String>> {
        let mut body = Vec::new();
        append_c_string(&mut body, query)?;
        self.send(b'Q', &body)?;
        let mut first = None;
        self.read_until_ready_for_query(|kind, body| {
            if kind == b'D' && first.is_none() {
                first = Some(first_column(body)?);
            }
            Ok(())
        })?;
        Ok(first.flatten())
    }

    /// Sends `Terminate`. It does not matter if the server has already closed the connection.
    pub fn end(mut self) {
        let _ = self.send(b'X', &[]);
    }

    fn read_until_ready_for_query(&mut self, mut each: impl FnMut(u8, &[u8]) -> Result<()>) -> Result<()> {
        loop {
            let (kind, body) = self.receive()?;
            if kind == b'Z' {
                return Ok(());
            }
            each(kind, &body)?;
        }
    }

    fn receive_expected_message(&mut self, wanted: u8) -> Result<Vec<u8>> {
        match self.receive()? {
            (kind, body) if kind == wanted => Ok(body),
            _ => bail!("the server's response is not in the PostgreSQL protocol"),
        }
    }

    /// Reads the next message. An `ErrorResponse` is returned as an error.
    fn receive(&mut self) -> Result<(u8, Vec<u8>)> {
        let head = self.stream.exactly(5)?;
        let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
        if !head[0].is_ascii_alphabetic() || !(4..READ_BYTES_MAX).contains(&length) {
            bail!("the server's response is not in the PostgreSQL protocol");
        }
        let body = self.stream.exactly(length - 4)?;
        if head[0] == b'E' {
            bail!("the server returned an error: {}", error_text(&body));
        }
        Ok((head[0], body))
    }

    fn send(&mut self, kind: u8, body: &[u8]) -> Result<()> {
        Ok(self.stream.write_all(&[&[kind][..], &encode_message_length(body), body].concat())?)
    }
}

fn encode_message_length(body: &[u8]) -> [u8; 4] {
    (body.len() as u32 + 4).to_be_bytes()
}

fn append_c_string(body: &mut Vec<u8>, word: &str) -> Result<()> {
    if word.contains('\0') {
        bail!("a config value contains a NUL byte");
    }
    body.extend(word.as_bytes());
    body.push(0);
    Ok(())
}

/// Returns the message (`M`) field of an `ErrorResponse`.
fn error_text(body: &[u8]) -> String {
    let fields = body.split(|byte| *byte == 0);
    let message = fields.filter_map(|field| field.strip_prefix(b"M")).next().unwrap_or(b"no error message");
    String::from_utf8_lossy(message).into_owned()
}

fn first_column(row: &[u8]) -> Result<Option<String>> {
    match row {
        [0, 0, ..] => Ok(None),
        [_, _, 0xff, 0xff, 0xff, 0xff, ..] => Ok(None),
        [_, _, a, b, c, d, rest @ ..] => {
            let length = u32::from_be_bytes([*a, *b, *c, *d]) as usize;
            let bytes = rest.get(..length).context("the server sent a truncated result row")?;
            Ok(Some(String::from_utf8_lossy(bytes).into_owned()))
        }
        _ => bail!("the server sent a truncated result row"),
    }
}

/// Computes the MD5 password response: `"md5" + hex(md5(hex(md5(password + user)) + salt))`.
fn md5_password_response(user: &str, password: &str, salt: &[u8]) -> String {
    let hex = |bytes: &[u8]| -> String { Md5::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect() };
    let inner = hex(format!("{password}{user}").as_bytes());
    format!("md5{}", hex(&[inner.as_bytes(), salt].concat()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_first_column_of_a_row() {
        let cases: [(&[u8], Option<Option<&str>>); 5] = [
            (&[0, 1, 0, 0, 0, 2, b'4', b'2'], Some(Some("42"))),
            (&[0, 1, 0xff, 0xff, 0xff, 0xff], Some(None)),
            (&[0, 0], Some(None)),
            (&[0, 1, 0, 0, 0, 9, b'4'], None),
            (&[0], None),
        ];
        for (row, expected) in cases {
            assert_eq!(first_column(row).ok(), expected.map(|value| value.map(str::to_owned)), "{row:?}");
        }
    }

    #[test]
    fn tls_starts_only_if_the_server_agrees() {
        for (answer, is_agreed) in [("S", true), ("N", false), ("E", false), ("", false), ("HTTP/1.1", false)] {
            assert_eq!(request_tls(&mut tcp::Script::new(answer)).is_ok(), is_agreed, "{answer:?}");
        }
    }

    #[test]
    fn non_postgres_responses_are_rejected() {
        for noise in [&[0xff; 64][..], b"HTTP/1.1 400 Bad Request\r\n\r\n"] {
            assert!(Session::start(tcp::Script::new(noise), "a", "a", None).is_err());
        }
    }
}
