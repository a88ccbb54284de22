//! The broken server's side of a repair connection. It needs no other part of the agent.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{env, io};

use agent_cluster::rpc::frame::HEAD_BYTES_MAX;
use agent_cluster::wan::exchange::{read_message_up_to, split_message, write_message};
use agent_cluster::wan::first_contact::CLOSE_TIMEOUT;
use agent_cluster::wan::{ServerIdentity, WanSettings};
use agent_core::ca::pinned::PinnedCa;
use agent_core::digest::Digest;
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use agent_core::trailer;
use agent_fleet_records::forward::{CONNECTIONS_PER_SITE_MAX, ForwardRequest, Refusal};
use agent_fleet_records::hub::Hub;
use agent_fleet_records::release::transfer::{ChunkRequest, FetchError, ReleaseRequest, RevisionQueryResponse};
use agent_fleet_records::window::RestartPermission;
use agent_fleet_records::wire::{Hello, Rejection, ServerInfo, SiteRequest};
use agent_fleet_rules::dial::{HubDialOutcome, HubDialSchedule};
use agent_fleet_rules::repair::{
    OfferedReleases, RepairHello, RequestToHub, RequestToServer, format_cluster_id, printable, route_name,
};
use agent_runtime::env::{Env, Stream};
use agent_runtime::silence;
use agent_tls::WanTls;
use agent_uplink::{DialOptions, QuicEndpoint, Transport, Uplink, reset_key};
use bytes::Bytes;
use tokio::time::{sleep, timeout};

use super::{STREAMS_MAX, decode_json, exchange, respond};
use crate::FleetSettings;
use crate::accept::SITE_ADMISSION_TIMEOUT;
use crate::dialer::{authenticate_hub, hub_addresses};
use crate::forward::PortForwardSlot;
use crate::quota::with_silence_timeout;
use crate::release_files::FileStore;
use crate::releases::fetch::decode_chunk;
use crate::tunnel_quota::TunnelQuota;

const CHUNK_RETRY_DELAY: Duration = Duration::from_millis(500);
const CLOSE_REASON: &str = "the server has closed its repair connection";

/// Everything that a server needs to dial its hub.
pub struct RepairDialer {
    /// The clock, the network and the source of randomness.
    pub env: Env,
    /// The names of the server and its site.
    pub identity: ServerIdentity,
    /// The server's cluster ID, or zero.
    pub cluster: u128,
    /// The server's certificate.
    pub tls: WanTls,
    /// Whether the certificate comes from files.
    pub external_ca: bool,
    /// The name and the record of the hub.
    pub hub: (String, Hub),
    /// The local address, the permitted networks and the configured addresses.
    pub wan: WanSettings,
    /// The keepalive interval and the proxy.
    pub settings: FleetSettings,
}

impl RepairDialer {
    /// Dials until the hub accepts the connection. `cause` says why the server does not work.
    pub async fn connect(&self, cause: &str, schedule: &mut HubDialSchedule) -> RepairLink {
        let addresses = hub_addresses(&self.wan.join, &self.hub.0, &self.hub.1);
        let mut logged = String::new();
        let mut was_revoked = false;
        loop {
            let address = schedule.next_address(&addresses).cloned().unwrap_or_default();
            let dialed = Box::pin(self.dial(&address, cause)).await;
            was_revoked |= matches!(dialed, Ok(Err(Rejection::Revoked)));
            let (outcome, error) = match dialed {
                Ok(Ok(link)) => return RepairLink { is_readmitted: was_revoked, ..link },
                Ok(Err(rejection @ Rejection::Malformed)) => (HubDialOutcome::Rejected, rejection.to_string()),
                Ok(Err(_)) => (
                    HubDialOutcome::Rejected,
                    "the hub has not admitted this device: see `lictor site rejected` there".to_owned(),
                ),
                Err(error) => (HubDialOutcome::Unreachable, error.to_string()),
            };
            if logged != error {
                let fingerprint = PinnedCa::new(&self.tls.authority).fingerprint();
                tracing::warn!(fingerprint, "no repair connection to the hub: {error}");
                logged = error;
            }
            sleep(schedule.record_outcome(self.env.now(), outcome, self.env.random.u64())).await;
        }
    }

    async fn dial(&self, address: &str, cause: &str) -> io::Result<Result<RepairLink, Rejection>> {
        let RepairDialer { env, identity, tls, hub: (name, hub), wan, settings, .. } = self;
        let key = reset_key::load(None, env).map_err(io::Error::other)?;
        let endpoint = QuicEndpoint::listen(env, SocketAddr::new(wan.bind.ip(), 0), &wan.allowed, tls, &key)
            .map_err(io::Error::other)?;
        for prefer in [Transport::Quic, Transport::Tcp] {
            let options = DialOptions { keep_alive: settings.keep_alive, prefer, proxy: settings.proxy.clone() };
            let uplink = endpoint.dialer().dial_hub(address, &options).await.map_err(io::Error::other)?;
            authenticate_hub(env, identity, name, hub, &uplink).map_err(io::Error::other)?;
            uplink.set_stream_limit(STREAMS_MAX);
            uplink.raise_receive_window();
            // A firewall may pass only the first packets of a QUIC connection.
            let greeting = silence::timeout(SITE_ADMISSION_TIMEOUT, self.send_hello(&uplink, cause));
            if let Ok(verdict) = uplink.run_with_stall_detection(greeting).await {
                return Ok(verdict??.map(|()| RepairLink {
                    hub: name.clone(),
                    is_readmitted: false,
                    uplink,
                    endpoint,
                    forwards: Arc::default(),
                }));
            }
        }
        Err(io::Error::other(format!("the connection to {address} has stalled")))
    }

    async fn send_hello(&self, uplink: &Uplink, cause: &str) -> io::Result<Result<(), Rejection>> {
        let ServerIdentity { node, datacenter, .. } = &self.identity;
        let hello = Hello {
            site: route_name(datacenter, node),
            server: ServerInfo {
                node: node.clone(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                cluster: format_cluster_id(self.cluster),
            },
            instance: 0,
            ca: Digest::of(&self.tls.authority),
            external_ca: self.external_ca,
            invitation: None,
            ticket: String::new(),
            wall_ms: self.env.clock.wall_ms(),
        };
        let mut stream = uplink.open_stream().await.map_err(io::Error::other)?;
        write_message(&mut stream, &hello, &trailer::encode(&RepairHello { cause: printable(cause) })).await?;
        decode_json(&read_message_up_to(&mut stream, HEAD_BYTES_MAX).await?)
    }
}

/// What the hub asks of a broken server.
pub enum HubRequest {
    /// A request whose response is sent with [`respond`].
    Call(RequestToServer),
    /// A connection to a port.
    Forward(ForwardRequest),
}

/// An open repair connection.
pub struct RepairLink {
    /// The name of the hub.
    pub hub: String,
    /// Whether the hub has just taken this device back, after a removal or replacement.
    pub is_readmitted: bool,
    uplink: Uplink,
    endpoint: QuicEndpoint,
    forwards: Arc<TunnelQuota>,
}

impl RepairLink {
    /// Waits for the hub's next request. Returns `None` once the connection has ended.
    pub async fn next_request(&self) -> Option<(HubRequest, Box<dyn Stream>)> {
        loop {
            let (mut stream, class) = self.uplink.accept_stream_with_class().await.ok()?;
            let Ok(message) = with_silence_timeout(read_message_up_to(&mut stream, 4 * HEAD_BYTES_MAX)).await else {
                continue;
            };
            match split_message(&message).map(|(head, json)| (head, decode_json(&json))) {
                Ok((SiteRequest::Forward(request), _)) => {
                    class.mark_as_tunnel();
                    return Some((HubRequest::Forward(request), stream));
                }
                Ok((SiteRequest::Ping, Ok(request))) => return Some((HubRequest::Call(request), stream)),
                _ => _ = respond(&mut stream, ()).await,
            }
        }
    }

    /// Admits a forwarded connection.
    ///
    /// # Errors
    /// Too many are open.
    pub fn admit_port_forward(&self) -> Result<PortForwardSlot, Refusal> {
        self.forwards
            .admit(CONNECTIONS_PER_SITE_MAX, &Arc::default())
            .map(PortForwardSlot)
            .map_err(|_| Refusal::TooMany)
    }

    async fn ask(&self, request: RequestToHub) -> io::Result<Bytes> {
        exchange(self.uplink.open_stream().await.map_err(io::Error::other)?, &trailer::encode(&request)).await
    }

    /// Waits until the site's releases differ from those with the digest `known`.
    pub async fn wait_for_releases(&self, known: String) -> Option<OfferedReleases> {
        decode_json(&self.ask(RequestToHub::Releases(known)).await.ok()?).ok()
    }

    /// Asks whether the maintenance window permits a restart for `revision`.
    pub async fn restart_permission(&self, revision: RevisionId) -> Option<RestartPermission> {
        let response =
            with_silence_timeout(self.ask(RequestToHub::Release(ReleaseRequest::ReleaseRevision(revision)))).await;
        Some(decode_json::<RevisionQueryResponse>(&response.ok()?).ok()?.restarts)
    }

    /// Downloads the rest of a release's package, and returns the path of the verified file.
    ///
    /// # Errors
    /// See [`FetchError`].
    pub async fn download(&self, blob: BlobRef, files: &FileStore) -> Result<PathBuf, FetchError> {
        let mut offset = files.append(blob, 0, Vec::new()).await?;
        while offset < blob.size {
            let asking = self.ask(RequestToHub::Release(ReleaseRequest::ReleaseChunk(ChunkRequest { blob, offset })));
            match decode_chunk(&with_silence_timeout(asking).await.map_err(|_| FetchError::Offline)?)? {
                Some(data) => offset = files.append(blob, offset, data).await?,
                None => sleep(CHUNK_RETRY_DELAY).await,
            }
        }
        files.verified_path(blob).await?.ok_or(FetchError::Damaged)
    }

    /// Closes the connection, and briefly waits until the hub knows.
    pub async fn close(&self) {
        self.uplink.close(CLOSE_REASON);
        let _ = timeout(CLOSE_TIMEOUT, self.endpoint.wait_until_idle()).await;
    }
}
