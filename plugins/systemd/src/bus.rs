//! A blocking D-Bus client. It uses zbus only to encode and decode messages, because a zbus connection cannot use a
//! plugin's socket.

use std::io::{Read, Write};

use findings::to_printable_line;
use lictor_plugin::{Context, Result, bail, ensure, tcp::Bounded};
use zbus::message::{Message, PrimaryHeader, Type};

/// The maximum number of bytes that one run reads. A systemd unit takes about 300 bytes.
const READ_BYTES_MAX: usize = 2 << 20;

/// The size of the fixed header at the start of a message. The header gives the length of the whole message.
const HEADER_BYTES: usize = 16;

/// An authenticated connection to a message bus.
pub struct Bus<S>(Bounded<S>);

impl<S: Read + Write> Bus<S> {
    /// Authenticates as the agent's user and registers with the bus.
    pub fn open(stream: S) -> Result<Bus<S>> {
        let mut stream = Bounded::new(stream, READ_BYTES_MAX);
        // Without a user ID in the request, the bus uses the credentials of the socket.
        stream.write_all(b"\0AUTH EXTERNAL\r\n")?;
        let mut reply = stream.line()?;
        if reply.trim_end() == "DATA" {
            stream.write_all(b"DATA\r\n")?;
            reply = stream.line()?;
        }
        ensure!(reply.starts_with("OK "), "authentication failed: {}", to_printable_line(&reply));
        stream.write_all(b"BEGIN\r\n")?;
        let hello = Message::method_call("/org/freedesktop/DBus", "Hello")
            .destination("org.freedesktop.DBus")
            .interface("org.freedesktop.DBus")
            .build(&())?;
        let mut bus = Bus(stream);
        bus.call(&hello)?;
        Ok(bus)
    }

    /// Sends a method call and returns its reply. Other messages are skipped.
    pub fn call(&mut self, call: &Message) -> Result<Message> {
        self.0.write_all(call.data())?;
        loop {
            let message = self.receive()?;
            let header = message.header();
            if header.reply_serial() != Some(call.primary_header().serial_num()) {
                continue;
            }
            match message.message_type() {
                Type::MethodReturn => return Ok(message.clone()),
                Type::Error => {
                    let name = header.error_name().map_or("error", |name| name.as_str());
                    let text: String = message.body().deserialize().unwrap_or_default();
                    bail!("{name}: {}", to_printable_line(&text));
                }
                _ => {}
            }
        }
    }

    fn receive(&mut self) -> Result<Message> {
        let mut bytes = self.0.exactly(HEADER_BYTES)?;
        let (_, length) = PrimaryHeader::parse_with_len(&bytes).context("invalid D-Bus message")?;
        bytes.extend(self.0.exactly(length.saturating_sub(HEADER_BYTES))?);
        Message::from_parts(
            bytes,
            #[cfg(unix)]
            &mut Vec::new(),
        )
        .context("invalid D-Bus message")
    }
}

#[cfg(test)]
mod tests {
    use lictor_plugin::tcp::Script;

    use super::*;

    #[test]
    fn invalid_replies_are_errors() {
        let cases: [(&[u8], &str); 4] = [
            (b"REJECTED EXTERNAL\r\n", "authentication failed: REJECTED EXTERNAL"),
            (b"DATA\r\nOK 1\r\nHTTP/1.1 400 Bad Request", "invalid D-Bus message"),
            (b"OK 1\r\nl\x02\x00\x01\x00\x00\x00\x04\x01\x00\x00\x00\x00\x00\x00\x00", "size limit"),
            (b"OK 1\r\nl\x02", "failed to fill whole buffer"),
        ];
        for (reply, expected) in cases {
            let error = Bus::open(Script::new(reply)).err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
