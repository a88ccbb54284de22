//! A check that reads one value from the registers of a Modbus TCP or RTU device and compares it with thresholds.
//! Function and exception codes are those of the Modbus Application Protocol V1.1b3.

mod rtu;

use std::io::Write;
use std::time::Duration;

use lictor_plugin::{Outcome, Result, Thresholds, bail, tcp};
use rmodbus::ModbusProto;
use rmodbus::client::ModbusRequest;
use serde::Deserialize;

#[derive(Deserialize)]
struct Config {
    address: Option<String>,
    serial: Option<rtu::SerialLine>,
    #[serde(default = "default_unit_id")]
    unit: u8,
    #[serde(default)]
    table: RegisterTable,
    register: u16,
    #[serde(default)]
    r#type: ValueType,
    #[serde(default)]
    words: WordOrder,
    #[serde(default = "default_scale")]
    scale: f64,
    name: Option<String>,
    #[serde(flatten)]
    thresholds: Thresholds,
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum RegisterTable {
    #[default]
    Holding,
    Input,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ValueType {
    #[default]
    U16,
    I16,
    U32,
    I32,
    F32,
    F64,
}

/// The word order of a value that spans several registers.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum WordOrder {
    #[default]
    Big,
    Little,
}

/// An encoded request, and the codec that verifies its reply.
struct Request {
    codec: ModbusRequest,
    frame: Vec<u8>,
}

impl Request {
    fn new(config: &Config, protocol: ModbusProto) -> Result<Request> {
        let (mut codec, mut frame) = (ModbusRequest::new(config.unit, protocol), Vec::new());
        let count = register_count(config.r#type);
        match config.table {
            RegisterTable::Holding => codec.generate_get_holdings(config.register, count, &mut frame)?,
            RegisterTable::Input => codec.generate_get_inputs(config.register, count, &mut frame)?,
        }
        Ok(Request { codec, frame })
    }
}

fn default_unit_id() -> u8 {
    1
}

fn default_scale() -> f64 {
    1.0
}

lictor_plugin::check! {
    summary: "Reads registers over Modbus TCP or RTU and checks their value against thresholds.",
    schema: include_str!("../config.schema.json"),
    wants: { network: ["the device's address and port, usually 502, for Modbus TCP"] },
    run: run,
}

fn run(config: Config) -> Result<Outcome> {
    let reply = match (&config.address, &config.serial) {
        (Some(address), None) => exchange_over_tcp(address, &Request::new(&config, ModbusProto::TcpUdp)?)?,
        (None, Some(line)) => rtu::exchange(line, &Request::new(&config, ModbusProto::Rtu)?)?,
        _ => bail!("set either address for Modbus TCP or serial for Modbus RTU, but not both"),
    };
    let bytes = extract_registers(config.table, register_count(config.r#type), &reply)?;
    let value = decode(config.r#type, config.words, &bytes) * config.scale;
    let what = config.name.clone().unwrap_or_else(|| format!("register {}", config.register));
    Ok(config.thresholds.outcome(&what, value).gauge("value", value))
}

/// Sends a request over Modbus TCP and returns the reply without its header.
fn exchange_over_tcp(address: &str, request: &Request) -> Result<Vec<u8>> {
    let mut device = tcp::Bounded::new(tcp::connect(address, Duration::from_secs(5))?, 512);
    device.write_all(&request.frame)?;
    let header = device.exactly(7)?;
    let length = usize::from(u16::from_be_bytes([header[4], header[5]]));
    if header[..4] != request.frame[..4] || !(3..=254).contains(&length) {
        bail!("the device's response is not Modbus TCP");
    }
    Ok(device.exactly(length - 1)?)
}

fn register_count(r#type: ValueType) -> u16 {
    match r#type {
        ValueType::U16 | ValueType::I16 => 1,
        ValueType::U32 | ValueType::I32 | ValueType::F32 => 2,
        ValueType::F64 => 4,
    }
}

fn read_function_code(table: RegisterTable) -> u8 {
    match table {
        RegisterTable::Holding => 3,
        RegisterTable::Input => 4,
    }
}

/// Extracts the register bytes from a reply whose header has been removed.
fn extract_registers(table: RegisterTable, count: u16, reply: &[u8]) -> Result<Vec<u8>> {
    match reply {
        [code, exception, ..] if *code == read_function_code(table) | 0x80 => {
            bail!("the device rejected the request: {}", exception_name(*exception))
        }
        [code, size, bytes @ ..]
            if *code == read_function_code(table)
                && bytes.len() == usize::from(count) * 2
                && usize::from(*size) == bytes.len() =>
        {
            Ok(bytes.to_vec())
        }
        _ => bail!("the device's response does not match the request"),
    }
}

fn exception_name(code: u8) -> String {
    match code {
        1 => "unsupported function code".into(),
        2 => "no such register".into(),
        3 => "unsupported register count".into(),
        4 => "device failure".into(),
        6 => "device busy".into(),
        10 | 11 => "the device behind the gateway does not respond".into(),
        other => format!("exception {other}"),
    }
}

fn decode(r#type: ValueType, words: WordOrder, bytes: &[u8]) -> f64 {
    let ordered: Vec<[u8; 2]> = bytes.chunks_exact(2).map(|word| [word[0], word[1]]).collect();
    let big = |word: u64, next: &[u8; 2]| word << 16 | u64::from(u16::from_be_bytes(*next));
    let bits = match words {
        WordOrder::Big => ordered.iter().fold(0, big),
        WordOrder::Little => ordered.iter().rev().fold(0, big),
    };
    match r#type {
        ValueType::U16 | ValueType::U32 => bits as f64,
        ValueType::I16 => f64::from(bits as u16 as i16),
        ValueType::I32 => f64::from(bits as u32 as i32),
        ValueType::F32 => f64::from(f32::from_bits(bits as u32)),
        ValueType::F64 => f64::from_bits(bits),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_each_type_and_word_order() {
        let cases: [(ValueType, WordOrder, &[u8], f64); 6] = [
            (ValueType::U16, WordOrder::Big, &[1, 2], 258.0),
            (ValueType::I16, WordOrder::Big, &[0xff, 0xfe], -2.0),
            (ValueType::U32, WordOrder::Big, &[0, 1, 0, 0], 65536.0),
            (ValueType::U32, WordOrder::Little, &[0, 1, 0, 0], 1.0),
            (ValueType::F32, WordOrder::Little, &[0, 0, 0x41, 0x48], 12.5),
            (ValueType::F64, WordOrder::Big, &[0x40, 0x29, 0, 0, 0, 0, 0, 0], 12.5),
        ];
        for (r#type, words, bytes, expected) in cases {
            assert_eq!(decode(r#type, words, bytes), expected, "{type:?} {words:?}");
        }
    }

    #[test]
    fn exception_and_malformed_replies_are_rejected() {
        assert_eq!(extract_registers(RegisterTable::Holding, 1, &[3, 2, 0, 7]).expect("registers"), [0, 7]);
        let refused = extract_registers(RegisterTable::Holding, 1, &[0x83, 2]).expect_err("an exception").to_string();
        assert_eq!(refused, "the device rejected the request: no such register");
        for reply in [&[][..], &[3], &[3, 4, 0, 7], &[4, 2, 0, 7], &[3, 2, 0]] {
            assert!(extract_registers(RegisterTable::Holding, 1, reply).is_err(), "{reply:?}");
        }
    }
}
