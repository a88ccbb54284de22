//! The `tcp`, `unix`, `serial` and `udp` objects and the `ping` function of scripts. [`crate::connection`] has the
//! functions of an open stream.

use std::cell::RefCell;
use std::rc::Rc;

use lictor_plugin::serial::{Parity, Settings};
use lictor_plugin::{Context, Result, icmp, serial, tls, udp, unix};
use rquickjs::Object;

use crate::call::{Call, DEFAULT_TIMEOUT, define_function, define_namespace};
use crate::connection::{Endpoint, connection_object};

/// The payload size of the `ping` command.
const PING_PAYLOAD_BYTES: u16 = 56;

/// Defines `tcp.connect`, `unix.connect`, `serial.open`, `udp.connect` and `ping`.
pub fn define_functions(globals: &Object<'_>) -> Result<()> {
    define_function(&define_namespace(globals, "tcp")?, "connect", connect_tcp)?;
    define_function(&define_namespace(globals, "unix")?, "connect", connect_unix)?;
    define_function(&define_namespace(globals, "serial")?, "open", open_serial)?;
    define_function(&define_namespace(globals, "udp")?, "connect", connect_udp)?;
    define_function(globals, "ping", ping)
}

fn read_endpoint(call: &Call<'_>, name: &str) -> Result<Endpoint> {
    let mut endpoint = Endpoint::new(call.argument(0, name).text()?);
    for (key, value) in call.argument(1, "options").fields()? {
        endpoint.set(&key, &value, "timeout_seconds or charset")?;
    }
    Ok(endpoint)
}

fn connect_tcp<'js>(call: &Call<'js>) -> Result<Object<'js>> {
    let endpoint = read_endpoint(call, "the address")?;
    connection_object(call, tls::connect_plain(&endpoint.address, endpoint.timeout)?, endpoint)
}

fn connect_unix<'js>(call: &Call<'js>) -> Result<Object<'js>> {
    let endpoint = read_endpoint(call, "the path")?;
    connection_object(call, unix::connect(&endpoint.address, endpoint.timeout)?, endpoint)
}

fn open_serial<'js>(call: &Call<'js>) -> Result<Object<'js>> {
    let mut endpoint = Endpoint::new(call.argument(0, "the path").text()?);
    let mut settings = Settings { baud: 9600, data_bits: 8, parity: Parity::None, stop_bits: 1 };
    let parities = [("none", Parity::None), ("even", Parity::Even), ("odd", Parity::Odd)];
    for (key, value) in call.argument(1, "options").fields()? {
        match key.as_str() {
            "baud" => settings.baud = value.whole_number(u32::MAX as usize)? as u32,
            "data_bits" => settings.data_bits = value.choice(&[("5", 5), ("6", 6), ("7", 7), ("8", 8)])?,
            "parity" => settings.parity = value.choice(&parities)?,
            "stop_bits" => settings.stop_bits = value.choice(&[("1", 1), ("2", 2)])?,
            _ => endpoint.set(&key, &value, "baud, data_bits, parity, stop_bits, timeout_seconds or charset")?,
        }
    }
    connection_object(call, serial::open(&endpoint.address, settings, endpoint.timeout)?, endpoint)
}

/// Returns the round-trip time in seconds. A lost packet is an error, because `null < limit` is true in JavaScript.
fn ping(call: &Call<'_>) -> Result<f64> {
    let host = call.argument(0, "the host").text()?;
    let mut timeout = DEFAULT_TIMEOUT;
    let mut interface = None;
    for (key, value) in call.argument(1, "options").fields()? {
        match key.as_str() {
            "timeout_seconds" => timeout = value.seconds()?,
            "interface" => interface = Some(value.text()?),
            _ => value.fail_with_unknown_field("timeout_seconds or interface")?,
        }
    }
    let target = match interface {
        Some(interface) => icmp::Target::open_on_interface(&host, &interface)?,
        None => icmp::Target::open(&host)?,
    };
    let time = target.echo(PING_PAYLOAD_BYTES, timeout)?;
    Ok(time.with_context(|| format!("timed out waiting for a ping reply from {host}"))?.as_secs_f64())
}

/// A UDP socket with one destination.
struct DatagramSocket {
    endpoint: Endpoint,
    /// `None` once the socket is closed.
    socket: RefCell<Option<udp::Socket>>,
}

impl DatagramSocket {
    fn send(&self, bytes: &[u8]) -> Result<()> {
        Ok(self.socket.borrow().as_ref().context("the socket is closed")?.send(bytes)?)
    }

    fn receive(&self) -> Result<Vec<u8>> {
        let Endpoint { address, timeout, .. } = &self.endpoint;
        let received = self.socket.borrow().as_ref().context("the socket is closed")?.receive(*timeout)?;
        let (bytes, _) = received.with_context(|| format!("timed out waiting for a response from {address}"))?;
        Ok(bytes)
    }
}

fn connect_udp<'js>(call: &Call<'js>) -> Result<Object<'js>> {
    let endpoint = read_endpoint(call, "the address")?;
    let socket = RefCell::new(Some(udp::Socket::connect(&endpoint.address)?));
    let shared = Rc::new(DatagramSocket { endpoint, socket });
    let object = Object::new(call.js.clone())?;

    let socket = shared.clone();
    define_function(&object, "send", move |call| socket.send(&call.argument(0, "the data").bytes()?))?;
    let socket = shared.clone();
    define_function(&object, "receive", move |_| socket.endpoint.decode(&socket.receive()?))?;
    let socket = shared.clone();
    define_function(&object, "receiveBytes", move |call| call.create_byte_array(&socket.receive()?))?;
    define_function(&object, "close", move |_| {
        shared.socket.take();
        Ok(())
    })?;
    Ok(object)
}
