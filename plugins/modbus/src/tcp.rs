//! Modbus TCP. A gateway may forward a late response to the next client, so responses are matched with their requests.

use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, Read, Write};
use std::time::Duration;

use lictor_plugin::{Channel, Context, Result, bail, gateway, tls};
use rmodbus::client::ModbusRequest;

use crate::request::{DeviceLink, RegisterSpan, TimedReader};

/// The maximum number of stray responses (responses to other requests) to skip.
const STRAY_RESPONSES_MAX: usize = 16;

/// A connection to one unit of a device or gateway.
pub struct Connection {
    channel: Channel,
    address: String,
    codec: ModbusRequest,
    timeout: Duration,
}

impl Connection {
    /// Connects to the device. If `wait` is set, first waits up to that long for other checks to close their
    /// connections to the device.
    pub fn open(address: &str, unit: u8, wait: Option<Duration>, timeout: Duration) -> Result<Connection> {
        let channel = match wait {
            Some(wait) => gateway::connect(address, wait, timeout)?,
            None => tls::connect_plain(address, timeout)?,
        };
        // Start with a random transaction ID. A gateway may forward a late response that was meant for its previous
        // client, and that response must not match this client's request.
        let codec = ModbusRequest::new_tcp_udp(unit, RandomState::new().hash_one(0) as u16);
        Ok(Connection { channel, address: address.to_owned(), codec, timeout })
    }
}

impl DeviceLink for Connection {
    fn exchange(&mut self, span: RegisterSpan) -> Result<Vec<u8>> {
        let Connection { channel, address, codec, timeout } = self;
        let unit = codec.unit_id;
        codec.tr_id = codec.tr_id.wrapping_add(1);
        channel.set_timeout(*timeout);
        channel.write_all(&span.encode_request(codec)?).with_context(|| format!("could not send to {address}"))?;
        match read_response(&mut TimedReader::new(channel, *timeout), codec.tr_id, unit) {
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                bail!("unit {unit} at {address} did not respond within {} s", timeout.as_secs_f64())
            }
            response => response.with_context(|| format!("could not read unit {unit} at {address}")),
        }
    }
}

/// Reads the response to a request, and returns it without its header.
fn read_response(stream: &mut impl Read, transaction: u16, unit: u8) -> io::Result<Vec<u8>> {
    // Only unit IDs from 1 to 247 identify a device. A device that is not a gateway ignores the requested unit ID, and
    // may respond with 0 or 255.
    let names_one_device = |unit: u8| (1..=247).contains(&unit);
    for _ in 0..=STRAY_RESPONSES_MAX {
        let mut header = [0; 7];
        stream.read_exact(&mut header)?;
        // Some devices send a spare byte after a response, which then precedes the next.
        if header[..2] != transaction.to_be_bytes()
            && header[1..3] == transaction.to_be_bytes()
            && header[3..6] == [0; 3]
        {
            header.rotate_left(1);
            stream.read_exact(&mut header[6..])?;
        }
        let [id_high, id_low, 0, 0, 0, length @ 3..=254, sender] = header else {
            return Err(io::Error::other("the device's response is not Modbus TCP"));
        };
        let mut response = vec![0; usize::from(length) - 1];
        stream.read_exact(&mut response)?;
        let is_from_other_unit = sender != unit && names_one_device(sender) && names_one_device(unit);
        if [id_high, id_low] == transaction.to_be_bytes() && !is_from_other_unit {
            return Ok(response);
        }
    }
    Err(io::Error::other("the device responds only to other requests"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(transaction: u8, unit: u8, value: u8) -> [u8; 11] {
        [0, transaction, 0, 0, 0, 5, unit, 3, 2, 0, value]
    }

    #[test]
    fn a_response_is_skipped_if_it_has_the_wrong_transaction_id_or_unit_id() {
        let bytes = [response(8, 1, 10), response(9, 2, 20), response(9, 1, 30)].concat();
        assert_eq!(read_response(&mut &bytes[..], 9, 1).unwrap(), [3, 2, 0, 30]);
        assert_eq!(read_response(&mut &response(9, 255, 40)[..], 9, 1).unwrap(), [3, 2, 0, 40]);
    }

    #[test]
    fn a_spare_byte_after_the_previous_response_is_skipped() {
        let stream = [0xff, 0x12, 0x34, 0, 0, 0, 5, 1, 3, 2, 0, 7];
        assert_eq!(read_response(&mut &stream[..], 0x1234, 1).unwrap(), [3, 2, 0, 7]);
    }
}
