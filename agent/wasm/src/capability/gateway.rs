//! TCP connections to devices that serve one connection at a time. There is one queue per IP address and port for all
//! plugin runs, so two host names of the same device share a queue.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use wasmtime::component::Resource;

use super::channel::{Channel, Stream};
use super::device_queues::{DeviceGuard, DeviceQueues};
use super::{Reply, os_failure};
use crate::bindings::device::Failure;
use crate::bindings::gateway;
use crate::state::RunState;

/// The maximum time to wait for a device to close its side of a connection.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// The pause between connections. A small TCP stack needs a moment before it listens again.
const RECONNECT_PAUSE: Duration = Duration::from_millis(20);

static GATEWAY_QUEUES: DeviceQueues<SocketAddr> = DeviceQueues::new();

impl gateway::Host for RunState {
    async fn connect(&mut self, address: String, wait_ms: u32, timeout_ms: u32) -> Reply<Resource<Channel>> {
        let [wait, timeout] = [wait_ms, timeout_ms].map(|ms| Duration::from_millis(ms.into()));
        let connected = connect(self, &address, wait, timeout).await;
        self.register_resource(connected.map(|connection| Channel(Stream::Gateway(connection))))
    }
}

async fn connect(
    run: &mut RunState,
    address: &str,
    wait: Duration,
    timeout: Duration,
) -> Result<ExclusiveConnection, Failure> {
    let granted = run.resolve_granted_tcp_addresses(address).await?;
    run.consume_socket_quota()?;
    let mut wait_left = wait;
    let mut connected = Err(io::ErrorKind::AddrNotAvailable.into());
    for to in granted {
        connected = ExclusiveConnection::open(to, run.capabilities.job.clone(), &mut wait_left, timeout).await;
        if connected.is_ok() {
            break;
        }
    }
    connected.map_err(os_failure(format!("could not connect to {address}")))
}

/// An open connection, with the guard for exclusive access to the device. The field is `None` only while the connection
/// is being dropped.
pub(super) struct ExclusiveConnection(Option<(TcpStream, DeviceGuard)>);

impl ExclusiveConnection {
    /// Waits for exclusive access to the device at `to`, and connects. The waiting time is subtracted from `wait_left`.
    async fn open(
        to: SocketAddr,
        job: Arc<str>,
        wait_left: &mut Duration,
        limit: Duration,
    ) -> io::Result<ExclusiveConnection> {
        let deadline = Instant::now() + *wait_left;
        let turn = timeout_at(deadline, GATEWAY_QUEUES.wait_for_turn(to, job)).await;
        *wait_left = deadline.saturating_duration_since(Instant::now());
        let turn = turn.map_err(|_| io::Error::other("other checks kept the device busy for too long"))?;
        let stream = timeout(limit, TcpStream::connect(to)).await;
        let stream =
            stream.map_err(|_| io::Error::other(format!("no response within {} s", limit.as_secs_f64())))??;
        stream.set_nodelay(true)?;
        Ok(ExclusiveConnection(Some((stream, turn))))
    }

    fn stream_and_guard_mut(&mut self) -> &mut (TcpStream, DeviceGuard) {
        self.0.as_mut().expect("the connection is open until it is dropped")
    }

    pub(super) async fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (stream, turn) = self.stream_and_guard_mut();
        stream.read(buffer).await.inspect(|_| turn.record_device_activity())
    }

    pub(super) async fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream_and_guard_mut().0.write_all(bytes).await
    }
}

impl Drop for ExclusiveConnection {
    fn drop(&mut self) {
        if let (Some((stream, turn)), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn(close(stream, turn));
        }
    }
}

/// Closes a connection. Keeps exclusive access (`turn`) until the device is ready for the next connection.
async fn close(mut stream: TcpStream, turn: DeviceGuard) {
    let closed_by_device = async {
        stream.shutdown().await?;
        while stream.read(&mut [0; 256]).await? > 0 {}
        io::Result::Ok(())
    };
    // Ignore a failure or timeout, because dropping the stream closes the connection anyway.
    let _ = timeout(CLOSE_TIMEOUT, closed_by_device).await;
    drop(stream);
    tokio::time::sleep(RECONNECT_PAUSE).await;
    drop(turn);
}
