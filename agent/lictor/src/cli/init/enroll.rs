//! Obtains this host's credentials, and stores them in the data directory.

use std::collections::BTreeMap;
use std::io;

use agent_cluster::ca::certificate_file::CertificateFile;
use agent_cluster::ca::first_server::FirstServerCa;
use agent_cluster::ca::joining::{Enrollee, redeem_invitation};
use agent_cluster::ca::site_client::{self, JoinError, JoinRequest, SiteJoinOutcome};
use agent_cluster::gossip::save_keyring;
use agent_cluster::wan::ServerIdentity;
use agent_cluster::wan::first_contact::{FederationError, redeem_wan_invitation};
use agent_core::acl::secondary_tokens::SecondaryTokens;
use agent_core::ca::invitation::Invitation;
use agent_core::host_address::choose_advertise_address;
use agent_daemon::auto_join::find_site_servers;
use agent_daemon::config::Config;
use agent_fleet::first_contact::{FirstContactError, NewSite, SiteAdmission, redeem_site_invitation};
use agent_runtime::env::Env;
use agent_runtime::interfaces;

use super::directories::InitTransaction;
use super::error::InitError;
use super::plan::{EnrollmentKind, Plan};

/// The result of enrollment.
pub(super) struct Enrollment {
    /// Whether the datacenter's agents reach each other only over IPv6.
    pub needs_ipv6: bool,
    pub datacenter: String,
    /// The tokens that the primary has created for a new secondary.
    pub tokens: Option<SecondaryTokens>,
    /// The fingerprint of this device, if an operator must approve it at the hub.
    pub awaited_fingerprint: Option<String>,
}

fn new_runtime() -> Result<tokio::runtime::Runtime, FirstContactError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| FirstContactError::Local(error.to_string()))
}

/// For a client agent of a site: looks for its servers on the LAN.
pub(super) fn find_servers(plan: &mut Plan) -> Result<(), InitError> {
    if let EnrollmentKind::SiteClient(invitation) = &plan.kind {
        let site = plan.is_datacenter_chosen.then_some(plan.datacenter.as_str());
        let servers = new_runtime()?.block_on(find_site_servers(&invitation.datacenter, site))?;
        plan.use_site_servers(servers);
    }
    Ok(())
}

pub(super) fn enroll(
    env: &Env,
    plan: &Plan,
    config: &Config,
    transaction: &mut InitTransaction,
) -> Result<Enrollment, InitError> {
    let runtime = new_runtime()?;
    let enrollment = |awaited_fingerprint| Enrollment {
        needs_ipv6: needs_ipv6(plan),
        datacenter: plan.datacenter.clone(),
        tokens: None,
        awaited_fingerprint,
    };
    let result = runtime.block_on(async {
        match &plan.kind {
            EnrollmentKind::FirstServer => create_ca(env, plan).map(|_| enrollment(None)),
            EnrollmentKind::Member(invitation, _) => {
                join_cluster(env, plan, config, invitation).await.map(|()| enrollment(None))
            }
            EnrollmentKind::Secondary(invitation) => {
                let ca = create_ca(env, plan)?.ca;
                let bind = config.wan.bind.unwrap_or(config.network.bind);
                let tokens = redeem_wan_invitation(env, &server_identity(plan, config), &ca, bind, invitation).await?;
                Ok(Enrollment { tokens: Some(tokens), ..enrollment(None) })
            }
            EnrollmentKind::Site(invitation) => match join_hub(env, plan, config, invitation).await? {
                SiteAdmission::Accepted => Ok(enrollment(None)),
                SiteAdmission::Pending(fingerprint) => Ok(enrollment(Some(fingerprint))),
            },
            EnrollmentKind::SiteClient(invitation) => join_site(env, plan, config, invitation).await,
        }
    });
    if let Err(
        InitError::Hub(FirstContactError::Undecided(_))
        | InitError::Federation(FederationError::NotAdmitted(_))
        | InitError::Site(JoinError::Unconfirmed(_)),
    ) = &result
    {
        transaction.keep_credentials_on_failure();
    }
    result
}

fn create_ca(env: &Env, plan: &Plan) -> Result<FirstServerCa, InitError> {
    FirstServerCa::load_or_create(env, &plan.datacenter, &plan.data_dir)
        .map_err(InitError::failed_to_write(&plan.data_dir))
}

async fn join_cluster(env: &Env, plan: &Plan, config: &Config, invitation: &Invitation) -> Result<(), InitError> {
    let file = CertificateFile::for_agent(&plan.data_dir);
    // If the certificate exists, an interrupted run has already used up the invitation.
    if matches!(file.load(), Ok(Some(_))) {
        return Ok(());
    }
    let node = plan.node.clone();
    let server_name = config.agent_tls.server_name();
    let enrollee = Enrollee { node, server: plan.kind.is_server(), server_name };
    let credentials = redeem_invitation(env, &enrollee, invitation).await?;
    let stored = save_keyring(&plan.data_dir, &credentials.gossip_keys).map_err(io::Error::other);
    let stored = stored.and_then(|()| file.store(&credentials.agent).map_err(io::Error::other));
    stored.map_err(InitError::failed_to_write(&plan.data_dir))
}

fn server_identity(plan: &Plan, config: &Config) -> ServerIdentity {
    ServerIdentity {
        node: plan.node.clone(),
        datacenter: plan.datacenter.clone(),
        domain: config.dns.domain.clone(),
        id: String::new(),
        tags: BTreeMap::new(),
    }
}

async fn join_hub(
    env: &Env,
    plan: &Plan,
    config: &Config,
    invitation: &Invitation,
) -> Result<SiteAdmission, InitError> {
    let identity = server_identity(plan, config);
    let ca = create_ca(env, plan)?.ca;
    let settings = config.wan.fleet.clone().with_proxy_from_env();
    let bind = config.wan.bind.unwrap_or(config.network.bind);
    let site = NewSite { identity: &identity, ca: &ca, bind, settings: &settings };
    Ok(redeem_site_invitation(env, &site, invitation).await?)
}

async fn join_site(env: &Env, plan: &Plan, config: &Config, invitation: &Invitation) -> Result<Enrollment, InitError> {
    let site = plan.is_datacenter_chosen.then_some(plan.datacenter.as_str());
    let servers = &plan.site_servers;
    let request =
        JoinRequest { node: &plan.node, domain: &config.dns.domain, invitation, site, data_dir: &plan.data_dir };
    let SiteJoinOutcome { site, is_pending, fingerprint } = site_client::join(env, request, servers).await?;
    Ok(Enrollment {
        needs_ipv6: servers.iter().all(|server| server.is_ipv6()),
        datacenter: site,
        tokens: None,
        awaited_fingerprint: is_pending.then_some(fingerprint),
    })
}

fn needs_ipv6(plan: &Plan) -> bool {
    if let EnrollmentKind::Member(invitation, _) = &plan.kind {
        return invitation.servers.iter().all(|server| server.address.is_ipv6());
    }
    let host = interfaces::advertise_address_candidates(&interfaces::all());
    choose_advertise_address(&host, true).is_fallback && !choose_advertise_address(&host, false).is_fallback
}
