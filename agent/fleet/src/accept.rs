//! The hub's side of a site connection: authenticates the device and admits it. The connection stays open for as long
//! as the hub's site registry accepts the device.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::ServerError;
use agent_cluster::wan::exchange::{DuplicateConnectionCheck, read_message_up_to, split_message, write_message};
use agent_cluster::wan::site_connections::{Links, SiteConnectionFuture, SiteHandshakeError, verify_against_pinned_ca};
use agent_core::ca::pinned::PinnedCa;
use agent_core::digest::Digest;
use agent_core::labels::{Labels, is_valid_name};
use agent_core::peer_version::{OutdatedPeer, check_peer_version};
use agent_core::trailer;
use agent_fleet_records::registry::Site;
use agent_fleet_records::report::ConnectionDetails;
use agent_fleet_records::ticket::Tickets;
use agent_fleet_records::wire::{HandshakeResponse, Hello, Rejection, Welcome};
use agent_fleet_rules::admission::{Applicant, Decision, decide};
use agent_fleet_rules::repair::RepairHello;
use agent_raft::ReadError;
use agent_tls::WanTls;
use agent_uplink::Uplink;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;
use tracing::{Instrument, info_span};

use crate::Fleet;
use crate::connections::build_connection_details;
use crate::hub_updates::live_server_addresses;
use crate::inbound::{self, RemoteEnd};

const HELLO_BYTES_MAX: usize = 4 << 10;
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for the hub's decision to accept or reject a connection. It leaves time to wait for a leader, to write
/// to Raft, and to check whether the site's older connection is still alive.
pub(super) const SITE_ADMISSION_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a rejected site has to read the reason.
pub(super) const REJECTION_DELIVERY_TIMEOUT: Duration = Duration::from_secs(3);

/// A device that passed the handshake. It is either admitted as a site, or still waiting for approval.
pub(super) struct AcceptedSite {
    name: String,
    ca: PinnedCa,
    /// The digest of the hub's CA, as sent to the site in the handshake.
    hub_ca: Digest,
    /// The site's labels, as sent to the site in the handshake. The hub sends them in an admission ticket, which is a
    /// signed record of the site. When the labels change, the hub sends a new ticket.
    labels: Labels,
    /// The addresses of the hub's servers, as sent to the site in the handshake.
    servers: Vec<SocketAddr>,
    /// The details of the connection; `None` while the device waits for approval. Boxed to save memory, because the
    /// future that serves the connection would otherwise reserve space for them for its whole life.
    presence: Option<Box<ConnectionDetails>>,
}

#[derive(Debug, thiserror::Error)]
enum AdmitError {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error(transparent)]
    Unavailable(#[from] ServerError),
    /// The device is rejected, but is told to wait for approval.
    #[error("{0}")]
    NeedsFingerprint(Rejection),
    #[error(transparent)]
    Outdated(#[from] OutdatedPeer),
}

/// Performs the hub's side of the site handshake: reads the site's `Hello`, and sends the admission decision.
///
/// # Errors
/// Why the connection must be closed.
pub(super) async fn handshake(
    fleet: &Arc<Fleet>,
    links: &Arc<Links>,
    uplink: &Uplink,
    tls: &WanTls,
) -> Result<SiteConnectionFuture, SiteHandshakeError> {
    let receiving = async {
        let mut stream = uplink.accept_stream().await.map_err(|error| error.to_string())?;
        let message = read_message_up_to(&mut stream, HELLO_BYTES_MAX).await.map_err(|error| error.to_string())?;
        Ok::<_, String>((split_message::<Hello>(&message).map_err(|error| error.to_string())?, stream))
    };
    let received = timeout(uplink.extend_timeout_for_rtt(HELLO_TIMEOUT), receiving).await;
    let received = received.unwrap_or_else(|_| Err("timed out waiting for the site's handshake".to_owned()));
    let ((hello, trailer), mut stream) = received.map_err(|reason| SiteHandshakeError { site: None, reason })?;
    if let Ok(Some(repair)) = trailer::decode::<RepairHello>(&trailer)
        && hello.site.contains('/')
    {
        return Box::pin(fleet.accept_repair_connection(links, uplink, (hello, repair), stream)).await;
    }
    let failed =
        |reason: String| SiteHandshakeError { site: is_valid_name(&hello.site).then(|| hello.site.clone()), reason };
    let admitted = timeout(
        uplink.extend_timeout_for_rtt(SITE_ADMISSION_TIMEOUT),
        admit_site(fleet, links, uplink, &hello, Digest::of(&tls.authority)),
    )
    .await;
    let admitted = admitted.map_err(|_| failed("timed out registering the site".to_owned()))?;
    let verdict = match &admitted {
        Ok(AcceptedSite { presence: None, .. }) | Err(AdmitError::NeedsFingerprint(_)) => HandshakeResponse::Pending,
        Ok(site) => HandshakeResponse::Accepted(Box::new(build_welcome(fleet, site))),
        Err(AdmitError::Rejected(reason)) => HandshakeResponse::Rejected(*reason),
        // The site could not decode a new `Rejection`, so the refusal is the reason for closing the connection.
        Err(AdmitError::Outdated(refusal)) => return Err(failed(refusal.to_string())),
        Err(AdmitError::Unavailable(_)) => HandshakeResponse::Unavailable,
    };
    let sending = async {
        if write_message(&mut stream, &verdict, &[]).await.is_ok() && admitted.is_err() {
            // Wait for the site to end the stream, which it does after reading the decision. Closing the connection
            // earlier could discard the decision in flight.
            let _ = stream.read(&mut [0]).await;
        }
    };
    // A timeout can be ignored: a site that receives no handshake response closes the connection itself.
    let _ = timeout(uplink.extend_timeout_for_rtt(REJECTION_DELIVERY_TIMEOUT), sending).await;
    let admitted = admitted.map(|site| site.serve(Arc::clone(fleet), Arc::clone(links), uplink.clone()));
    admitted.map_err(|error| failed(format!("site {:.63}: {error}", hello.site.escape_debug().to_string())))
}

async fn admit_site(
    fleet: &Fleet,
    links: &Links,
    uplink: &Uplink,
    hello: &Hello,
    hub_ca: Digest,
) -> Result<AcceptedSite, AdmitError> {
    let name = &hello.site;
    if !is_valid_name(name) || !hello.server.is_valid() {
        return Err(Rejection::Malformed.into());
    }
    // If this server is isolated, fail at once. Waiting for a leader would only keep the site from trying another
    // server.
    if fleet.context.is_isolated_from_leader() {
        return Err(ServerError::Read(ReadError::NoLeader).into());
    }
    // Catch up with the leader first, because a lagging server may not know that the site was removed.
    fleet.context.server().barrier().await?;
    let ca = fleet.authenticate(uplink, hello).ok_or(Rejection::Certificate)?;
    let is_name_reserved = fleet.is_name_reserved(links, name);
    let applicant = Applicant { hello, ca: &ca, address: uplink.address(), is_name_reserved };
    fleet.check_site_version(applicant)?;
    let is_admitted = fleet.register(applicant).await?;
    let ca = Box::pin(fleet.pin_rotated_site_ca(uplink, hello, ca)).await?;
    if !is_admitted {
        return Ok(AcceptedSite {
            name: name.clone(),
            ca,
            hub_ca,
            labels: Labels::new(),
            servers: Vec::new(),
            presence: None,
        });
    }
    let presence = ConnectionDetails {
        instance: hello.instance,
        ..build_connection_details(fleet, uplink, hello.server.clone(), hello.wall_ms)
    };
    for route in fleet.connections.routes(name) {
        if fleet.has_conflicting_connection(&route, DuplicateConnectionCheck::new(name, &presence)).await {
            return Err(Rejection::Duplicate.into());
        }
    }
    let labels = fleet.registry.site(name).map(|site| site.labels.clone()).unwrap_or_default();
    Ok(AcceptedSite {
        name: name.clone(),
        ca,
        hub_ca,
        labels,
        servers: live_server_addresses(links),
        presence: Some(Box::new(presence)),
    })
}

fn build_welcome(fleet: &Fleet, site: &AcceptedSite) -> Welcome {
    Welcome {
        server: fleet.context.server_info(),
        wall_ms: fleet.context.env.clock.wall_ms(),
        configured_addresses: fleet.context.settings.addresses.clone(),
        server_addresses: site.servers.iter().map(SocketAddr::to_string).collect(),
        ca: site.hub_ca,
        next_ca: fleet.context.settings.next_ca.clone(),
        ticket: fleet
            .context
            .store
            .read(|state| state.issue_admission_ticket(&site.name, &site.ca, &site.labels))
            .unwrap_or_default(),
    }
}

impl Fleet {
    /// Anyone can present a CA of their own, so only a registered or invited device becomes a finding.
    fn check_site_version(&self, applicant: Applicant<'_>) -> Result<(), OutdatedPeer> {
        let env = &self.context.env;
        let name = format!("site {}", applicant.hello.site);
        let version = Some(applicant.hello.server.version.as_str());
        match check_peer_version(&name, version) {
            Err(refusal) if self.context.store.read(|state| decide(state, applicant, env.clock.wall_ms())).is_err() => {
                Err(refusal)
            }
            _ => env.faults.check_peer_version(&name, version),
        }
    }

    pub(super) fn is_name_reserved(&self, links: &Links, name: &str) -> bool {
        name == self.context.identity.datacenter
            || name == self.context.access.settings.primary
            || links.is_in_wan_pool(name)
    }

    /// Verifies that the connecting device has a certificate for the site `hello.site`. Returns the CA that identifies
    /// the device.
    ///
    /// The certificate is checked against the CA in the site's registry record, and then against the CA that the device
    /// presents.
    ///
    /// A device that has rotated its CA presents a new CA, which its former CA has cross-signed. If the hub has only
    /// the former CA on record, this method returns the former CA, so that the device is still recognized.
    pub(super) fn authenticate(&self, uplink: &Uplink, hello: &Hello) -> Option<PinnedCa> {
        let registered = self.registry.site(&hello.site).and_then(|site| site.device.clone());
        let presented = uplink.chain.iter().find(|certificate| Digest::of(certificate) == hello.ca);
        let candidates = registered.map(|device| (device.ca, device.external_ca)).into_iter();
        let mut candidates = candidates.chain(presented.map(|ca| (PinnedCa::new(ca), hello.external_ca)));
        let (ca, is_external, validity) = candidates.find_map(|(ca, is_external)| {
            let validity =
                verify_against_pinned_ca(&ca.der(), &uplink.chain, &hello.site, &self.context.identity).ok()?;
            Some((ca, is_external, validity))
        })?;
        let former = (!is_external).then(|| self.find_former_ca_of_device(uplink, hello, &ca)).flatten();
        // Check the validity period only for an external CA (one from `ca_file`). A site's built-in CA takes
        // certificate dates from the site's clock, which may be wrong.
        (!is_external || validity.contains(&self.context.env.clock.wall_ms())).then(|| former.unwrap_or(ca))
    }

    /// Writes the applicant to the registry if necessary. Returns false if the applicant must wait for approval.
    async fn register(&self, applicant: Applicant<'_>) -> Result<bool, AdmitError> {
        let mut turn = None;
        loop {
            let decision = self.context.store.read(|state| decide(state, applicant, self.context.env.clock.wall_ms()));
            if let Err(rejection) = decision
                && self.record_rejected_server(applicant, rejection)
                && self.context.store.read(|state| applicant.is_new_spare(state))
            {
                return Err(AdmitError::NeedsFingerprint(rejection));
            }
            let is_replaced =
                || self.registry.site(&applicant.hello.site).is_some_and(|site| site.has_replaced_device(applicant.ca));
            if decision == Err(Rejection::Revoked) && is_replaced() {
                return Err(Rejection::Retired.into());
            }
            match decision? {
                Decision::Accept => return Ok(true),
                Decision::Wait => return Ok(false),
                Decision::Write(_) if turn.is_none() => turn = Some(self.admissions.lock().await),
                Decision::Write(ops) => {
                    _ = self.context.server().write_documents(self.context.with_history_events(ops)).await?
                }
            }
        }
    }
}

impl AcceptedSite {
    /// Returns a future that serves the connection until it ends, or until the site registry changes this device's
    /// admission status.
    pub fn serve(self, fleet: Arc<Fleet>, links: Arc<Links>, mut uplink: Uplink) -> SiteConnectionFuture {
        // Free the site's certificates, which take about 1 kB. Only the handshake needs them.
        uplink.chain = Arc::default();
        let span = info_span!("site_connection", site = self.name);
        Box::pin(self.serve_connection(fleet, links, uplink).instrument(span))
    }

    async fn serve_connection(self, fleet: Arc<Fleet>, links: Arc<Links>, uplink: Uplink) {
        let AcceptedSite { name, ca, hub_ca, labels, servers, presence } = self;
        let fleet = &fleet;
        let Some(presence) = presence else {
            return Box::pin(keep_open_while_awaiting_approval(fleet, &name, &ca, &uplink)).await;
        };
        tracing::info!(site = name, address = %uplink.address(), "site connected");
        let cluster = presence.server.cluster.clone();
        let is_admitted = |site: &Site| site.admits_device(&ca) && !site.retired_clusters.contains(&cluster);
        let _registration = fleet.connections.add_local_connection(&name, &uplink, *presence);
        // Check for a duplicate connection, because another server may have announced its own connection to this site
        // during the handshake.
        let check_duplicate = async {
            Box::pin(fleet.close_duplicate_site_connection(&name)).await;
            std::future::pending().await
        };
        let reason = tokio::select! {
            biased;
            () = fleet.registry.wait_while_record_matches(&name, is_admitted) => {
                Rejection::Revoked.to_string()
            }
            reason = inbound::serve(fleet, &links, &uplink, RemoteEnd::Site(name.clone())) => reason,
            never = fleet.renew_admission_tickets(&name, &ca, labels, &uplink) => match never {},
            never = fleet.announce_new_servers(servers, &uplink) => match never {},
            never = fleet.announce_ca_changes(&links, hub_ca, &uplink) => match never {},
            never = fleet.deliver_client_revocations(&name, &uplink) => match never {},
            never = check_duplicate => never,
            never = fleet.reports.count_traffic_periodically(&name, &uplink) => match never {},
        };
        fleet.reports.count_traffic(&name, &uplink);
        uplink.close(&reason);
        tracing::info!(site = name, reason, "site disconnected");
    }
}

/// Keeps a device's connection open while the device waits for approval. An open connection costs the device less than
/// repeated attempts, and lets the device react to the decision at once.
async fn keep_open_while_awaiting_approval(fleet: &Fleet, name: &str, ca: &PinnedCa, uplink: &Uplink) {
    let device = (name.to_owned(), ca.fingerprint());
    tracing::warn!(
        site = name, address = %uplink.address(), fingerprint = device.1,
        "a device is waiting for approval to join as a site: see `lictor site read {name}`"
    );
    fleet.connections.track_pending_device(device.clone(), uplink);
    tokio::select! {
        biased;
        () = fleet.registry.wait_while_record_matches(name, |site| site.has_pending_device(ca)) => {
            uplink.close("the hub closed the connection because the device is no longer pending approval")
        }
        _ = uplink.closed() => {}
    }
    fleet.connections.untrack_pending_device(&device);
}
