//! Joins a site as a client agent, with the hub's site invitation. The rules are in [`agent_fleet_records::clients`].
//!
//! ```text
//! device.rs    the device key and the site membership, in the data directory
//! exchange.rs  sends the device's request for admission to one server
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
pub(super) use device::{SiteMembership, on_blocking_thread, store_credentials};
pub(super) use exchange::{AdmissionDecision, Applicant, HubTrust, ServerConnection, SiteAdmissionError};
pub use exchange::{SiteAdmissionRequest, SiteAdmissionResponse};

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

/// The result of a successful join: the hub has admitted the device, or has recorded it as waiting for approval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteJoinOutcome {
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
    /// No signed decision arrived from the hub. The hub may still have recorded the device, so the device key stays in
    /// the data directory for the next attempt.
    #[error("the hub's decision did not arrive, so try again: {0}")]
    Unconfirmed(String),
    /// A server with this fingerprint has not received an admission.
    #[error("the hub has not admitted the fingerprint {0}: see `lictor site rejected` there")]
    NotAdmitted(String),
}

/// Applies for admission through `servers` in turn, and stores everything that the agent needs in the data directory.
/// The invitation is not stored. The call can be repeated, even after a power cut.
///
/// # Errors
/// See [`JoinError`]. A failed call leaves no new file behind, with one exception: if the hub may already have recorded
/// the device key, the key is kept for the next attempt.
pub async fn join(env: &Env, request: JoinRequest<'_>, servers: &[SocketAddr]) -> Result<SiteJoinOutcome, JoinError> {
    let JoinRequest { node, domain, invitation, site, data_dir } = request;
    if !invitation.is_site {
        return Err(JoinError::NotForSites);
    }
    check_node_name(node)?;
    // Store the key durably before sending it to the hub. Otherwise a power cut could lose the key while the hub still
    // reserves the node name for it.
    let (key, is_new) =
        on_blocking_thread(data_dir, |data_dir| DeviceFiles::in_data_dir(data_dir).load_or_create_key()).await?;
    let hub = invitation.datacenter.as_str();
    let site = site.map(str::to_ascii_lowercase);
    let applicant = Applicant {
        node,
        domain,
        hub,
        site: site.as_deref(),
        key: &key,
        trust: HubTrust::Invitation(invitation),
        is_server: false,
    };
    let (membership, credentials) = match request_admission(env, &applicant, servers).await {
        Ok(answer) => (answer.membership, answer.credentials),
        Err(error) => {
            if matches!(error, JoinError::Rejected(_)) || (is_new && !matches!(error, JoinError::Unconfirmed(_))) {
                on_blocking_thread(data_dir, |data_dir| {
                    DeviceFiles::in_data_dir(data_dir).remove_key_if_no_membership()
                })
                .await?;
            }
            return Err(error);
        }
    };
    let joined = SiteJoinOutcome {
        site: membership.site.clone(),
        is_pending: credentials.is_none(),
        fingerprint: device::fingerprint(&key),
    };
    on_blocking_thread(data_dir, move |data_dir| store_credentials(data_dir, Some(&membership), credentials.as_ref()))
        .await?;
    Ok(joined)
}

/// Applies for new credentials of one of the site's servers, and stores them. The device key serves only to give the
/// application a lasting fingerprint.
///
/// # Errors
/// See [`JoinError`].
pub async fn rejoin_as_server(env: &Env, request: JoinRequest<'_>, servers: &[SocketAddr]) -> Result<(), JoinError> {
    let JoinRequest { node, domain, invitation, site, data_dir } = request;
    let (key, _) =
        on_blocking_thread(data_dir, |data_dir| DeviceFiles::in_data_dir(data_dir).load_or_create_key()).await?;
    let hub = &invitation.datacenter;
    let trust = HubTrust::Invitation(invitation);
    let applicant = Applicant { node, domain, hub, site, key: &key, trust, is_server: true };
    let credentials = match request_admission(env, &applicant, servers).await {
        Ok(AdmissionDecision { credentials: Some(credentials), .. }) => credentials,
        Ok(_) | Err(JoinError::Unconfirmed(_)) => return Err(JoinError::NotAdmitted(device::fingerprint(&key))),
        Err(error) => return Err(error),
    };
    let storing = on_blocking_thread(data_dir, move |data_dir| {
        store_credentials(data_dir, None, Some(&credentials))?;
        DeviceFiles::in_data_dir(data_dir).remove_key_if_no_membership()
    });
    Ok(storing.await?)
}

/// Asks the hub to admit the device, through each server in turn. Stops at the first response that the hub has signed,
/// which says that the device is admitted or is waiting for approval.
///
/// A rejection does not stop the loop. Rejections are not signed, so an impostor could have sent it.
async fn request_admission(
    env: &Env,
    applicant: &Applicant<'_>,
    servers: &[SocketAddr],
) -> Result<AdmissionDecision, JoinError> {
    let mut reasons = Vec::new();
    let mut rejection = None;
    let mut is_unconfirmed = false;
    for server in servers.iter().take(SERVERS_MAX) {
        let applying = async { ServerConnection::open(env, *server).await?.apply_for_admission(env, applicant).await };
        let error = match applying.await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        reasons.push(format!("{server}: {error}"));
        match error {
            SiteAdmissionError::Rejected(reason) => rejection = Some(reason),
            SiteAdmissionError::Unconfirmed(_) | SiteAdmissionError::Pending => is_unconfirmed = true,
            SiteAdmissionError::NotRelayed(_) | SiteAdmissionError::Unreachable(_) => {}
        }
    }
    Err(match rejection {
        _ if is_unconfirmed => JoinError::Unconfirmed(reasons.join("; ")),
        Some(reason) => JoinError::Rejected(reason),
        None if reasons.is_empty() => JoinError::NoServers,
        None => JoinError::Unreachable(reasons.join("; ")),
    })
}
