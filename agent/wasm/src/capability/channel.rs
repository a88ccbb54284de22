//! Reads and writes the byte streams of serial ports, Unix sockets and TLS connections. Also implements the host
//! function that opens a Unix socket.

use agent_tls::plugin::Session;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use wasmtime::component::Resource;

use super::gateway;
use super::serial::Port;
use super::tls::PlainConnection;
use super::{Reply, os_failure, with_timeout_ms};
use crate::bindings::device::{self, Failure};
use crate::bindings::unix;
use crate::state::RunState;

/// The maximum number of bytes that one read returns.
const READ_BYTES_MAX: u32 = 64 << 10;

/// An open serial port, Unix socket or connection of the `tls` interface.
pub struct Channel(pub(super) Stream);

pub(super) enum Stream {
    Gateway(gateway::ExclusiveConnection),
    Serial(Port),
    Unix(UnixStream),
    Plain(PlainConnection),
    Tls(Session),
}

impl device::Host for RunState {}

impl device::HostChannel for RunState {
    async fn read(&mut self, channel: Resource<Channel>, max_bytes: u32, timeout_ms: u32) -> Reply<Vec<u8>> {
        let Channel(stream) = self.table.get_mut(&channel)?;
        let mut buffer = vec![0; max_bytes.min(READ_BYTES_MAX) as usize];
        let read = with_timeout_ms(timeout_ms, async {
            let read = match stream {
                Stream::Gateway(connection) => connection.read(&mut buffer).await,
                Stream::Serial(port) => port.read(&mut buffer).await,
                Stream::Unix(socket) => socket.read(&mut buffer).await,
                Stream::Plain(plain) => plain.stream.read(&mut buffer).await,
                Stream::Tls(session) => session.read(&mut buffer).await,
            };
            read.map_err(os_failure("could not read"))
        });
        Ok(read.await.map(|length| {
            buffer.truncate(length);
            buffer
        }))
    }

    async fn write(&mut self, channel: Resource<Channel>, bytes: Vec<u8>, timeout_ms: u32) -> Reply<()> {
        let Channel(stream) = self.table.get_mut(&channel)?;
        let written = with_timeout_ms(timeout_ms, async {
            let written = match stream {
                Stream::Gateway(connection) => connection.write_all(&bytes).await,
                Stream::Serial(port) => port.write_all(&bytes).await,
                Stream::Unix(socket) => socket.write_all(&bytes).await,
                Stream::Plain(plain) => plain.stream.write_all(&bytes).await,
                Stream::Tls(session) => session.write_and_flush(&bytes).await,
            };
            written.map_err(os_failure("could not write"))
        });
        Ok(written.await)
    }

    async fn drop(&mut self, channel: Resource<Channel>) -> wasmtime::Result<()> {
        self.table.delete(channel)?;
        Ok(())
    }
}

impl unix::Host for RunState {
    async fn connect(&mut self, path: String, timeout_ms: u32) -> Reply<Resource<Channel>> {
        let connected = connect(self, &path, timeout_ms).await;
        self.register_resource(connected)
    }
}

async fn connect(run: &mut RunState, path: &str, timeout_ms: u32) -> Result<Channel, Failure> {
    let granted = run.granted_path(&run.grants.unix, "unix", path)?;
    run.consume_socket_quota()?;
    let connected = async {
        match UnixStream::connect(&granted).await {
            Ok(socket) => Ok(socket),
            Err(error) => Err(super::failure_at_path(format!("could not connect to {path}"), error, granted).await),
        }
    };
    with_timeout_ms(timeout_ms, connected).await.map(|socket| Channel(Stream::Unix(socket)))
}
