//! Simulates thousands of sites in one process. Each site has its own CA and connection, and reconnects on the same
//! schedule as a real site.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_core::ca::invitation::Invitation;
use agent_core::digest::Digest;
use agent_fleet_records::desired::Bundle;
use agent_fleet_records::wire::{HandshakeResponse, Hello, ServerInfo, SiteInvitationCredential};
use agent_fleet_rules::dial::{HubDialOutcome, HubDialSchedule};
use agent_runtime::env::Env;
use agent_tls::WanTls;
use agent_tls::issue::{CertificateNames, SigningCa, Validity, create_ca};
use agent_uplink::{DialOptions, Dialer, QuicEndpoint, TrafficCounters, Transport, Uplink, reset_key};
use agent_wan_rules::failover::failover_address;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::state::{self, read_wan_message, write_wan_message};

/// The number of loopback addresses and UDP sockets. The sites share them, because each QUIC endpoint reserves 3 MB.
const LOOPBACK_ADDRESS_COUNT: usize = 250;

/// The delay between starting one site and the next. It is divided by the number of hub servers.
///
/// A server handles a limited number of handshakes per second, and postpones the rest. Without this delay, a
/// postponed site might fall back to TCP.
const SITE_START_INTERVAL: Duration = Duration::from_millis(6);

/// The maximum number of sites that enroll at the same time. With this limit, sites start more slowly if the hub is
/// slow.
const CONCURRENT_ENROLLMENTS_MAX: usize = 32;

/// The maximum number of sites that dial at the same time. Each site may open a TCP socket, and all sites share this
/// process's open file limit.
const CONCURRENT_DIALS_MAX: usize = 8_192;

const IP_AND_UDP_HEADER_BYTES: u64 = 28;

const HUB_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);

/// A connection that the hub has accepted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Connection {
    pub server: IpAddr,
    pub since: Instant,
    pub transport: Transport,
}

/// The state of all sites.
#[derive(Default)]
pub struct FleetStatus {
    /// The open connections, by site number.
    pub connections: BTreeMap<usize, Connection>,
    uplinks: BTreeMap<usize, Uplink>,
    /// When each site last received a revision.
    pub updated: BTreeMap<usize, Instant>,
    /// The sites for which the hub has acknowledged a batch of metric values.
    pub with_values: BTreeSet<usize>,
    /// The total number of requests and updates that the sites have received from the hub.
    pub messages: u64,
    pub last_error: String,
}

impl FleetStatus {
    /// The traffic of the open connections in both directions, with headers.
    pub fn wan_bytes(&self) -> u64 {
        let total = |TrafficCounters { bytes_sent, bytes_received, datagrams, .. }| {
            bytes_sent + bytes_received + datagrams * IP_AND_UDP_HEADER_BYTES
        };
        self.uplinks.values().map(|uplink| total(uplink.traffic_counters())).sum()
    }
}

/// The running sites. Dropping this value stops them.
pub struct Sites {
    status: Arc<Mutex<FleetStatus>>,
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

    pub fn status(&self) -> MutexGuard<'_, FleetStatus> {
        lock(&self.status)
    }
}

fn lock(status: &Mutex<FleetStatus>) -> MutexGuard<'_, FleetStatus> {
    status.lock().unwrap_or_else(PoisonError::into_inner)
}

fn spawn_sites(
    count: usize,
    invitation: &Invitation,
    status: &Arc<Mutex<FleetStatus>>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let env = Env::real();
    let mut endpoints = Vec::new();
    let mut sites = Vec::new();
    let dials = Arc::new(Semaphore::new(CONCURRENT_DIALS_MAX));
    for number in 0..count {
        let name = format!("shop-{number}");
        let tls = create_site_tls(&name, env.clock.wall_ms())?;
        if number < LOOPBACK_ADDRESS_COUNT {
            let address = (Ipv4Addr::new(127, 255, number as u8, 1), 0).into();
            endpoints.push(QuicEndpoint::listen(&env, address, &[], &tls, &reset_key::load(None, &env)?)?);
        }
        let endpoint = &mut endpoints[number % LOOPBACK_ADDRESS_COUNT];
        endpoint.replace_certificate(&tls)?;
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let hello = Hello {
            server: ServerInfo { node: name.clone(), version, cluster: format!("{number:032x}") },
            site: name,
            instance: env.random.u64(),
            ca: Digest::of(&tls.authority),
            external_ca: false,
            invitation: Some(SiteInvitationCredential { id: invitation.id, secret: invitation.secret }),
            ticket: String::new(),
            wall_ms: 0,
        };
        let dialer = endpoint.dialer();
        let dials = Arc::clone(&dials);
        let status = Arc::clone(status);
        sites.push(Site { number, env: env.clone(), dialer, dials, hello, status });
    }
    tokio::spawn(start_gradually(sites, invitation.wan_addresses()));
    Ok(())
}

async fn start_gradually(sites: Vec<Site>, addresses: Vec<String>) {
    let enrollments = Arc::new(Semaphore::new(CONCURRENT_ENROLLMENTS_MAX));
    let mut starts = interval(SITE_START_INTERVAL / addresses.len().max(1) as u32);
    starts.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for site in sites {
        let enrollment = Arc::clone(&enrollments).acquire_owned().await.ok();
        starts.tick().await;
        tokio::spawn(site.run(addresses.clone(), enrollment));
    }
}

fn create_site_tls(site: &str, now_ms: u64) -> Result<WanTls, Box<dyn Error + Send + Sync>> {
    let validity = Validity { from_ms: now_ms, until_ms: now_ms + 86_400_000 };
    let ca = create_ca(site, &[], validity)?;
    let name = format!("server.{site}.consul");
    let names = CertificateNames { common_name: name.clone(), dns_names: vec![name], ..CertificateNames::default() };
    let leaf = SigningCa::read(ca.certificate.as_bytes(), ca.key.as_bytes())?.issue(&names, validity)?;
    Ok(WanTls::from_pem(&leaf.certificate, &leaf.key, &ca.certificate)?)
}

/// A connection to another hub server, and its address.
type FailoverConnection = (Uplink, String);

struct Site {
    number: usize,
    env: Env,
    dialer: Dialer,
    dials: Arc<Semaphore>,
    hello: Hello,
    status: Arc<Mutex<FleetStatus>>,
}

impl Site {
    /// Runs the site. The `enrollment` permit is released after the first attempt to connect.
    async fn run(mut self, addresses: Vec<String>, mut enrollment: Option<OwnedSemaphorePermit>) {
        let mut schedule = HubDialSchedule::new(self.env.random.u64());
        let mut bundle = Bundle::default();
        let mut replacement: Option<FailoverConnection> = None;
        loop {
            let (dialed, address) = if let Some((uplink, address)) = replacement.take() {
                schedule.set_current_address(&addresses, &address);
                (Ok(uplink), address)
            } else {
                let Some(address) = schedule.next_address(&addresses) else { return };
                (self.dial(address).await, address.clone())
            };
            let attempt = match dialed {
                Ok(uplink) => self.perform_hub_handshake(uplink).await,
                Err(error) => Err(error),
            };
            drop(enrollment.take());
            let (outcome, error) = match attempt {
                Ok((uplink, HandshakeResponse::Accepted(welcome))) => {
                    let since = Instant::now();
                    let has_alternative = welcome.server_addresses.len() > 1;
                    (self.hello.invitation, self.hello.ticket) = (None, welcome.ticket);
                    let servers = has_alternative.then_some(addresses.as_slice());
                    replacement = self.run_connection(&uplink, &mut bundle, &address, servers).await;
                    (HubDialOutcome::Closed(since.elapsed()), uplink.closed().await)
                }
                Ok((_, HandshakeResponse::Rejected(reason))) => (HubDialOutcome::Rejected, reason.to_string()),
                Ok((_, verdict)) => (HubDialOutcome::Unreachable, format!("{verdict:?}")),
                Err(error) => (HubDialOutcome::Unreachable, error.to_string()),
            };
            lock(&self.status).last_error = error;
            let delay = schedule.record_outcome(self.env.now(), outcome, self.env.random.u64());
            if replacement.is_none() {
                sleep(delay).await;
            }
        }
    }

    async fn dial(&self, address: &str) -> Result<Uplink, Box<dyn Error + Send + Sync>> {
        let _permit = self.dials.acquire().await?;
        Ok(self.dialer.dial_hub(address, &DialOptions::default()).await?)
    }

    async fn dial_other_server(&self, address: Option<&String>) -> Option<FailoverConnection> {
        let address = address?;
        Some((self.dial(address).await.ok()?, address.clone()))
    }

    async fn perform_hub_handshake(
        &self,
        uplink: Uplink,
    ) -> Result<(Uplink, HandshakeResponse), Box<dyn Error + Send + Sync>> {
        let hello = postcard::to_vec(&Hello { wall_ms: self.env.clock.wall_ms(), ..self.hello.clone() });
        let exchange = async {
            let mut stream = uplink.open_stream().await?;
            write_wan_message(&mut stream, hello).await?;
            Ok((uplink, postcard::from_bytes(&read_wan_message(&mut stream).await?)?))
        };
        timeout(HUB_HANDSHAKE_TIMEOUT, exchange).await?
    }

    /// Serves the site's connection to the hub server at `address`. Returns `None` when the connection ends.
    ///
    /// If `servers` is set, the site fails over when its hub server stops responding. In that case, returns the
    /// connection to the new server.
    async fn run_connection(
        &self,
        uplink: &Uplink,
        bundle: &mut Bundle,
        address: &str,
        servers: Option<&[String]>,
    ) -> Option<FailoverConnection> {
        let since = Instant::now();
        let connection = Connection { server: uplink.address().ip(), since, transport: uplink.transport() };
        lock(&self.status).connections.insert(self.number, connection);
        lock(&self.status).uplinks.insert(self.number, uplink.clone());
        let received = |revision: Option<u64>| {
            let mut status = lock(&self.status);
            status.messages += 1;
            status.updated.extend(revision.map(|_| (self.number, Instant::now())));
        };
        let delivered_values = || _ = lock(&self.status).with_values.insert(self.number);
        let following = state::run_simulated_site((self.number, &self.env, uplink), bundle, received, delivered_values);
        let serving = async {
            while let Ok(mut stream) = uplink.accept_stream().await {
                received(None);
                // The hub sends only pings, so reply with an empty message. A write error can be ignored, because a
                // lost connection ends the loop.
                let _ = write_wan_message(&mut stream, Ok(Vec::new())).await;
            }
        };
        let addresses = servers.unwrap_or_default();
        let random = self.env.random.u64();
        let search = move |number: usize| self.dial_other_server(failover_address(addresses, address, random, number));
        let replacement = tokio::select! {
            biased;
            () = serving => None,
            Err(error) = following => {
                uplink.close(&error.to_string());
                None
            }
            moved = uplink.fail_over_when_silent(agent_uplink::KEEP_ALIVE_DEFAULT, search), if servers.is_some() => Some(moved),
        };
        lock(&self.status).connections.remove(&self.number);
        lock(&self.status).uplinks.remove(&self.number);
        replacement
    }
}
