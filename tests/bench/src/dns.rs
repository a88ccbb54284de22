//! DNS load generation. Each client has one UDP socket and one query in flight.
//!
//! Queries are encoded by hand (RFC 1035, section 4.1). They omit EDNS, like the queries of `dig +noedns` and most stub
//! resolvers. The client checks only a response's header, its question and the start of its first record. If a datagram
//! is lost, the client stalls. The stall is reported as an error when the load ends.

use std::io;
use std::net::SocketAddr;

use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use crate::load::{Client, LoadOutcome, LoadPlan, run};
use crate::options::SystemKind;
use crate::process_under_test::ProcessUnderTest;

/// The A record type (RFC 1035).
pub const A: u16 = 1;
/// The SRV record type (RFC 2782).
pub const SRV: u16 = 33;

/// The maximum number of answers that lictor and Consul return without EDNS. Every queried service has at least this
/// many instances.
const ANSWERS_WITHOUT_EDNS_MAX: u16 = 3;

struct Resolver {
    socket: UdpSocket,
    query: Vec<u8>,
    answer: Vec<u8>,
    echoed: bool,
}

impl Client for Resolver {
    async fn exchange(&mut self, turn: u64) -> io::Result<()> {
        let id = (turn as u16).to_be_bytes();
        self.query[..2].copy_from_slice(&id);
        rustix::net::send(&self.socket, &self.query, SendFlags::empty())?;
        let length = self.receive().await?;
        let answer = &self.answer[..length];
        if self.echoed && answer == self.query || !self.echoed && is_expected_response(answer, &self.query) {
            return Ok(());
        }
        Err(io::Error::other(format!("not a positive answer: {:02x?}", answer.get(..12).unwrap_or(answer))))
    }
}

impl Resolver {
    /// Waits for the response to the query in flight. To avoid a wasted system call, reads only when the socket is
    /// ready, and clears the socket's readiness flag after each read.
    async fn receive(&mut self) -> io::Result<usize> {
        let mut received = Err(Errno::WOULDBLOCK);
        while received == Err(Errno::WOULDBLOCK) {
            self.socket.readable().await?;
            let _: io::Result<()> = self.socket.try_io(Interest::READABLE, || {
                received =
                    rustix::net::recv(&self.socket, &mut self.answer[..], RecvFlags::empty()).map(|(got, _)| got);
                Err(io::ErrorKind::WouldBlock.into())
            });
        }
        Ok(received?)
    }
}

/// Returns whether `packet` is a successful response to `query`. Its first record must have the queried name and type.
/// It must have exactly `ANSWERS_WITHOUT_EDNS_MAX` answers, because every queried service has at least that many
/// instances.
pub fn is_expected_response(packet: &[u8], query: &[u8]) -> bool {
    let Some((question, records)) = packet.split_at_checked(query.len()) else { return false };
    let kind = &query[query.len() - 4..query.len() - 2];
    question[..2] == query[..2]
        && question[2] & 0x80 != 0
        && question[3] & 0x0f == 0
        && question[6..8] == ANSWERS_WITHOUT_EDNS_MAX.to_be_bytes()
        && question[12..] == query[12..]
        && records.starts_with(&[0xc0, 12])
        && records[2..].starts_with(kind)
}

/// Encodes a query with ID 0.
pub fn encode_query(name: &str, kind: u16) -> Vec<u8> {
    // The header has the "recursion desired" flag and a question count of 1.
    let mut packet = vec![0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        packet.push(u8::try_from(label.len()).expect("our names have short labels"));
        packet.extend_from_slice(label.as_bytes());
    }
    packet.push(0);
    packet.extend_from_slice(&kind.to_be_bytes());
    packet.extend_from_slice(&[0, 1]);
    packet
}

/// Runs a load of queries for one name and record type.
///
/// # Errors
/// A socket cannot be created, or the agent has exited. Query errors are reported in the outcome.
pub fn run_dns_load(
    plan: LoadPlan,
    subject: &ProcessUnderTest,
    name: &'static str,
    kind: u16,
) -> io::Result<LoadOutcome> {
    let address = subject.dns();
    let echoed = subject.kind == SystemKind::Limit;
    run(plan, subject, |_| async move {
        let socket = UdpSocket::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await?;
        socket.connect(address).await?;
        Ok(Resolver { socket, query: encode_query(name, kind), answer: vec![0; 4096], echoed })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_encoded_as_in_rfc_1035() {
        let packet = encode_query("web.service.consul", SRV);
        assert_eq!(&packet[12..], b"\x03web\x07service\x06consul\x00\x00\x21\x00\x01");
    }

    #[test]
    fn the_dns_client_accepts_only_complete_successful_responses() {
        let query = encode_query("a.b", A);
        let answer = |header: &[u8; 12], kind: u8| {
            [&header[..], &query[12..], &[0xc0, 12, 0, kind, 0, 1, 0, 0, 0, 0, 0, 4, 10, 0, 0, 1]].concat()
        };
        let positive = [0, 0, 0x85, 0, 0, 1, 0, 3, 0, 0, 0, 0];
        assert!(is_expected_response(&answer(&positive, 1), &query));
        assert!(!is_expected_response(&answer(&positive, 28), &query), "another type");
        assert!(
            !is_expected_response(&answer(&[0, 8, 0x85, 0, 0, 1, 0, 3, 0, 0, 0, 0], 1), &query),
            "another query's answer"
        );
        assert!(!is_expected_response(&answer(&[0, 0, 0x85, 3, 0, 1, 0, 3, 0, 0, 0, 0], 1), &query), "NXDOMAIN");
        assert!(
            !is_expected_response(&answer(&[0, 0, 0x85, 0, 0, 1, 0, 2, 0, 0, 0, 0], 1), &query),
            "a record is missing"
        );
        assert!(!is_expected_response(&positive, &query), "only a header");
    }
}
