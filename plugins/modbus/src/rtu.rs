//! Modbus RTU on a serial port, as in Modbus over Serial Line V1.02. The agent gives the port to one check at a time.

use std::io::{ErrorKind, Read, Write};
use std::time::{Duration, Instant};

use lictor_plugin::serial::{self, Settings};
use lictor_plugin::{Channel, Context, Result, ensure};
use rmodbus::ModbusProto;
use rmodbus::client::ModbusRequest;
use serde::Deserialize;

use crate::request::{DeviceLink, RegisterSpan, TimedReader};

const CORRUPT_RESPONSE_MESSAGE: &str = "the response is corrupt: check the baud rate, parity and wiring";

/// A serial port and its line settings.
#[derive(Deserialize)]
#[serde(default)]
pub struct SerialLine {
    port: String,
    baud: u32,
    parity: Parity,
    stop_bits: u8,
    timeout_seconds: f64,
    wait_seconds: f64,
}

impl Default for SerialLine {
    fn default() -> SerialLine {
        SerialLine {
            port: String::new(),
            baud: 19_200,
            parity: Parity::Even,
            stop_bits: 1,
            timeout_seconds: 1.0,
            wait_seconds: 5.0,
        }
    }
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Parity {
    None,
    Even,
    Odd,
}

/// A serial port that this check has opened for its exclusive use, to send requests to one Modbus unit.
pub struct Bus {
    port: Channel,
    path: String,
    baud: u32,
    codec: ModbusRequest,
    timeout: Duration,
}

impl Bus {
    /// Waits for the port to become free, and opens it.
    pub fn open(line: &SerialLine, unit: u8) -> Result<Bus> {
        ensure!(
            unit != 0,
            "unit 0 is the broadcast address of Modbus RTU and never responds: set unit to the device's ID"
        );
        let parity = match line.parity {
            Parity::None => serial::Parity::None,
            Parity::Even => serial::Parity::Even,
            Parity::Odd => serial::Parity::Odd,
        };
        let settings = Settings { baud: line.baud, data_bits: 8, parity, stop_bits: line.stop_bits };
        let timeout = Duration::try_from_secs_f64(line.timeout_seconds)?;
        let port = serial::open(&line.port, settings, Duration::try_from_secs_f64(line.wait_seconds)?)?;
        let codec = ModbusRequest::new(unit, ModbusProto::Rtu);
        Ok(Bus { port, path: line.port.clone(), baud: line.baud, codec, timeout })
    }
}

impl DeviceLink for Bus {
    fn exchange(&mut self, span: RegisterSpan) -> Result<Vec<u8>> {
        let Bus { port, path, baud, codec, timeout } = self;
        let unit = codec.unit_id;
        wait_for_silence(port, *baud, *timeout).with_context(|| format!("could not send on {path}"))?;
        port.set_timeout(*timeout);
        port.write_all(&span.encode_request(codec)?).with_context(|| format!("could not send on {path}"))?;
        let reply = read_reply(&mut TimedReader::new(port, *timeout), codec)
            .with_context(|| format!("could not read unit {unit} on {path}"))?;
        reply.with_context(|| format!("unit {unit} on {path} did not respond within {} s", timeout.as_secs_f64()))
    }
}

/// Waits until the bus is silent. Frames must be separated by a silence of 3.5 character times, and another check may
/// have just used the bus.
fn wait_for_silence(port: &mut Channel, baud: u32, timeout: Duration) -> Result<()> {
    let gap = Duration::from_secs_f64(3.5 * 11.0 / f64::from(baud)).max(Duration::from_micros(1750));
    port.set_timeout(gap);
    let started = Instant::now();
    loop {
        match port.read(&mut [0; 256]) {
            Err(error) if error.kind() == ErrorKind::TimedOut => return Ok(()),
            read => ensure!(read? > 0, "the port was disconnected"),
        }
        ensure!(started.elapsed() < timeout, "the bus is never idle: check for noise or a second Modbus client");
    }
}

/// Reads the reply to a request, skipping late replies from other units. Returns `None` after a timeout.
fn read_reply(port: &mut impl Read, codec: &ModbusRequest) -> Result<Option<Vec<u8>>> {
    loop {
        let mut frame = vec![0; 3];
        match port.read_exact(&mut frame[..1]) {
            Err(error) if error.kind() == ErrorKind::TimedOut => return Ok(None),
            read => read?,
        }
        // An RS-485 driver often sends a spare byte when it switches on. No unit has these IDs.
        if matches!(frame[0], 0x00 | 0xff) && frame[0] != codec.unit_id {
            continue;
        }
        port.read_exact(&mut frame[1..]).context(CORRUPT_RESPONSE_MESSAGE)?;
        let length =
            rmodbus::guess_response_frame_len(&frame, ModbusProto::Rtu).ok().context(CORRUPT_RESPONSE_MESSAGE)?;
        frame.resize(usize::from(length), 0);
        port.read_exact(&mut frame[3..]).context(CORRUPT_RESPONSE_MESSAGE)?;
        // Check only the CRC here. The caller interprets Modbus exceptions, as it does for Modbus TCP.
        ensure!(
            codec.parse_ok(&frame) != Err(rmodbus::ErrorKind::FrameCRCError),
            "{CORRUPT_RESPONSE_MESSAGE}: wrong CRC"
        );
        if frame[0] == codec.unit_id {
            return Ok(Some(frame[1..frame.len() - 2].to_vec()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reply in which unit 1 returns the value 7.
    const REPLY: [u8; 7] = [1, 3, 2, 0, 7, 0xf9, 0x86];

    fn read_reply_from(mut bytes: &[u8]) -> Result<Option<Vec<u8>>> {
        let mut codec = ModbusRequest::new(1, ModbusProto::Rtu);
        codec.generate_get_holdings(0, 1, &mut Vec::new()).unwrap();
        read_reply(&mut bytes, &codec)
    }

    #[test]
    fn a_late_reply_from_another_device_is_skipped() {
        let late = [2, 3, 2, 0, 0, 0xfc, 0x44];
        assert_eq!(read_reply_from(&[late, REPLY].concat()).unwrap(), Some(vec![3, 2, 0, 7]));
    }

    #[test]
    fn every_truncated_or_changed_reply_is_rejected() {
        for position in 0..REPLY.len() {
            assert!(read_reply_from(&REPLY[..position]).is_err(), "{position} bytes");
            for change in 1..=u8::MAX {
                let mut reply = REPLY;
                reply[position] ^= change;
                assert!(read_reply_from(&reply).is_err(), "{reply:?}");
            }
        }
    }
}
