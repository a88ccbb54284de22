//! Sends one DNS query to a name server. Callers set the timeout.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use agent_query_rules::dns::{HEADER_BYTES, MESSAGE_BYTES_MAX};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

/// Sends the query over UDP.
pub async fn query_udp(recursor: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let any: SocketAddr =
        if recursor.is_ipv4() { (Ipv4Addr::UNSPECIFIED, 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() };
    let socket = UdpSocket::bind(any).await?;
    // Connect the socket, so that only the recursor's datagrams arrive.
    socket.connect(recursor).await?;
    socket.send(question).await?;
    let mut reply = vec![0; MESSAGE_BYTES_MAX];
    loop {
        let length = socket.recv(&mut reply).await?;
        if is_reply_to(question, &reply[..length]) {
            reply.truncate(length);
            return Ok(reply);
        }
    }
}

/// Sends the query over TCP.
pub async fn query_tcp(recursor: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(recursor).await?;
    let length = u16::try_from(question.len()).map_err(io::Error::other)?;
    let framed = [&length.to_be_bytes()[..], question].concat();
    stream.write_all(&framed).await?;
    let length = stream.read_u16().await?;
    let mut reply = vec![0; usize::from(length)];
    stream.read_exact(&mut reply).await?;
    if is_reply_to(question, &reply) {
        Ok(reply)
    } else {
        Err(io::Error::other("the DNS reply does not match the query"))
    }
}

/// Whether `reply` is a response with the ID of `question`.
fn is_reply_to(question: &[u8], reply: &[u8]) -> bool {
    reply.len() >= HEADER_BYTES && reply[..2] == question[..2] && reply[2] & 0x80 != 0
}

/// Whether the reply has the truncation flag.
pub fn is_truncated(reply: &[u8]) -> bool {
    reply[2] & 0x02 != 0
}
