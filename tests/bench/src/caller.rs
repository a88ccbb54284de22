//! A sequential HTTP client for setting up and inspecting agents. It is never used to measure throughput.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, sleep, timeout};

use crate::wire::{self, Connection, Head};

/// The timeout for an agent to start, become the leader or respond.
pub const AGENT_TIMEOUT: Duration = Duration::from_secs(60);

/// A blocking client that reconnects when its connection is lost.
pub struct SetupClient {
    address: Ipv4Addr,
    runtime: Runtime,
    connection: Option<Connection>,
    request: Vec<u8>,
}

impl SetupClient {
    /// Creates a client for the agent at this address. It connects on the first request.
    ///
    /// # Errors
    /// The async runtime can't be created.
    pub fn new(address: Ipv4Addr) -> io::Result<SetupClient> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(SetupClient { address, runtime, connection: None, request: Vec::new() })
    }

    /// PUTs a body, and expects the status 200.
    ///
    /// # Errors
    /// The request failed, or the status was not 200. For an unexpected status, the error includes the path and the
    /// response.
    pub fn put(&mut self, path: &str, body: &[u8]) -> io::Result<Vec<u8>> {
        self.request.clear();
        wire::encode_put(&mut self.request, format_args!("{path}"), body);
        self.expect_success(path)
    }

    /// DELETEs a path, and expects the status 200.
    ///
    /// # Errors
    /// The request failed, or the status was not 200. For an unexpected status, the error includes the path and the
    /// response.
    pub fn delete(&mut self, path: &str) -> io::Result<Vec<u8>> {
        self.request.clear();
        wire::encode_delete(&mut self.request, format_args!("{path}"));
        self.expect_success(path)
    }

    /// GETs a path, and expects the status 200.
    ///
    /// # Errors
    /// The request failed, or the status was not 200. For an unexpected status, the error includes the path and the
    /// response.
    pub fn get(&mut self, path: &str) -> io::Result<Vec<u8>> {
        self.request.clear();
        wire::encode_get(&mut self.request, format_args!("{path}"));
        self.expect_success(path)
    }

    fn expect_success(&mut self, path: &str) -> io::Result<Vec<u8>> {
        let (head, body) = self.exchange()?;
        match head.status {
            200 => Ok(body),
            status => Err(io::Error::other(format!("{path}: {status} {}", String::from_utf8_lossy(&body)))),
        }
    }

    fn exchange(&mut self) -> io::Result<(Head, Vec<u8>)> {
        let SetupClient { address, runtime, connection, request } = self;
        let exchange = async {
            let mut open = match connection.take() {
                Some(open) => open,
                None => Connection::open(wire::api_address(*address)).await?,
            };
            let head = open.exchange(request).await?;
            let body = std::mem::take(&mut open.body);
            *connection = Some(open);
            Ok((head, body))
        };
        runtime.block_on(async { timeout(AGENT_TIMEOUT, exchange).await })?
    }

    /// Polls every millisecond until the response has the status 200 and satisfies `enough`.
    ///
    /// # Errors
    /// [`AGENT_TIMEOUT`] elapsed, or `running` returned `false`. The error includes the last result.
    pub fn poll_until(
        &mut self,
        path: &str,
        mut running: impl FnMut() -> bool,
        enough: impl Fn(&[u8]) -> bool,
    ) -> io::Result<()> {
        let deadline = Instant::now() + AGENT_TIMEOUT;
        loop {
            let met = match self.get(path) {
                Ok(body) if enough(&body) => return Ok(()),
                Ok(body) => String::from_utf8_lossy(&body).into_owned(),
                Err(error) => error.to_string(),
            };
            if Instant::now() > deadline || !running() {
                return Err(io::Error::other(format!("{path} was not as expected: {met}")));
            }
            self.pause(Duration::from_millis(1));
        }
    }

    /// Sleeps, for example between polls or while an idle agent is measured.
    pub fn pause(&self, length: Duration) {
        self.runtime.block_on(async { sleep(length).await });
    }
}
