//! A check that connects to an MQTT 3.1.1 broker and, if a topic is set, sends itself a message on that topic.
//! Packets follow the OASIS standard and use QoS 0. At most 64 KiB is read from the broker.
//! The same component is also a notifier; see [`notify`].

mod notify;

use std::io::{Read, Write};
use std::time::{Duration, Instant, SystemTime};

use lictor_plugin::{Context, Outcome, Password, Result, bail, tcp, tls};
use serde::Deserialize;

const READ_BYTES_MAX: usize = 64 << 10;
const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x30;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;
const DISCONNECT: u8 = 0xe0;

#[derive(Deserialize)]
struct Config {
    address: String,
    #[serde(default)]
    tls: bool,
    client_id: Option<String>,
    username: Option<String>,
    #[serde(flatten)]
    password: Password,
    topic: Option<String>,
    warning_seconds: Option<f64>,
}

lictor_plugin::check! {
    summary: "Checks an MQTT broker, or publishes alerts to it.",
    schema: include_str!("../config.schema.json"),
    wants: { network: ["the broker's address and port"], environment: ["the variable that holds the password, if `password_env` is set"] },
    run: run,
}

lictor_plugin::notifier! { notify: notify::publish }

/// Returns a string that is unique to this run.
fn unique_run_id() -> String {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos().to_string()
}

fn run(config: Config) -> Result<Outcome> {
    let began = Instant::now();
    let stamp = unique_run_id();
    let mut broker = open_connection(&config)?;
    connect_to_broker(&mut broker, &config, &stamp)?;
    if let Some(topic) = &config.topic {
        send_message_to_self(&mut broker, topic, stamp.as_bytes())
            .with_context(|| format!("the test message on topic {topic} was not delivered"))?;
    }
    // Ignore a write error, because it does not matter if the broker has already closed the connection.
    let _ = broker.write_all(&encode_packet(DISCONNECT, &[]));
    let took = began.elapsed().as_secs_f64();
    let what = if config.topic.is_some() { "the test message was delivered" } else { "connected to the broker" };
    let text = format!("{what} in {:.0} ms", took * 1000.0);
    let slow = config.warning_seconds.is_some_and(|most| took > most);
    let outcome = if slow { Outcome::warning(text) } else { Outcome::passing(text) };
    Ok(outcome.gauge("seconds", took))
}

fn open_connection(config: &Config) -> Result<tcp::Bounded<Box<dyn tls::Connection>>> {
    let stream = tls::connect_optionally(&config.address, config.tls, Duration::from_secs(5))?;
    Ok(tcp::Bounded::new(stream, READ_BYTES_MAX))
}

fn connect_to_broker<S: Read + Write>(broker: &mut tcp::Bounded<S>, config: &Config, stamp: &str) -> Result<()> {
    let password = config.password.get()?;
    let id = config.client_id.clone().unwrap_or_else(|| format!("lictor{}", &stamp[stamp.len().saturating_sub(12)..]));
    let named = u8::from(config.username.is_some());
    let secret = u8::from(config.username.is_some() && password.is_some());
    // The `CONNECT` header specifies protocol level 4, a clean session and a keep-alive of 30 seconds.
    let mut body = vec![0, 4, b'M', b'Q', b'T', b'T', 4, named << 7 | secret << 6 | 2, 0, 30];
    append_mqtt_string(&mut body, id.as_bytes())?;
    if let Some(username) = &config.username {
        append_mqtt_string(&mut body, username.as_bytes())?;
        if let Some(password) = &password {
            append_mqtt_string(&mut body, password.as_bytes())?;
        }
    }
    broker.write_all(&encode_packet(CONNECT, &body))?;
    match receive(broker)? {
        (CONNACK, answer) if answer.len() == 2 && answer[1] == 0 => Ok(()),
        (CONNACK, answer) if answer.len() == 2 => {
            bail!("the broker refused the connection: {}", connack_error_message(answer[1]))
        }
        _ => bail!("the broker's response is not MQTT"),
    }
}

fn connack_error_message(code: u8) -> String {
    match code {
        1 => "the broker does not support MQTT 3.1.1".into(),
        2 => "client ID rejected".into(),
        3 => "service unavailable".into(),
        4 => "bad user name or password".into(),
        5 => "not authorized".into(),
        other => format!("code {other}"),
    }
}

fn send_message_to_self<S: Read + Write>(broker: &mut tcp::Bounded<S>, topic: &str, message: &[u8]) -> Result<()> {
    let mut body = vec![0, 1];
    append_mqtt_string(&mut body, topic.as_bytes())?;
    body.push(0);
    broker.write_all(&encode_packet(SUBSCRIBE, &body))?;
    wait_for_packet(broker, |kind, body| (kind == SUBACK).then(|| body.get(2).copied()))?
        .filter(|granted| *granted < 0x80)
        .context("the broker refused the subscription")?;
    let mut publish = Vec::new();
    append_mqtt_string(&mut publish, topic.as_bytes())?;
    publish.extend(message);
    broker.write_all(&encode_packet(PUBLISH, &publish))?;
    // Skip other messages on the topic, such as a retained message.
    wait_for_packet(broker, |kind, body| (kind & 0xf0 == PUBLISH && body.ends_with(message)).then_some(()))
}

/// Reads packets until `wanted` accepts a packet. The stream's read limit bounds the loop.
fn wait_for_packet<S: Read + Write, T>(
    broker: &mut tcp::Bounded<S>,
    wanted: impl Fn(u8, &[u8]) -> Option<T>,
) -> Result<T> {
    loop {
        let (kind, body) = receive(broker)?;
        if let Some(found) = wanted(kind, &body) {
            return Ok(found);
        }
    }
}

fn append_mqtt_string(body: &mut Vec<u8>, bytes: &[u8]) -> Result<()> {
    body.extend(
        u16::try_from(bytes.len())
            .context("a config value exceeds the MQTT string limit of 65535 bytes")?
            .to_be_bytes(),
    );
    body.extend(bytes);
    Ok(())
}

/// Encodes a packet: the type, the length in 1 to 4 groups of 7 bits, and the body.
fn encode_packet(kind: u8, body: &[u8]) -> Vec<u8> {
    let mut packet = vec![kind];
    let mut left = body.len();
    loop {
        let more = if left > 127 { 0x80 } else { 0 };
        packet.push((left & 127) as u8 | more);
        left >>= 7;
        if left == 0 {
            break;
        }
    }
    packet.extend(body);
    packet
}

fn receive<S: Read + Write>(broker: &mut tcp::Bounded<S>) -> Result<(u8, Vec<u8>)> {
    let kind = broker.exactly(1)?[0];
    let mut length = 0;
    for place in 0..4 {
        let byte = usize::from(broker.exactly(1)?[0]);
        length |= (byte & 127) << (7 * place);
        if byte < 128 {
            return Ok((kind, broker.exactly(length)?));
        }
    }
    bail!("the broker's response is not MQTT")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_are_unchanged_after_encoding_and_decoding() {
        for length in [0, 127, 128, 20_000] {
            let body = vec![7; length];
            let mut wire = tcp::Bounded::new(tcp::Script::new(encode_packet(PUBLISH, &body)), READ_BYTES_MAX);
            assert_eq!(receive(&mut wire).expect("a packet"), (PUBLISH, body));
        }
    }

    #[test]
    fn a_packet_whose_length_field_never_ends_is_rejected() {
        let mut wire = tcp::Bounded::new(tcp::Script::new([0xff; 64]), READ_BYTES_MAX);
        assert!(receive(&mut wire).is_err());
    }
}
