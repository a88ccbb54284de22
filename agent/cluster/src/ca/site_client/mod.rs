//! Joins a site as a client agent, with the hub's site invitation. The rules are in [`agent_core::fleet::clients`].
//!
//! ```text
//! device.rs    the device key and the site, in the data directory
//! exchange.rs  one application to one server
//! ```
//!
//! When the agent must enroll again, [`super::reenrollment`] authenticates with the device key and needs no site
//! invitation.

mod device;
mod exchange;

use std::net::SocketAddr;
use std::path::Path;

use agent_core::ca::enrollment::{NameError, check_node_name};
use agent_core::ca::invitation::Invitation;
use agent_runtime::env::Env;

pub use device::{Device, StorageError};
pub(super) use device::{Membership, on_blocking_thread, store_credentials};
pub(super) use exchange::{Answer, Applicant, ApplyError, HubTrust, ServerConnection};
pub use exchange::{LanRequest, LanResponse};

use device::DeviceFiles;

/// The maximum number of servers that are tried in one attempt. The number is limited because any host on the LAN can
/// claim to be a server.
pub(super) const SERVERS_MAX: usize = 16;

/// A client agent's request to join a site.
#[derive(Clone, Copy, Debug)]
pub struct JoinRequest<'a> {
    /// The node name.
    pub node: &'a str,
    /// The domain of the names in certificates, normally `consul`.
    pub domain: &'a str,
    /// The hub's site invitation.
    pub invitation: &'a Invitation,
    /// The site to join; `None` for the site of the first server that responds.
    pub site: Option<&'a str>,
    /// The agent's data directory, which must exist.
    pub data_dir: &'a Path,
}

/// A device that the hub has recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// The name of the site, which is the agent's datacenter.
    pub site: String,
    /// Whether the device is waiting for `site approve`. After the approval, the agent gets its certificate
    /// automatically.
    pub is_pending: bool,
    /// The fingerprint of the device key, as `site read` shows it.
    pub fingerprint: String,
}

/// Why a client agent has not joined a site.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The invitation is not a site invitation.
    #[error("the invitation is not for sites: create one with `lictor invite -site -clients=N`")]
    NotForSites,
    /// The node name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The data directory is unusable.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The list of servers is empty.
    #[error("no server of the site is known")]
    NoServers,
    /// The hub or the site has rejected the device, for this reason.
    #[error("the client agent was rejected: {0}")]
    Rejected(String),
    /// No server has relayed the device's application to the hub. The string lists the error from each server.
    #[error("could not apply to the hub: {0}")]
    Unreachable(String),
    /// The hub may have recorded the device, so the device key stays in the data directory for the next attempt.
    #[error("the hub's decision did not arrive, so try again: {0}")]
    Unconfirmed(String),
}

/// Applies for admission through `servers` in turn, and stores everything that the agent needs in the data directory.
/// The invitation is not stored. The call can be repeated, even after a power cut.
///
/// # Errors
/// See [`JoinError`]. A failed call leaves no new file behind, except when the hub may have recorded the device.
pub async fn join(env: &Env, request: JoinRequest<'_>, servers: &[SocketAddr]) -> Result<Joined, JoinError> {
    let JoinRequest { node, domain, invitation, site, data_dir } = request;
    if !invitation.is_site {
        return Err(JoinError::NotForSites);
    }
    check_node_name(node)?;
    // Store the key durably before sending it to the hub. Otherwise a power cut could lose the key while the hub still
    // reserves the node name for it.
    let (key, is_new) = on_blocking_thread(data_dir, |data_dir| DeviceFiles::of(data_dir).load_or_create_key()).await?;
    let (hub, site) = (invitation.datacenter.as_str(), site.map(str::to_ascii_lowercase));
    let applicant =
        Applicant { node, domain, hub, site: site.as_deref(), key: &key, trust: HubTrust::Invitation(invitation) };
    let (membership, credentials) = match apply_to_any_server(env, &applicant, servers).await {
        Ok(answer) => (answer.membership, answer.credentials),
        Err(error) => {
            if matches!(error, JoinError::Rejected(_)) || (is_new && !matches!(error, JoinError::Unconfirmed(_))) {
                on_blocking_thread(data_dir, |data_dir| DeviceFiles::of(data_dir).remove_unused_key()).await?;
            }
            return Err(error);
        }
    };
    let joined = Joined {
        site: membership.site.clone(),
        is_pending: credentials.is_none(),
        fingerprint: device::fingerprint(&key),
    };
    on_blocking_thread(data_dir, move |data_dir| store_credentials(data_dir, Some(&membership), credentials.as_ref()))
        .await?;
    Ok(joined)
}

/// Tries each server until one returns the hub's signed decision. A rejection does not end the loop, because it may
/// come from an impostor.
async fn apply_to_any_server(
    env: &Env,
    applicant: &Applicant<'_>,
    servers: &[SocketAddr],
) -> Result<Answer, JoinError> {
    let (mut reasons, mut rejection, mut is_unconfirmed) = (Vec::new(), None, false);
    for server in servers.iter().take(SERVERS_MAX) {
        let applying = async { ServerConnection::open(env, *server).await?.apply(env, applicant).await };
        let error = match applying.await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        reasons.push(format!("{server}: {error}"));
        match error {
            ApplyError::Rejected(reason) => rejection = Some(reason),
            ApplyError::Unconfirmed(_) | ApplyError::Pending => is_unconfirmed = true,
            ApplyError::NotRelayed(_) | ApplyError::Unreachable(_) => {}
        }
    }
    Err(match rejection {
        _ if is_unconfirmed => JoinError::Unconfirmed(reasons.join("; ")),
        Some(reason) => JoinError::Rejected(reason),
        None if reasons.is_empty() => JoinError::NoServers,
        None => JoinError::Unreachable(reasons.join("; ")),
    })
}
