//! The `tcp` and `udp` blocks of a test. For each address in these blocks, a mock peer listens on a loopback port. In
//! the plugin's config, the address is replaced by that loopback address. The plugin is granted only those ports.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use agent_api::definition::Fields;
use agent_compat::host_port::split_host_port;
use agent_runtime::task::spawn;
use agent_wasm::NetworkGrant;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;

use super::case::{ParseResult, parse_block_fields, required_string};

/// The maximum number of bytes that a mock peer buffers while it waits for the plugin's request.
const RECEIVED_BYTES_MAX: usize = 64 << 10;

/// How long to wait after a plugin has returned, so that the mock peers can read the last data that the plugin sent.
const FINAL_READ_GRACE_PERIOD: Duration = Duration::from_millis(200);

/// A `tcp` or `udp` block: a request and its response.
#[derive(Clone)]
pub(super) struct MockExchange {
    address: String,
    /// The bytes that the plugin must send before it gets `response`. They may occur anywhere in the plugin's data.
    request: Vec<u8>,
    response: Vec<u8>,
    /// Whether a TCP peer closes the connection after the response.
    closes: bool,
}

impl MockExchange {
    pub(super) fn parse(block: &Value) -> ParseResult<MockExchange> {
        let fields =
            parse_block_fields(block, &["address", "request", "request_hex", "response", "response_hex", "close"])?;
        let address = required_string(&fields, "address")?;
        if !split_host_port(&address).is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok()) {
            return Err("address must have the form HOST:PORT".into());
        }
        let request = text_or_hex(&fields, "request")?;
        let response = text_or_hex(&fields, "response")?;
        Ok(MockExchange { address, request, response, closes: fields.flag("close")? == Some(true) })
    }
}

/// Reads the bytes of the field `key` or `key_hex`.
fn text_or_hex(fields: &Fields<'_>, key: &str) -> ParseResult<Vec<u8>> {
    let text = fields.string(key)?;
    let hex = fields.string(&format!("{key}_hex"))?;
    if hex.is_empty() {
        return Ok(text.into_bytes());
    }
    if !text.is_empty() {
        return Err(format!("{key} and {key}_hex cannot be combined").into());
    }
    let digits: String = hex.split_whitespace().collect();
    let bytes = data_encoding::HEXLOWER_PERMISSIVE.decode(digits.as_bytes());
    bytes.map_err(|_| format!("{key}_hex must consist of pairs of hexadecimal digits").into())
}

/// The remaining requests that one mock peer expects, in order, each with its response.
#[derive(Default)]
struct MockExchangeQueue {
    remaining: VecDeque<MockExchange>,
    /// The bytes that the plugin has sent since the end of the last expected request.
    received: Vec<u8>,
}

impl MockExchangeQueue {
    fn receive(&mut self, bytes: &[u8]) {
        self.received.extend_from_slice(bytes);
        self.received.drain(..self.received.len().saturating_sub(RECEIVED_BYTES_MAX));
    }

    /// Removes and returns the next exchange if its request has arrived.
    fn pop_matched_exchange(&mut self) -> Option<MockExchange> {
        let request = &self.remaining.front()?.request;
        let end = (request.len()..=self.received.len()).find(|end| self.received[..*end].ends_with(request))?;
        self.received.drain(..end);
        self.remaining.pop_front()
    }
}

/// A loopback server that replaces one address from the test's `tcp` or `udp` blocks.
struct MockPeer {
    declared: String,
    local: SocketAddr,
    dialog: Rc<RefCell<MockExchangeQueue>>,
}

/// The loopback servers for one test's `tcp` and `udp` blocks. They stop when this value is dropped.
#[derive(Default)]
pub(super) struct MockPeers {
    peers: Vec<MockPeer>,
    tasks: JoinSet<io::Result<()>>,
}

impl MockPeers {
    /// Starts the peers. Must be called inside a [`tokio::task::LocalSet`].
    pub(super) async fn start(tcp: &[MockExchange], udp: &[MockExchange]) -> io::Result<MockPeers> {
        let mut started = MockPeers::default();
        for (declared, dialog) in group_exchanges_by_address(tcp) {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            started.peers.push(MockPeer { declared, local: listener.local_addr()?, dialog: Rc::clone(&dialog) });
            started.tasks.spawn_local(serve_tcp(listener, dialog));
        }
        for (declared, dialog) in group_exchanges_by_address(udp) {
            // If a `tcp` block declares the same address, bind UDP to the TCP listener's port, because one address in
            // the config must serve both protocols.
            let tcp_port = started.peers.iter().find(|peer| peer.declared == declared).map(|peer| peer.local.port());
            let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, tcp_port.unwrap_or(0))).await?;
            started.peers.push(MockPeer { declared, local: socket.local_addr()?, dialog: Rc::clone(&dialog) });
            started.tasks.spawn_local(serve_udp(socket, dialog));
        }
        Ok(started)
    }

    pub(super) fn grants(&self) -> Vec<NetworkGrant> {
        self.peers.iter().filter_map(|peer| NetworkGrant::parse(&peer.local.to_string()).ok()).collect()
    }

    /// In `text`, replaces each address from the test's `tcp` and `udp` blocks with the loopback address that serves
    /// it.
    pub(super) fn substitute_loopback_addresses(&self, text: &str) -> String {
        let replace = |text: String, peer: &MockPeer| replace_address(&text, &peer.declared, &peer.local.to_string());
        self.peers.iter().fold(text.to_owned(), replace)
    }

    /// In `text`, replaces each loopback address with the address from the test file. This reverses
    /// [`MockPeers::substitute_loopback_addresses`].
    pub(super) fn restore_declared_addresses(&self, text: &str) -> String {
        let replace = |text: String, peer: &MockPeer| replace_address(&text, &peer.local.to_string(), &peer.declared);
        self.peers.iter().fold(text.to_owned(), replace)
    }

    /// Returns an error message for each mock peer that has not received an expected request.
    pub(super) async fn finish_test(&self) -> Vec<String> {
        if self.peers.iter().any(|peer| !peer.dialog.borrow().remaining.is_empty()) {
            tokio::time::sleep(FINAL_READ_GRACE_PERIOD).await;
        }
        let describe = |peer: &MockPeer| {
            let dialog = peer.dialog.borrow();
            let request = &dialog.remaining.front()?.request;
            let received = super::excerpt(&dialog.received);
            Some(format!(
                "{} waited for the request {}, but received {received}.",
                peer.declared,
                super::excerpt(request)
            ))
        };
        self.peers.iter().filter_map(describe).collect()
    }
}

/// Replaces an address, except where it is a part of a longer address.
fn replace_address(text: &str, from: &str, to: &str) -> String {
    let mut replaced = String::new();
    let mut copied = 0;
    for (start, _) in text.match_indices(from) {
        let end = start + from.len();
        let is_in_name = text[..start].ends_with(|c: char| c.is_ascii_alphanumeric() || c == '.' || c == '-');
        if !is_in_name && !text[end..].starts_with(|c: char| c.is_ascii_digit()) {
            replaced.extend([&text[copied..start], to]);
            copied = end;
        }
    }
    replaced + &text[copied..]
}

fn group_exchanges_by_address(exchanges: &[MockExchange]) -> BTreeMap<String, Rc<RefCell<MockExchangeQueue>>> {
    let mut dialogs = BTreeMap::<_, Rc<RefCell<MockExchangeQueue>>>::new();
    for exchange in exchanges {
        dialogs.entry(exchange.address.clone()).or_default().borrow_mut().remaining.push_back(exchange.clone());
    }
    dialogs
}

/// Serves connections one at a time. All connections share one queue of expected requests, so each continues where the
/// previous one stopped.
async fn serve_tcp(listener: TcpListener, dialog: Rc<RefCell<MockExchangeQueue>>) -> io::Result<()> {
    loop {
        let (mut stream, _) = listener.accept().await?;
        // An error means that the plugin has closed the connection.
        if serve_mock_exchanges(&mut stream, &dialog).await.is_ok() {
            // Drain the socket, because closing it with unread data would reset the connection and could discard the
            // response.
            spawn(async move { tokio::io::copy(&mut stream, &mut tokio::io::sink()).await });
        }
    }
}

async fn serve_mock_exchanges(stream: &mut TcpStream, dialog: &RefCell<MockExchangeQueue>) -> io::Result<()> {
    let mut buffer = [0; 4096];
    while !dialog.borrow().remaining.is_empty() {
        let due = dialog.borrow_mut().pop_matched_exchange();
        match due {
            Some(exchange) => {
                stream.write_all(&exchange.response).await?;
                if exchange.closes {
                    break;
                }
            }
            None => match stream.read(&mut buffer).await? {
                0 => break,
                length => dialog.borrow_mut().receive(&buffer[..length]),
            },
        }
    }
    stream.shutdown().await
}

/// Answers each datagram that contains the next expected request. Sends nothing if the declared response is empty.
async fn serve_udp(socket: UdpSocket, dialog: Rc<RefCell<MockExchangeQueue>>) -> io::Result<()> {
    let mut buffer = vec![0; RECEIVED_BYTES_MAX];
    loop {
        let (length, sender) = socket.recv_from(&mut buffer).await?;
        dialog.borrow_mut().received = buffer[..length].to_vec();
        let due = dialog.borrow_mut().pop_matched_exchange();
        if let Some(exchange) = due.filter(|exchange| !exchange.response.is_empty()) {
            socket.send_to(&exchange.response, sender).await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn mocking_an_address_does_not_affect_longer_addresses_that_contain_it() {
        assert_eq!(replace_address("db:1 db:10 mydb:1 \"db:1\"", "db:1", "X"), "X db:10 mydb:1 \"X\"");
    }

    #[test]
    fn a_mock_peer_matches_a_request_that_is_split_across_reads() {
        let exchange = |hex| MockExchange::parse(&json!({"address": "a:1", "request_hex": hex})).unwrap();
        let mut dialog =
            MockExchangeQueue { remaining: [exchange("01 02"), exchange("ff")].into(), received: Vec::new() };
        dialog.receive(&[0, 1]);
        assert!(dialog.pop_matched_exchange().is_none());
        dialog.receive(&[2, 0xff]);
        assert!(dialog.pop_matched_exchange().is_some() && dialog.pop_matched_exchange().is_some());
    }
}
