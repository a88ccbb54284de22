//! The `tcp` and `udp` blocks of a test. Each declared address is served on a loopback port, which replaces the address
//! in the plugin's config. The plugin is granted only those ports.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use agent_api::definition::Fields;
use agent_runtime::task::spawn;
use agent_wasm::NetworkGrant;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;

use super::case::{ParseResult, open, required};

/// The maximum number of bytes that a peer keeps while it waits for a request.
const RECEIVED_BYTES_MAX: usize = 64 << 10;

/// How long to wait after a plugin has returned, so that the peers can read the last data that it sent.
const FINAL_READ_GRACE_PERIOD: Duration = Duration::from_millis(200);

/// A `tcp` or `udp` block: a request and its response.
#[derive(Clone)]
pub(super) struct Exchange {
    address: String,
    /// The bytes that the peer waits for. These bytes may occur anywhere in the data that the plugin sends.
    request: Vec<u8>,
    response: Vec<u8>,
    /// Whether a TCP peer closes the connection after the response.
    closes: bool,
}

impl Exchange {
    pub(super) fn parse(block: &Value) -> ParseResult<Exchange> {
        let fields = open(block, &["address", "request", "request_hex", "response", "response_hex", "close"])?;
        let address = required(&fields, "address")?;
        if !address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok()) {
            return Err("address must have the form HOST:PORT".into());
        }
        let (request, response) = (text_or_hex(&fields, "request")?, text_or_hex(&fields, "response")?);
        Ok(Exchange { address, request, response, closes: fields.flag("close")? == Some(true) })
    }
}

/// Reads the bytes of the field `key` or `key_hex`.
fn text_or_hex(fields: &Fields<'_>, key: &str) -> ParseResult<Vec<u8>> {
    let (text, hex) = (fields.string(key)?, fields.string(&format!("{key}_hex"))?);
    if hex.is_empty() {
        return Ok(text.into_bytes());
    }
    if !text.is_empty() {
        return Err(format!("{key} and {key}_hex cannot be combined").into());
    }
    let digits: Option<Vec<u32>> = hex.chars().filter(|c| !c.is_whitespace()).map(|c| c.to_digit(16)).collect();
    let digits = digits.filter(|digits| digits.len().is_multiple_of(2));
    let digits = digits.ok_or_else(|| format!("{key}_hex must consist of pairs of hexadecimal digits"))?;
    Ok(digits.chunks(2).map(|pair| (pair[0] * 16 + pair[1]) as u8).collect())
}

/// The exchanges that one peer has yet to perform.
#[derive(Default)]
struct Dialog {
    remaining: VecDeque<Exchange>,
    /// What the plugin has sent since the last request that matched.
    received: Vec<u8>,
}

impl Dialog {
    fn receive(&mut self, bytes: &[u8]) {
        self.received.extend_from_slice(bytes);
        self.received.drain(..self.received.len().saturating_sub(RECEIVED_BYTES_MAX));
    }

    /// Removes and returns the next exchange if its request has arrived.
    fn take_requested_exchange(&mut self) -> Option<Exchange> {
        let request = &self.remaining.front()?.request;
        let end = (request.len()..=self.received.len()).find(|end| self.received[..*end].ends_with(request))?;
        self.received.drain(..end);
        self.remaining.pop_front()
    }
}

/// One declared address.
struct Peer {
    declared: String,
    local: SocketAddr,
    dialog: Rc<RefCell<Dialog>>,
}

/// The running peers of one test. They stop when this value is dropped.
#[derive(Default)]
pub(super) struct Peers {
    peers: Vec<Peer>,
    tasks: JoinSet<io::Result<()>>,
}

impl Peers {
    /// Starts the peers. Must be called inside a [`tokio::task::LocalSet`].
    pub(super) async fn start(tcp: &[Exchange], udp: &[Exchange]) -> io::Result<Peers> {
        let mut started = Peers::default();
        for (declared, dialog) in dialogs_by_address(tcp) {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            started.peers.push(Peer { declared, local: listener.local_addr()?, dialog: Rc::clone(&dialog) });
            started.tasks.spawn_local(serve_tcp(listener, dialog));
        }
        for (declared, dialog) in dialogs_by_address(udp) {
            // If a `tcp` block declares the same address, bind UDP to the TCP listener's port, because one address in
            // the config must serve both protocols.
            let tcp_port = started.peers.iter().find(|peer| peer.declared == declared).map(|peer| peer.local.port());
            let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, tcp_port.unwrap_or(0))).await?;
            started.peers.push(Peer { declared, local: socket.local_addr()?, dialog: Rc::clone(&dialog) });
            started.tasks.spawn_local(serve_udp(socket, dialog));
        }
        Ok(started)
    }

    pub(super) fn grants(&self) -> Vec<NetworkGrant> {
        self.peers.iter().filter_map(|peer| NetworkGrant::parse(&peer.local.to_string()).ok()).collect()
    }

    /// Replaces each declared address in `text` with the address of its peer.
    pub(super) fn to_local(&self, text: &str) -> String {
        let replace = |text: String, peer: &Peer| replace_address(&text, &peer.declared, &peer.local.to_string());
        self.peers.iter().fold(text.to_owned(), replace)
    }

    /// The reverse of [`Peers::to_local`].
    pub(super) fn restore_declared_addresses(&self, text: &str) -> String {
        let replace = |text: String, peer: &Peer| replace_address(&text, &peer.local.to_string(), &peer.declared);
        self.peers.iter().fold(text.to_owned(), replace)
    }

    /// Returns a sentence for each peer that still waits for a request.
    pub(super) async fn finish(&self) -> Vec<String> {
        if self.peers.iter().any(|peer| !peer.dialog.borrow().remaining.is_empty()) {
            tokio::time::sleep(FINAL_READ_GRACE_PERIOD).await;
        }
        let describe = |peer: &Peer| {
            let dialog = peer.dialog.borrow();
            let (request, received) = (&dialog.remaining.front()?.request, super::excerpt(&dialog.received));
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
    let (mut replaced, mut copied) = (String::new(), 0);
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

fn dialogs_by_address(exchanges: &[Exchange]) -> BTreeMap<String, Rc<RefCell<Dialog>>> {
    let mut dialogs = BTreeMap::<_, Rc<RefCell<Dialog>>>::new();
    for exchange in exchanges {
        dialogs.entry(exchange.address.clone()).or_default().borrow_mut().remaining.push_back(exchange.clone());
    }
    dialogs
}

/// Serves connections one at a time. Each connection continues the dialog where the previous connection ended.
async fn serve_tcp(listener: TcpListener, dialog: Rc<RefCell<Dialog>>) -> io::Result<()> {
    loop {
        let (mut stream, _) = listener.accept().await?;
        // An error means that the plugin has closed the connection.
        if play_dialog(&mut stream, &dialog).await.is_ok() {
            // Drain the socket, because closing it with unread data would reset the connection and could discard the
            // response.
            spawn(async move { tokio::io::copy(&mut stream, &mut tokio::io::sink()).await });
        }
    }
}

async fn play_dialog(stream: &mut TcpStream, dialog: &RefCell<Dialog>) -> io::Result<()> {
    let mut buffer = [0; 4096];
    while !dialog.borrow().remaining.is_empty() {
        let due = dialog.borrow_mut().take_requested_exchange();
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
async fn serve_udp(socket: UdpSocket, dialog: Rc<RefCell<Dialog>>) -> io::Result<()> {
    let mut buffer = vec![0; RECEIVED_BYTES_MAX];
    loop {
        let (length, sender) = socket.recv_from(&mut buffer).await?;
        dialog.borrow_mut().received = buffer[..length].to_vec();
        let due = dialog.borrow_mut().take_requested_exchange();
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
    fn an_address_is_not_replaced_inside_a_longer_address() {
        assert_eq!(replace_address("db:1 db:10 mydb:1 \"db:1\"", "db:1", "X"), "X db:10 mydb:1 \"X\"");
    }

    #[test]
    fn an_expected_request_is_recognized_regardless_of_how_the_bytes_are_split_across_reads() {
        let exchange = |hex| Exchange::parse(&json!({"address": "a:1", "request_hex": hex})).unwrap();
        let mut dialog = Dialog { remaining: [exchange("01 02"), exchange("ff")].into(), received: Vec::new() };
        dialog.receive(&[0, 1]);
        assert!(dialog.take_requested_exchange().is_none());
        dialog.receive(&[2, 0xff]);
        assert!(dialog.take_requested_exchange().is_some() && dialog.take_requested_exchange().is_some());
    }
}
