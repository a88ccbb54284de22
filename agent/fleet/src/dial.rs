//! The site's side of a site connection. The leader keeps one connection to each hub.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::leader::Leader;
use agent_cluster::wan::DialFailureView;
use agent_cluster::wan::exchange::{read_message_up_to, split_message, write_message};
use agent_cluster::wan::site_connections::{Links, verify_against_pinned_ca};
use agent_core::ca::invitation::Invitation;
use agent_core::ca::pinned::PinnedCa;
use agent_core::digest::Digest;
use agent_core::sites::FleetMembership;
use agent_core::state::Command;
use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use agent_fleet_records::hub::{self, Hub, HubRecords};
use agent_fleet_records::wire::{HandshakeResponse, Hello, Rejection, SiteInvitationCredential, Welcome};
use agent_fleet_rules::dial::{AvoidedServers, HubDialOutcome, HubDialSchedule, find_address_with_other_port};
use agent_runtime::silence;
use agent_runtime::task::SpawnBoxed;
use agent_tls::WanTls;
use agent_uplink::{DialOptions, Dialer, StallError, Transport, TransportChoice, Uplink};
use agent_wan_rules::failover::failover_address;
use agent_wan_rules::keep_alive::TcpFallback;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout};
use tracing::{Instrument, info_span};

use crate::Fleet;
use crate::accept::SITE_ADMISSION_TIMEOUT;
use crate::connections::build_connection_details;
use crate::dialer::keep_alive::{HubConnectionRef, MOVE_TO_TCP_REASON};
use crate::hub_link::HubLink;
use crate::inbound::{self, RemoteEnd};

const HANDSHAKE_RESPONSE_BYTES_MAX: usize = 32 << 10;

/// The timeout for trying QUIC on another port of the hub, after a site has connected over TCP.
const ALTERNATE_QUIC_DIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// The results of this server's attempts to connect to its hubs.
#[derive(Default)]
pub(super) struct HubConnectionAttempts {
    /// The last connection failure of each disconnected hub, by hub name.
    pub failures: BTreeMap<String, DialFailureView>,
    /// The addresses at which a hub has authenticated itself.
    pub hub_addresses: BTreeSet<String>,
    /// The details of the latest connection that each hub accepted, by hub name.
    pub reached: BTreeMap<String, HubConnectionInfo>,
}

/// What the site learned about a hub from one connection.
pub(super) struct HubConnectionInfo {
    /// The address at which the site reached the hub.
    pub address: SocketAddr,
    /// The number of servers in the hub's latest announcement.
    pub servers: usize,
}

/// The details of a new connection to a hub, before the site has sent its hello.
struct DialedHub {
    address: String,
    /// The CA that authenticated the hub.
    ca: PinnedCa,
    /// The certificate that the site presented.
    tls: Arc<WanTls>,
}

/// A connection on which the hub has responded to the site's handshake.
struct HandshakeResult {
    uplink: Uplink,
    /// The CA that authenticated the hub.
    ca: PinnedCa,
    /// The digest of this site's own CA, as presented to the hub.
    own_ca: Digest,
    verdict: HandshakeResponse,
    /// How long the hub took to respond.
    waited: Duration,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum AttemptError {
    #[error("{0}")]
    Failed(String),
    #[error("the hub has no leader")]
    Unavailable { server: IpAddr, waited: Duration },
    #[error("{cause}")]
    Unanswered { server: IpAddr, cause: String },
    #[error("the hub rejected this site: {0}")]
    Rejected(Rejection),
    #[error(transparent)]
    Stalled(#[from] StallError),
}

fn failed_attempt_error(cause: impl ToString) -> AttemptError {
    AttemptError::Failed(cause.to_string())
}

/// Runs one task for each hub while this server is the leader.
pub(super) async fn maintain_hub_connections(fleet: &Arc<Fleet>, links: &Arc<Links>) {
    loop {
        fleet.context.leader_scope().run_for_one_term(|leader| connect_to_hubs(fleet, links, leader)).await;
        fleet.dialer.attempts.send_modify(|attempts| attempts.failures.clear());
    }
}

async fn connect_to_hubs(fleet: &Arc<Fleet>, links: &Arc<Links>, leader: Leader) {
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<String, AbortHandle>::new();
    let mut changed = fleet.context.store.watch(&[Topic::documents(Collection::Site)]);
    loop {
        let wanted: BTreeSet<String> =
            fleet.context.store.read(|state| state.hubs().map(|(name, _)| name.into()).collect());
        running.extract_if(.., |name, _| !wanted.contains(name)).for_each(|(_, task)| task.abort());
        fleet.dialer.attempts.send_modify(|attempts| attempts.failures.retain(|name, _| wanted.contains(name)));
        while tasks.try_join_next().is_some() {}
        for name in wanted {
            let connection = HubConnection {
                leader: leader.clone(),
                fleet: Arc::clone(fleet),
                links: Arc::clone(links),
                name: name.clone(),
                transports: TransportChoice::default(),
                tcp_move: TcpFallback::default(),
                avoided: AvoidedServers::default(),
                replacement: None,
            };
            running.entry(name).or_insert_with_key(|hub| {
                tasks.spawn_boxed(connection.run().instrument(info_span!("hub_connection", hub)))
            });
        }
        (&mut changed).await;
    }
}

struct HubConnection {
    leader: Leader,
    fleet: Arc<Fleet>,
    links: Arc<Links>,
    name: String,
    transports: TransportChoice,
    tcp_move: TcpFallback,
    avoided: AvoidedServers,
    /// A new connection to another hub server, opened to replace a connection that went silent.
    replacement: Option<(Uplink, DialedHub)>,
}

impl HubConnection {
    async fn run(mut self) {
        let fleet = Arc::clone(&self.fleet);
        let mut schedule = HubDialSchedule::new(fleet.context.env.random.u64());
        loop {
            let hub = fleet.context.store.read(|state| state.hub(&self.name)).map(|record| record.content.known);
            let hub = hub.unwrap_or_default();
            let addresses = fleet.dialer.hub_addresses(&self.name, &hub);
            let address = match &self.replacement {
                Some((_, dialed)) => {
                    schedule.set_current_address(&addresses, &dialed.address);
                    dialed.address.clone()
                }
                None => schedule.next_address(&addresses).cloned().unwrap_or_default(),
            };
            let outcome = match self.connect_and_serve(&hub, &address).await {
                Ok(lasted) => HubDialOutcome::Closed(lasted),
                Err(error) => self.record_failed_attempt(&address, &error),
            };
            let delay = schedule.record_outcome(fleet.context.env.now(), outcome, fleet.context.env.random.u64());
            if self.replacement.is_none() && timeout(delay, self.wait_for_operator_action(&hub)).await.is_ok() {
                schedule = HubDialSchedule::new(fleet.context.env.random.u64());
            }
        }
    }

    /// Records why an attempt has failed and which server to avoid. Returns the outcome, which the caller passes to the
    /// retry schedule.
    fn record_failed_attempt(&mut self, address: &str, error: &AttemptError) -> HubDialOutcome {
        let hint = matches!(error, AttemptError::Rejected(_))
            .then(|| format!("; this device's fingerprint is {}", self.own_fingerprint()));
        self.record_connection_failure(address, format!("{error}{}", hint.unwrap_or_default()));
        if let AttemptError::Unavailable { server, .. } | AttemptError::Unanswered { server, .. } = error {
            self.avoided.record_failure(self.fleet.context.env.now(), *server);
        }
        match error {
            AttemptError::Rejected(_) => HubDialOutcome::Rejected,
            AttemptError::Unavailable { waited, .. } => HubDialOutcome::Unavailable(*waited),
            AttemptError::Failed(_) | AttemptError::Unanswered { .. } | AttemptError::Stalled(_) => {
                HubDialOutcome::Unreachable
            }
        }
    }

    /// Waits until an operator runs `join -wan`, or until a new invitation has been stored.
    async fn wait_for_operator_action(&self, before: &Hub) {
        let fleet = &self.fleet;
        let mut changed = fleet.context.store.watch(&[Topic::documents(Collection::Site)]);
        let stored = || fleet.context.store.read(|state| state.hub(&self.name)?.content.known.invitation());
        while stored().is_none_or(|invitation| Some(invitation) == before.invitation()) {
            tokio::select! {
                biased;
                () = fleet.dialer.redial.notified() => return,
                () = &mut changed => {}
            }
        }
    }

    /// Connects to the hub, and serves the connection until it ends. Returns how long the connection lasted.
    async fn connect_and_serve(&mut self, hub: &Hub, address: &str) -> Result<Duration, AttemptError> {
        let HandshakeResult { uplink, ca, own_ca, verdict, waited } = match self.replacement.take() {
            Some((uplink, dialed)) => Box::pin(self.send_hello_and_await_verdict(hub, uplink, dialed)).await?,
            None => self.connect(hub, address).await?,
        };
        self.transports.record_connected(uplink.transport());
        if self.fleet.receiver.managing_hub().is_none_or(|hub| hub == self.name) {
            let is_unregistered =
                matches!(verdict, HandshakeResponse::Rejected(Rejection::Revoked | Rejection::Retired));
            self.fleet.dialer.is_unregistered.send_replace(is_unregistered);
        }
        let connected = Instant::now();
        match verdict {
            HandshakeResponse::Accepted(welcome) => {
                let faults = &self.fleet.context.env.faults;
                faults
                    .check_peer_version(&format!("hub {}", self.name), Some(&welcome.server.version))
                    .inspect_err(|refusal| uplink.close(&refusal.to_string()))
                    .map_err(failed_attempt_error)?;
                let replacement = self.serve_hub_connection(&uplink, address, *welcome, ca, own_ca).await?;
                self.replacement = replacement;
            }
            HandshakeResponse::Pending => {
                let fingerprint = self.own_fingerprint();
                self.record_connection_failure(
                    address,
                    format!("waiting for approval at the hub; this device's fingerprint is {fingerprint}"),
                );
                uplink.closed().await;
            }
            HandshakeResponse::Unavailable => {
                return Err(AttemptError::Unavailable { server: uplink.address().ip(), waited });
            }
            HandshakeResponse::Rejected(reason) => {
                if reason == Rejection::Retired {
                    self.fleet.dialer.retired_by.send_replace(Some(self.name.clone()));
                }
                return Err(AttemptError::Rejected(reason));
            }
        }
        self.transports.record_outcome(uplink.connection_outcome(connected.elapsed(), self.keep_alive_interval()));
        if uplink.closed().await == MOVE_TO_TCP_REASON {
            self.tcp_move.activate(self.fleet.context.env.now());
        } else {
            self.tcp_move.record_disconnect(self.fleet.context.env.now());
        }
        self.transports.set_cheaper_transport(if self.tcp_move.is_active() { Transport::Tcp } else { Transport::Quic });
        Ok(connected.elapsed())
    }

    /// The keepalive interval to dial with.
    fn keep_alive_interval(&self) -> Duration {
        self.tcp_move.next_keep_alive_interval(self.fleet.context.settings.keep_alive)
    }

    fn own_fingerprint(&self) -> String {
        let endpoint = self.fleet.dialer.endpoint.borrow();
        endpoint.as_ref().map(|(_, tls)| PinnedCa::new(&tls.authority).fingerprint()).unwrap_or_default()
    }

    /// Performs the handshake over the preferred transport. If that transport stalls, tries the other transport.
    async fn connect(&self, hub: &Hub, address: &str) -> Result<HandshakeResult, AttemptError> {
        match Box::pin(self.handshake(hub, address, self.transports.preferred())).await {
            Err(AttemptError::Stalled(stalled)) => {
                self.record_connection_failure(address, stalled.to_string());
                Box::pin(self.handshake(hub, address, stalled.0.other())).await
            }
            result => result,
        }
    }

    async fn dial(&self, dialer: &Dialer, hub: &Hub, address: &str, prefer: Transport) -> Result<Uplink, AttemptError> {
        let fleet = &self.fleet;
        let keep_alive = self.keep_alive_interval();
        let proxy = fleet.context.settings.proxy.clone();
        let options = DialOptions { keep_alive, prefer, proxy };
        let avoided = self.avoided.list(fleet.context.env.now());
        let mut uplink =
            dialer.dial_hub_avoiding_addresses(address, &options, avoided).await.map_err(failed_attempt_error)?;
        // If the dial fell back to TCP, try QUIC on another port of the same host. The dialed port may be the hub's
        // `wan.extra_tcp_port`, which does not accept QUIC.
        if (prefer, uplink.transport()) == (Transport::Quic, Transport::Tcp)
            && let Some(other) = find_address_with_other_port(address, &fleet.dialer.hub_addresses(&self.name, hub))
            && let Ok(Ok(better)) = timeout(
                uplink.extend_timeout_for_rtt(ALTERNATE_QUIC_DIAL_TIMEOUT),
                dialer.dial_hub_avoiding_addresses(other, &options, avoided),
            )
            .await
            && fleet.dialer.authenticate_hub(&self.name, hub, &better).is_ok()
        {
            std::mem::replace(&mut uplink, better)
                .close("the site closed this connection after reconnecting to the hub on another port");
        }
        Ok(uplink)
    }

    async fn handshake(&self, hub: &Hub, address: &str, prefer: Transport) -> Result<HandshakeResult, AttemptError> {
        let (uplink, dialed) = self.dial_and_authenticate(hub, address, prefer).await?;
        self.send_hello_and_await_verdict(hub, uplink, dialed).await
    }

    async fn dial_and_authenticate(
        &self,
        hub: &Hub,
        address: &str,
        prefer: Transport,
    ) -> Result<(Uplink, DialedHub), AttemptError> {
        let fleet = &self.fleet;
        let (dialer, tls) = fleet
            .dialer
            .endpoint
            .borrow()
            .clone()
            .ok_or_else(|| failed_attempt_error("this server is not listening on its WAN port"))?;
        let uplink = self.dial(&dialer, hub, address, prefer).await?;
        let ca = fleet.dialer.authenticate_hub(&self.name, hub, &uplink).map_err(failed_attempt_error)?;
        fleet.dialer.attempts.send_modify(|attempts| _ = attempts.hub_addresses.insert(address.to_owned()));
        Ok((uplink, DialedHub { address: address.to_owned(), ca, tls }))
    }

    /// Sends the site's hello, and waits for the hub's handshake response (its verdict on admitting the site).
    async fn send_hello_and_await_verdict(
        &self,
        hub: &Hub,
        uplink: Uplink,
        dialed: DialedHub,
    ) -> Result<HandshakeResult, AttemptError> {
        let fleet = &self.fleet;
        let DialedHub { ca, tls, .. } = dialed;
        let hello = Hello {
            site: fleet.context.identity.datacenter.clone(),
            server: fleet.context.server_info(),
            instance: fleet.context.instance,
            ca: Digest::of(&tls.authority),
            external_ca: self.links.deps.tls.uses_certificate_files(),
            invitation: hub.invitation().map(|Invitation { id, secret, .. }| SiteInvitationCredential { id, secret }),
            ticket: hub.ticket.clone(),
            wall_ms: fleet.context.env.clock.wall_ms(),
        };
        let server = uplink.address().ip();
        let sent = Instant::now();
        let verdict = uplink
            .run_with_stall_detection(silence::timeout(SITE_ADMISSION_TIMEOUT, send_hello(&uplink, &hello)))
            .await?;
        let verdict =
            verdict.unwrap_or_else(|_| Err(failed_attempt_error("the hub did not complete the handshake in time")));
        let verdict = verdict.map_err(|error| AttemptError::Unanswered { server, cause: error.to_string() })?;
        Ok(HandshakeResult { uplink, ca, own_ca: hello.ca, verdict, waited: sent.elapsed() })
    }

    /// Serves a connection until it ends. Returns its replacement if the site has moved to another hub server.
    async fn serve_hub_connection(
        &self,
        uplink: &Uplink,
        dialed: &str,
        welcome: Welcome,
        verified_by: PinnedCa,
        own_ca: Digest,
    ) -> Result<Option<(Uplink, DialedHub)>, AttemptError> {
        let fleet = &self.fleet;
        let name = &self.name;
        if !welcome.server.is_valid() {
            return Err(failed_attempt_error("the hub sent an invalid node name or version"));
        }
        // Choose the CA to pin for future connections. So far, the site has trusted `verified_by`. But the hub may have
        // a new CA after a rotation or a restore. The handshake then still succeeds, because the old CA has
        // cross-signed the new one.
        //
        // `welcome.ca` is the digest of the hub's current CA. Pin that CA if it can verify the hub's certificate.
        // Otherwise keep `verified_by`.
        let is_usable = |ca: &[u8]| verify_against_pinned_ca(ca, &uplink.chain, name, &fleet.context.identity).is_ok();
        let current = uplink.chain.iter().find(|ca| Digest::of(ca) == welcome.ca && is_usable(ca));
        let ca = current.map_or(verified_by, |ca| PinnedCa::new(ca));
        // A QUIC connection is direct, so `uplink.address()` is the hub's address. A TCP connection may go through a
        // proxy, so prefer the dialed address for TCP.
        let is_direct = uplink.transport() == Transport::Quic;
        let address = dialed.parse().ok().filter(|_| !is_direct).unwrap_or_else(|| uplink.address());
        let learn = |hub: &mut Hub| {
            if hub.stage != FleetMembership::Left {
                hub.update_from_handshake(&welcome, ca, address, fleet.context.env.clock.wall_ms());
            }
        };
        if let Some(op) = fleet.context.store.read(|state| hub::update_hub_op(state, name, learn)) {
            let written = self.leader.update(Command::Documents(vec![op])).await;
            written.map_err(|error| {
                failed_attempt_error(format!("could not store the hub's CA and addresses: {error}"))
            })?;
        }
        let presence = build_connection_details(fleet, uplink, welcome.server, welcome.wall_ms);
        let _registration = fleet.connections.add_local_connection(name, uplink, presence);
        fleet.dialer.attempts.send_modify(|attempts| {
            attempts.failures.remove(name);
            attempts
                .reached
                .insert(name.clone(), HubConnectionInfo { address, servers: welcome.server_addresses.len() });
        });
        tracing::info!(hub = name, address = %uplink.address(), transport = uplink.transport().name(), "site connection established");
        fleet.dialer.set_keep_alive_interval(name, uplink.effective_keep_alive_interval(self.keep_alive_interval()));
        let path = HubConnectionRef { hub: name, address: dialed, uplink };
        let link = HubLink::Site(uplink.clone());
        let mut replacement = None;
        let announces_servers = welcome.configured_addresses.is_empty();
        let reason = tokio::select! {
            biased;
            reason = inbound::serve(fleet, &self.links, uplink, RemoteEnd::Hub(name.clone())) => reason,
            never = fleet.follow_hub(&self.links.deps.gossip, name, &link) => match never {},
            found = self.handle_silent_connection(path, announces_servers) => {
                replacement = found;
                uplink.closed().await
            }
            reason = fleet.disconnect_after_site_ca_rotation(&self.links, own_ca, uplink) => reason,
            reason = fleet.dialer.adapt_keep_alive(path, self.tcp_move) => reason,
        };
        self.record_connection_failure(&uplink.address().to_string(), format!("the connection was lost: {reason}"));
        Ok(replacement)
    }

    /// Waits until the hub stops responding on this connection, and then recovers without waiting for the idle timeout.
    ///
    /// Normally connects to another hub server, and returns the new connection. While no other server responds, the old
    /// connection stays open until its idle timeout. After a short outage, the site then needs no new handshake.
    ///
    /// In two cases, closes the connection instead and returns `None`:
    ///
    /// - The connection uses TCP, which does not survive an address change.
    /// - Both this connection and the previous one went silent soon after the handshake. A firewall may be cutting
    ///   them.
    ///
    /// `announces_servers` says whether the hub tells the site about each new hub server. If so, failover stays off for
    /// as long as the hub has only one server. A hub with `wan.addresses` does not announce its servers, so the site
    /// always tries to fail over.
    async fn handle_silent_connection(
        &self,
        path: HubConnectionRef<'_>,
        announces_servers: bool,
    ) -> Option<(Uplink, DialedHub)> {
        let HubConnectionRef { address: dialed, uplink, .. } = path;
        if uplink.transport() == Transport::Tcp {
            uplink.close_when_silent(self.keep_alive_interval()).await;
            return None;
        }
        if let Some(period) = self.transports.probation_period(self.keep_alive_interval())
            && timeout(period, uplink.close_when_silent(self.keep_alive_interval())).await.is_ok()
        {
            return None;
        }
        if announces_servers {
            let mut attempts = self.fleet.dialer.attempts.subscribe();
            // This cannot fail, because `fleet` owns the sender.
            let _ = attempts.wait_for(|all| all.reached.get(&self.name).is_some_and(|hub| hub.servers > 1)).await;
        }
        let random = self.fleet.context.env.random.u64();
        let search = move |number| self.dial_other_server(dialed, random, number);
        Some(uplink.fail_over_when_silent(self.keep_alive_interval(), search).await)
    }

    /// Makes one attempt to connect to another hub server, because the server at `dialed` has stopped responding. The
    /// `search` parameter counts the earlier attempts. [`failover_address`] selects the new address.
    async fn dial_other_server(&self, dialed: &str, random: u64, search: usize) -> Option<(Uplink, DialedHub)> {
        let hub = self.fleet.context.store.read(|state| state.hub(&self.name))?.content.known;
        let addresses = self.fleet.dialer.hub_addresses(&self.name, &hub);
        let address = failover_address(&addresses, dialed, random, search)?.as_str();
        let result = self.dial_and_authenticate(&hub, address, Transport::Quic).await;
        result.inspect_err(|error| tracing::debug!(address, %error, "could not reach another hub server")).ok()
    }

    /// Records why there is no connection, and logs the error if it differs from the previous error.
    fn record_connection_failure(&self, address: &str, last_error: String) {
        self.fleet.dialer.attempts.send_modify(|attempts| {
            if attempts.failures.get(&self.name).is_none_or(|before| before.last_error != last_error) {
                tracing::warn!(hub = self.name, address, "not connected to the hub: {last_error}");
            }
            attempts.failures.insert(self.name.clone(), DialFailureView { address: address.to_owned(), last_error });
        });
    }
}

pub(super) async fn send_hello(uplink: &Uplink, hello: &Hello) -> Result<HandshakeResponse, AttemptError> {
    let mut stream = uplink.open_stream().await.map_err(failed_attempt_error)?;
    write_message(&mut stream, hello, &[]).await.map_err(failed_attempt_error)?;
    let message = read_message_up_to(&mut stream, HANDSHAKE_RESPONSE_BYTES_MAX).await.map_err(failed_attempt_error)?;
    Ok(split_message(&message).map_err(failed_attempt_error)?.0)
}
