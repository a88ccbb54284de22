//! Read requests and their responses, on any link. Function and exception codes are those of the Modbus Application
//! Protocol V1.1b3.

use std::fmt;
use std::io::{self, ErrorKind, Read};
use std::time::{Duration, Instant};

use lictor_plugin::{Channel, Result, bail};
use rmodbus::client::ModbusRequest;
use serde::Deserialize;

/// The maximum number of registers in one response.
const RESPONSE_REGISTERS_MAX: u32 = 125;

/// A table of a device. The discriminant is the function code that reads the table.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd)]
#[serde(rename_all = "lowercase")]
pub enum Table {
    Coil = 1,
    Discrete = 2,
    #[default]
    Holding = 3,
    Input = 4,
}

impl Table {
    /// Whether the entries are single bits instead of registers.
    pub fn holds_bits(self) -> bool {
        matches!(self, Table::Coil | Table::Discrete)
    }
}

/// A range of consecutive registers or bits in one of a device's Modbus tables.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct RegisterSpan {
    pub table: Table,
    pub first: u16,
    pub count: u16,
}

impl RegisterSpan {
    /// Returns the number of the first register or bit after this span.
    pub fn end(self) -> u32 {
        u32::from(self.first) + u32::from(self.count)
    }

    fn contains(self, other: RegisterSpan) -> bool {
        self.table == other.table && self.first <= other.first && other.end() <= self.end()
    }

    /// Encodes the request that reads this span.
    pub fn encode_request(self, codec: &mut ModbusRequest) -> Result<Vec<u8>> {
        let mut frame = Vec::new();
        match self.table {
            Table::Coil => codec.generate_get_coils(self.first, self.count, &mut frame)?,
            Table::Discrete => codec.generate_get_discretes(self.first, self.count, &mut frame)?,
            Table::Holding => codec.generate_get_holdings(self.first, self.count, &mut frame)?,
            Table::Input => codec.generate_get_inputs(self.first, self.count, &mut frame)?,
        }
        Ok(frame)
    }
}

/// A connection to one unit.
pub trait DeviceLink {
    /// Requests the registers or bits in `span`, and returns the function code and the data of the response.
    fn exchange(&mut self, span: RegisterSpan) -> Result<Vec<u8>>;
}

/// Pauses before each request, for a device that ignores one just after it has accepted a connection or responded.
pub struct PausingLink {
    pub link: Box<dyn DeviceLink>,
    pub pause: Duration,
}

impl DeviceLink for PausingLink {
    fn exchange(&mut self, span: RegisterSpan) -> Result<Vec<u8>> {
        std::thread::sleep(self.pause);
        self.link.exchange(span)
    }
}

/// The exception code with which a device has rejected a request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rejection(u8);

impl Rejection {
    /// Whether the rejection concerns only this request, so that other requests to the device may still succeed.
    fn allows_further_requests(self) -> bool {
        (1..=4).contains(&self.0)
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = match self.0 {
            1 => "unsupported function code",
            2 => "no such register",
            3 => "unsupported register count",
            4 => "device failure",
            6 => "device busy",
            10 | 11 => "the device behind the gateway does not respond",
            other => &format!("exception {other}"),
        };
        write!(formatter, "the device rejected the request: {reason}")
    }
}

impl std::error::Error for Rejection {}

/// The result of reading a `RegisterSpan`: one number for each register or bit, or the device's rejection.
pub type ReadResult = Result<Vec<u16>, Rejection>;

/// Reads each range of registers or bits in `spans`. Adjacent ranges are read in one request. If the device rejects
/// that request, they are read separately.
pub fn read_all(link: &mut dyn DeviceLink, spans: &[RegisterSpan]) -> Result<Vec<ReadResult>> {
    let mut responses = Vec::new();
    for block in merge_adjacent_spans(spans) {
        responses.push((block, read(link, block)?));
    }
    let entries = spans.iter().map(|span| match responses.iter().find(|(block, _)| block.contains(*span)) {
        Some((block, Ok(entries))) => {
            Ok(Ok(entries[usize::from(span.first - block.first)..][..usize::from(span.count)].to_vec()))
        }
        Some((block, Err(rejection))) if block == span => Ok(Err(*rejection)),
        _ => read(link, *span),
    });
    entries.collect()
}

/// Merges the spans that touch or overlap. Gaps are never read, because many devices reject unassigned registers.
fn merge_adjacent_spans(spans: &[RegisterSpan]) -> Vec<RegisterSpan> {
    let mut sorted = spans.to_vec();
    sorted.sort();
    let mut blocks: Vec<RegisterSpan> = Vec::new();
    for span in sorted {
        if let Some(block) = blocks.last_mut()
            && block.table == span.table
            && u32::from(span.first) <= block.end()
            && let count @ ..=RESPONSE_REGISTERS_MAX = block.end().max(span.end()) - u32::from(block.first)
        {
            block.count = count as u16;
        } else {
            blocks.push(span);
        }
    }
    blocks
}

/// Reads one range of registers or bits. A rejection of only this request is returned as `Ok(Err(..))`.
///
/// Returns `Err` if further requests would be futile. The caller then stops reading, so that a dead device does not
/// keep the link busy.
fn read(link: &mut dyn DeviceLink, span: RegisterSpan) -> Result<ReadResult> {
    match decode_response(span, &link.exchange(span)?)? {
        Err(rejection) if !rejection.allows_further_requests() => Err(rejection.into()),
        entries => Ok(entries),
    }
}

fn decode_response(span: RegisterSpan, response: &[u8]) -> Result<ReadResult> {
    let function = span.table as u8;
    let count = usize::from(span.count);
    let length = if span.table.holds_bits() { count.div_ceil(8) } else { 2 * count };
    // Some devices add a spare byte, which they may also count.
    let has_length = |found: usize| (length..=length + 1).contains(&found);
    match response {
        [code, exception, ..] if *code == function | 0x80 => Ok(Err(Rejection(*exception))),
        [code, size, bytes @ ..] if *code == function && has_length(usize::from(*size)) && has_length(bytes.len()) => {
            let entry = |index: usize| match span.table.holds_bits() {
                true => u16::from(bytes[index / 8] >> (index % 8) & 1),
                false => u16::from_be_bytes([bytes[2 * index], bytes[2 * index + 1]]),
            };
            Ok(Ok((0..count).map(entry).collect()))
        }
        _ => bail!("the device's response does not match the request"),
    }
}

/// Wraps a `Channel`, and applies one deadline to all reads from it.
pub struct TimedReader<'a> {
    channel: &'a mut Channel,
    deadline: Instant,
}

impl TimedReader<'_> {
    pub fn new(channel: &mut Channel, timeout: Duration) -> TimedReader<'_> {
        TimedReader { channel, deadline: Instant::now() + timeout }
    }
}

impl Read for TimedReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.channel.set_timeout(self.deadline.checked_duration_since(Instant::now()).ok_or(ErrorKind::TimedOut)?);
        self.channel.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holding_register_span(first: u16, count: u16) -> RegisterSpan {
        RegisterSpan { table: Table::Holding, first, count }
    }

    /// A fake device in which each register below 10 contains its own register number. Reads of other registers are
    /// rejected with `exception`.
    struct FakeDevice {
        exception: u8,
        requests: Vec<RegisterSpan>,
    }

    impl DeviceLink for FakeDevice {
        fn exchange(&mut self, span: RegisterSpan) -> Result<Vec<u8>> {
            self.requests.push(span);
            if span.end() > 10 {
                return Ok(vec![0x83, self.exception]);
            }
            let registers = (span.first..span.first + span.count).flat_map(u16::to_be_bytes);
            Ok([3, 2 * span.count as u8].into_iter().chain(registers).collect())
        }
    }

    #[test]
    fn registers_are_read_in_one_request_only_if_they_are_adjacent() {
        let mut device = FakeDevice { exception: 2, requests: Vec::new() };
        let read = read_all(
            &mut device,
            &[
                holding_register_span(6, 1),
                holding_register_span(3, 2),
                holding_register_span(1, 2),
                holding_register_span(1, 1),
            ],
        )
        .unwrap();
        assert_eq!(read, [Ok(vec![6]), Ok(vec![3, 4]), Ok(vec![1, 2]), Ok(vec![1])]);
        assert_eq!(device.requests, [holding_register_span(1, 4), holding_register_span(6, 1)]);
        let many: Vec<RegisterSpan> = (0..32).map(|index| holding_register_span(4 * index, 4)).collect();
        assert_eq!(merge_adjacent_spans(&many), [holding_register_span(0, 124), holding_register_span(124, 4)]);
    }

    #[test]
    fn a_register_is_read_even_if_the_device_rejects_the_adjacent_one() {
        let mut device = FakeDevice { exception: 2, requests: Vec::new() };
        assert_eq!(
            read_all(&mut device, &[holding_register_span(9, 1), holding_register_span(10, 1)]).unwrap(),
            [Ok(vec![9]), Err(Rejection(2))]
        );
    }

    #[test]
    fn reading_stops_if_the_device_behind_a_modbus_gateway_does_not_respond() {
        let mut device = FakeDevice { exception: 11, requests: Vec::new() };
        let error = read_all(&mut device, &[holding_register_span(20, 1), holding_register_span(30, 1)])
            .unwrap_err()
            .to_string();
        assert_eq!(error, "the device rejected the request: the device behind the gateway does not respond");
        assert_eq!(device.requests.len(), 1);
    }

    #[test]
    fn the_first_coil_is_the_lowest_bit_of_the_first_byte() {
        let span = RegisterSpan { table: Table::Coil, first: 5, count: 9 };
        assert_eq!(decode_response(span, &[1, 2, 0b110, 1]).unwrap(), Ok(vec![0, 1, 1, 0, 0, 0, 0, 0, 1]));
    }

    #[test]
    fn malformed_responses_are_rejected() {
        for response in [&[][..], &[3], &[3, 4, 0, 7], &[4, 2, 0, 7], &[3, 2, 0]] {
            assert!(decode_response(holding_register_span(0, 1), response).is_err(), "{response:?}");
        }
    }

    #[test]
    fn a_response_may_have_a_spare_byte() {
        for response in [[3, 2, 0, 7, 0], [3, 3, 0, 7, 0]] {
            assert!(matches!(&decode_response(holding_register_span(0, 1), &response), Ok(Ok(words)) if *words == [7]));
        }
    }
}
