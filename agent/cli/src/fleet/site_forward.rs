//! `site forward`: connects a local port, or standard input and output, to a port at a site.

use std::fs::File;
use std::io::{self, Read};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt;
use std::time::Duration;

use agent_api::Error;
use agent_compat::goflag::FlagSpec;
use agent_fleet_records::forward::{CONNECTION_TIME_LIMIT_DEFAULT, Target, UPGRADE_PROTOCOL, parse_time_limit};
use agent_runtime::env::Stream;
use agent_runtime::task::spawn;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncWrite, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use crate::client::Client;
use crate::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use crate::resource::build_call_with_name;
use crate::signals::Signals;

const INPUT_CHUNK_BYTES: usize = 16 << 10;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "site forward",
    synopsis: "Connect to a TCP port at a site",
    arguments: "[options] site node:port",
    about: "Opens a local port that leads to a port of a node or an IP address at a site. The site's\n\
        servers must list the target in fleet.forward, and the token needs forward = \"write\".\n\n\
        If standard input and output are both pipes, as for OpenSSH's ProxyCommand, the command\n\
        connects them to the target instead, unless -listen is given.",
    examples: &["site forward -listen=127.0.0.1:2222 shop-17 till-1:22", "site forward -stdio shop-17 till-1:22"],
    flags: &[
        FlagSpec::value("listen", "address", "The loopback address and port to open. The default is a free port."),
        FlagSpec::bool("stdio", "Connect standard input and output to the target, and open no port."),
        FlagSpec::value("time-limit", "duration", "When to close all connections: at most 12h. The default is 1h."),
    ],
    run: Some(forward),
    ..COMMAND_DEFAULTS
}];

fn forward(run: &mut Invocation) -> Result<(), Failure> {
    let [site, target] = run.args() else {
        return Err(Failure::new(format!("Specify a site name and NODE:PORT.\n\n{}", run.help)));
    };
    let site = site.clone();
    let target = target.parse::<Target>().map_err(Failure::new)?;
    let limit = run
        .flags
        .last("time-limit")
        .map_or(Ok(CONNECTION_TIME_LIMIT_DEFAULT), parse_time_limit)
        .map_err(Failure::new)?;
    let listen = listen_address(run)?;
    let client = run.client()?;
    let forward = SiteForwarder { client: &client, site, target, deadline: Instant::now() + limit };
    client.block_on(async {
        let work = async {
            match listen {
                Some(address) => forward.serve_port(run, address).await,
                None => forward.serve_stdio().await,
            }
        };
        // The hub also closes the forwarded connections at the deadline, which would look like a normal end of the
        // session. Therefore treat any result at or after the deadline as a timeout.
        let ended = timeout_at(forward.deadline, work).await.ok().filter(|_| Instant::now() < forward.deadline);
        ended.unwrap_or_else(|| Err(Failure::new("The time limit was reached. For more time, use -time-limit.")))
    })
}

/// Returns the address to listen on, or `None` to use standard input and output.
fn listen_address(run: &Invocation) -> Result<Option<SocketAddr>, Failure> {
    match (run.flags.last("listen"), run.flags.bool("stdio")) {
        (Some(_), true) => Err(Failure::new("Specify only one of -listen and -stdio")),
        (None, true) => Ok(None),
        (None, false) if is_pipe(io::stdin().as_fd()) && is_pipe(io::stdout().as_fd()) => Ok(None),
        (text, false) => {
            // Accept only loopback addresses. The port has no authentication, so other hosts must not reach it.
            let address = text.unwrap_or("127.0.0.1:0").parse::<SocketAddr>().ok();
            let address = address.filter(|address| address.ip().is_loopback()).map(Some);
            address.ok_or_else(|| Failure::new("-listen must be a loopback address and a port, as in 127.0.0.1:2222"))
        }
    }
}

fn is_pipe(descriptor: BorrowedFd<'_>) -> bool {
    let metadata = descriptor.try_clone_to_owned().and_then(|owned| File::from(owned).metadata());
    metadata.is_ok_and(|metadata| metadata.file_type().is_fifo() || metadata.file_type().is_socket())
}

struct SiteForwarder<'a> {
    client: &'a Client,
    site: String,
    target: Target,
    deadline: Instant,
}

impl SiteForwarder<'_> {
    /// Opens one connection to the target, and asks the hub to close it at `self.deadline`.
    async fn connect(&self) -> Result<Box<dyn Stream>, Failure> {
        let left = self.deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
        let call = build_call_with_name("PUT", "/v1/sites/forward", &self.site)
            .with("address", self.target.to_string())
            .with("time-limit", format!("{}ms", left.as_millis()));
        self.client.upgrade(call, UPGRADE_PROTOCOL).await.map_err(|error| {
            self.failure(match error {
                Error::Status { message, .. } if !message.is_empty() => message,
                other => other.to_string(),
            })
        })
    }

    fn failure(&self, cause: impl std::fmt::Display) -> Failure {
        Failure::new(format!("Error forwarding to {} at {}: {cause}", self.target, self.site))
    }

    /// Connects standard input and output to the target. Returns when the target closes its output.
    async fn serve_stdio(&self) -> Result<(), Failure> {
        let (mut from_target, to_target) = tokio::io::split(self.connect().await?);
        // Ignore the result of this task. Even if the target stops reading its input, its remaining output must still
        // be copied.
        spawn(send_standard_input(to_target));
        let copied = tokio::io::copy(&mut from_target, &mut tokio::io::stdout()).await;
        copied.map(drop).map_err(|error| self.failure(error))
    }

    /// Runs until a shutdown signal arrives.
    async fn serve_port(&self, run: &mut Invocation<'_>, address: SocketAddr) -> Result<(), Failure> {
        let failed = |error: io::Error| Failure::new(format!("Error listening on {address}: {error}"));
        let listener = TcpListener::bind(address).await.map_err(failed)?;
        // Open a test connection, so that a refusal is reported at startup and not only when the first client connects.
        let mut test = self.connect().await?;
        test.shutdown().await.map_err(|error| self.failure(error))?;
        drop(test);
        let mut signals = Signals::listen()?;
        let mut connections = FuturesUnordered::new();
        let local = listener.local_addr().map_err(failed)?;
        run.print_line(&format!("Forwarding {local} to {} at {}", self.target, self.site));
        // Ignore a write error, so that a closed pipe does not end the command.
        let _ = run.out.flush();
        loop {
            tokio::select! {
                biased;
                _ = signals.next() => return Ok(()),
                Some(ended) = connections.next() => {
                    if let Err(Failure { message, .. }) = ended {
                        run.eprint_line(&message);
                    }
                }
                accepted = listener.accept() => connections.push(self.serve_client(accepted.map_err(failed)?.0)),
            }
        }
    }

    async fn serve_client(&self, mut client: TcpStream) -> Result<(), Failure> {
        client.set_nodelay(true).map_err(|error| self.failure(error))?;
        let mut target = self.connect().await?;
        copy_bidirectional(&mut client, &mut target).await.map(drop).map_err(|error| self.failure(error))
    }
}

/// Copies standard input to the target. A dedicated thread reads the input, because a pending read in the Tokio runtime
/// would delay the exit of the process.
async fn send_standard_input(mut to_target: impl AsyncWrite + Unpin) -> io::Result<()> {
    let (tx, mut rx) = mpsc::channel::<Vec<u8>>(1);
    std::thread::Builder::new().spawn(move || {
        let mut buffer = vec![0; INPUT_CHUNK_BYTES];
        while let Ok(length @ 1..) = io::stdin().read(&mut buffer)
            && tx.blocking_send(buffer[..length].to_vec()).is_ok()
        {}
    })?;
    while let Some(chunk) = rx.recv().await {
        to_target.write_all(&chunk).await?;
        to_target.flush().await?;
    }
    to_target.shutdown().await
}
