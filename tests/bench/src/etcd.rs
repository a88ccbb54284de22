//! etcd 3.5: the command line for a three-server cluster, and a write load.
//!
//! Writes use gRPC, as etcd's clients do: a protobuf message after a 5-byte prefix, on one HTTP/2 connection per
//! client.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

use crate::load::{Client, LoadPlan, Outcome, run};
use crate::subject::{Role, Target};

/// The client port. It is the same as Consul's API port, because etcd never shares an address with an agent.
pub const PORT: u16 = 8500;

/// Returns the command line for one of the three servers.
pub fn arguments(role: &Role, address: Ipv4Addr, folder: &Path) -> Vec<String> {
    let alone = vec![address];
    let members = match role {
        Role::Server(members) => members,
        Role::Alone | Role::Site(_) | Role::Client(_) => &alone,
    };
    let peer = |address: &Ipv4Addr| format!("{address}=http://{address}:8300");
    let cluster: Vec<String> = members.iter().map(peer).collect();
    [
        ("name", address.to_string()),
        ("data-dir", folder.join("data").display().to_string()),
        ("listen-client-urls", format!("http://{address}:{PORT}")),
        ("advertise-client-urls", format!("http://{address}:{PORT}")),
        ("listen-peer-urls", format!("http://{address}:8300")),
        ("initial-advertise-peer-urls", format!("http://{address}:8300")),
        ("initial-cluster", cluster.join(",")),
        ("log-level", "error".to_owned()),
    ]
    .map(|(flag, value)| format!("--{flag}={value}"))
    .into()
}

/// A client with its own connection.
struct Writer {
    number: usize,
    keys: u64,
    uri: String,
    connection: SendRequest<Full<Bytes>>,
}

impl Client for Writer {
    async fn exchange(&mut self, turn: u64) -> io::Result<()> {
        let key = format!("bench/write/{:03}/{:04}", self.number, turn % self.keys);
        let request = Request::post(&self.uri)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Full::new(encode_put_request(key.as_bytes(), format!("{turn:0>100}").as_bytes())))
            .map_err(io::Error::other)?;
        let response = self.connection.send_request(request).await.map_err(io::Error::other)?;
        let refused = response.headers().get("grpc-status").is_some_and(|status| status != "0");
        let body = response.into_body().collect().await.map_err(io::Error::other)?;
        let failed =
            body.trailers().and_then(|trailers| trailers.get("grpc-status")).is_some_and(|status| status != "0");
        if refused || failed { Err(io::Error::other("etcd refused a write")) } else { Ok(()) }
    }
}

/// Encodes an uncompressed `PutRequest`. The key is field 1 and the value is field 2.
fn encode_put_request(key: &[u8], value: &[u8]) -> Bytes {
    let mut message = Vec::with_capacity(key.len() + value.len() + 9);
    for (tag, field) in [(0x0a, key), (0x12, value)] {
        message.extend([tag, u8::try_from(field.len()).expect("fields are shorter than 128 bytes")]);
        message.extend(field);
    }
    let mut framed = vec![0];
    framed.extend(u32::try_from(message.len()).expect("messages are small").to_be_bytes());
    framed.extend(message);
    framed.into()
}

/// Runs a write load in which each client cycles through its own `keys` keys.
///
/// # Errors
/// A client cannot connect, or etcd has exited. Request errors are reported in the outcome.
pub fn run_etcd_write_load(plan: LoadPlan, target: &impl Target, keys: u64) -> io::Result<Outcome> {
    let address = target.api();
    run(plan, target, |number| open(address, number, keys))
}

async fn open(address: SocketAddr, number: usize, keys: u64) -> io::Result<Writer> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (connection, driver) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await.map_err(io::Error::other)?;
    // The task ends with the connection, and any error reaches the pending request.
    tokio::spawn(async move { drop(driver.await) });
    Ok(Writer { number, keys, uri: format!("http://{address}/etcdserverpb.KV/Put"), connection })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_put_request_uses_grpc_framing() {
        assert_eq!(&encode_put_request(b"k", b"vv")[..], [0, 0, 0, 0, 7, 0x0a, 1, b'k', 0x12, 2, b'v', b'v']);
    }
}
