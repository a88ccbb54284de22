//! Thousands of sites in one process. Each has its own CA and connection, and redials on a real site's schedule.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_core::ca::invitation::Invitation;
use agent_core::fleet::dial::{HubSchedule, Outcome};
use agent_core::fleet::wire::{Credential, Hello, ServerInfo, Verdict};
use agent_core::plugin::digest::Digest;
use agent_runtime::env::Env;
use agent_tls::WanTls;
use agent_tls::issue::{Names, SigningCa, Validity, authority};
use agent_uplink::{Dialer, HubDialOptions, Quic, Transport, Uplink, reset_key};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, sleep, timeout};

/// The sites share this many loopback addresses and UDP sockets, because each endpoint reserves 3 MB.
const ADDRESSES: usize = 250;

/// New sites start at this interval for each server of the hub.
const START_INTERVAL: Duration = Duration::from_millis(10);

const VERDICT_TIMEOUT: Duration = Duration::from_secs(20);

/// A connection that the hub has accepted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Connection {
    pub server: IpAddr,
    pub since: Instant,
    pub transport: Transport,
}

/// The state of all sites.
#[derive(Default)]
pub struct Status {
    /// The open connections, by site number.
    pub connections: BTreeMap<usize, Connection>,
    pub last_error: String,
}

/// The running sites. Dropping it stops them.
pub struct Sites {
    status: Arc<Mutex<Status>>,
    _runtime: Runtime,
}

impl Sites {
    /// Starts `count` sites without waiting for them to connect.
    pub fn start(count: usize, invitation: &Invitation) -> io::Result<Sites> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let status = Arc::default();
        runtime.block_on(async { spawn_sites(count, invitation, &status) }).map_err(io::Error::other)?;
        Ok(Sites { status, _runtime: runtime })
    }

    pub fn status(&self) -> MutexGuard<'_, Status> {
        lock(&self.status)
    }
}

fn lock(status: &Mutex<Status>) -> MutexGuard<'_, Status> {
    status.lock().unwrap_or_else(PoisonError::into_inner)
}

fn spawn_sites(count: usize, invitation: &Invitation, status: &Arc<Mutex<Status>>) -> Result<(), String> {
    let (env, mut endpoints) = (Env::real(), Vec::new());
    for number in 0..count {
        let name = format!("shop-{number}");
        let tls = certificate(&name, env.clock.wall_ms())?;
        if number < ADDRESSES {
            let address = (Ipv4Addr::new(127, 255, number as u8, 1), 0).into();
            endpoints.push(Quic::listen(&env, address, &[], &tls, &reset_key::load(None, &env)?)?);
        }
        let endpoint = &mut endpoints[number % ADDRESSES];
        endpoint.renew(&tls)?;
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let hello = Hello {
            server: ServerInfo { node: name.clone(), version, cluster: format!("{number:032x}") },
            site: name,
            instance: env.random.u64(),
            ca: Digest::of(&tls.authority),
            external_ca: false,
            invitation: Some(Credential { id: invitation.id, secret: invitation.secret }),
            ticket: String::new(),
            wall_ms: 0,
        };
        let site = Site { number, env: env.clone(), dialer: endpoint.dialer(), hello, status: Arc::clone(status) };
        tokio::spawn(site.run(invitation.wan_addresses()));
    }
    Ok(())
}

fn certificate(site: &str, now_ms: u64) -> Result<WanTls, String> {
    let validity = Validity { from_ms: now_ms, until_ms: now_ms + 86_400_000 };
    let (ca, name) = (authority(site, &[], validity)?, format!("server.{site}.consul"));
    let names = Names { common_name: name.clone(), dns_names: vec![name], ..Names::default() };
    let leaf = SigningCa::read(ca.certificate.as_bytes(), ca.key.as_bytes())?.issue(&names, validity)?;
    WanTls::from_pem(&leaf.certificate, &leaf.key, &ca.certificate)
}

struct Site {
    number: usize,
    env: Env,
    dialer: Dialer,
    hello: Hello,
    status: Arc<Mutex<Status>>,
}

impl Site {
    async fn run(mut self, addresses: Vec<String>) {
        sleep(START_INTERVAL * (self.number / addresses.len().max(1)) as u32).await;
        let mut schedule = HubSchedule::new(self.env.random.u64());
        while let Some(address) = schedule.address(&addresses) {
            let (outcome, error) = match self.handshake(address).await {
                Ok((uplink, Verdict::Accepted(welcome))) => {
                    (self.hello.invitation, self.hello.ticket) = (None, welcome.ticket);
                    (
                        Outcome::Closed(self.hold(&uplink, welcome.server_addresses.len() > 1).await),
                        uplink.closed().await,
                    )
                }
                Ok((_, Verdict::Rejected(reason))) => (Outcome::Rejected, reason.to_string()),
                Ok((_, verdict)) => (Outcome::Unreachable, format!("{verdict:?}")),
                Err(error) => (Outcome::Unreachable, error.to_string()),
            };
            lock(&self.status).last_error = error;
            sleep(schedule.ended(self.env.now(), outcome, self.env.random.u64())).await;
        }
    }

    async fn handshake(&self, address: &str) -> Result<(Uplink, Verdict), Box<dyn Error + Send + Sync>> {
        let uplink = self.dialer.dial_hub(address, &HubDialOptions::default()).await?;
        let hello = postcard::to_allocvec(&Hello { wall_ms: self.env.clock.wall_ms(), ..self.hello.clone() })?;
        let exchange = async {
            let mut stream = uplink.open().await?;
            stream.write_all(&framed(&hello)).await?;
            let (length, mut message) = (stream.read_u32().await?, Vec::new());
            stream.take(length.into()).read_to_end(&mut message).await?;
            Ok((uplink, postcard::from_bytes(&message)?))
        };
        timeout(VERDICT_TIMEOUT, exchange).await?
    }

    /// Returns how long the connection lasted.
    async fn hold(&self, uplink: &Uplink, has_alternative: bool) -> Duration {
        let since = Instant::now();
        let connection = Connection { server: uplink.address().ip(), since, transport: uplink.transport() };
        lock(&self.status).connections.insert(self.number, connection);
        let serving = async {
            while let Ok(mut stream) = uplink.next().await {
                // The hub sends only pings, whose response is empty. A lost connection ends the loop.
                let _ = stream.write_all(&framed(&[])).await;
            }
        };
        tokio::select! {
            biased;
            () = serving => {}
            _ = uplink.close_when_silent(agent_uplink::KEEP_ALIVE_DEFAULT), if has_alternative => {}
        }
        lock(&self.status).connections.remove(&self.number);
        since.elapsed()
    }
}

/// The framing of WAN messages, repeated here so that the benchmark builds without Raft.
fn framed(message: &[u8]) -> Vec<u8> {
    [&(message.len() as u32).to_be_bytes(), message].concat()
}
