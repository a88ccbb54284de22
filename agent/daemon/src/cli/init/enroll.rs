//! Obtains this host's credentials, and stores them in the data directory.

use std::collections::BTreeMap;
use std::io;

use agent_cluster::ca::certificate_file::CertificateFile;
use agent_cluster::ca::first_server::FirstServer;
use agent_cluster::ca::joining::{ClockBehindPolicy, Enrollee, redeem_invitation};
use agent_cluster::gossip::save_keyring;
use agent_cluster::wan::Identity;
use agent_cluster::wan::fleet::first_contact::{Admission, FirstContactError, NewSite, redeem_site_invitation};
use agent_core::ca::invitation::Invitation;
use agent_runtime::env::Env;

use super::directories::Transaction;
use super::error::InitError;
use super::plan::{Kind, Plan};
use crate::config::Config;

/// The result of enrollment.
pub(super) struct Enrollment {
    pub datacenter: String,
    /// The fingerprint of this device, if an operator must approve it at the hub.
    pub awaited_fingerprint: Option<String>,
}

pub(super) fn enroll(
    env: &Env,
    plan: &Plan,
    config: &Config,
    transaction: &mut Transaction,
) -> Result<Enrollment, InitError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| FirstContactError::Local(error.to_string()))?;
    let mut enrollment = Enrollment { datacenter: plan.datacenter.clone(), awaited_fingerprint: None };
    match &plan.kind {
        Kind::FirstServer => _ = create_ca(env, plan)?,
        Kind::Member(invitation, _) => runtime.block_on(join_cluster(env, plan, config, invitation))?,
        Kind::Site(invitation) => match runtime.block_on(join_hub(env, plan, config, invitation)) {
            Ok(Admission::Accepted) => {}
            Ok(Admission::Pending(fingerprint)) => enrollment.awaited_fingerprint = Some(fingerprint),
            Err(error) => {
                if matches!(error, InitError::Hub(FirstContactError::Undecided(_))) {
                    transaction.keep_credentials();
                }
                return Err(error);
            }
        },
        Kind::SiteClient(_) => return Err(InitError::Flags("a client agent needs an invitation from its site")),
    }
    Ok(enrollment)
}

fn create_ca(env: &Env, plan: &Plan) -> Result<FirstServer, InitError> {
    FirstServer::load_or_create(env, &plan.datacenter, &plan.data_dir).map_err(InitError::writing(&plan.data_dir))
}

async fn join_cluster(env: &Env, plan: &Plan, config: &Config, invitation: &Invitation) -> Result<(), InitError> {
    let file = CertificateFile::for_agent(&plan.data_dir);
    // An interrupted run has already used up the invitation.
    if matches!(file.load(), Ok(Some(_))) {
        return Ok(());
    }
    let (node, server_name) = (plan.node.clone(), config.agent_tls.server_name());
    let enrollee = Enrollee { node, server: plan.kind.is_server(), server_name };
    let credentials = redeem_invitation(env, &enrollee, invitation, ClockBehindPolicy::Fail).await?;
    let stored = save_keyring(&plan.data_dir, &credentials.gossip_keys).map_err(io::Error::other);
    let stored = stored.and_then(|()| file.store(&credentials.agent).map_err(io::Error::other));
    stored.map_err(InitError::writing(&plan.data_dir))
}

async fn join_hub(env: &Env, plan: &Plan, config: &Config, invitation: &Invitation) -> Result<Admission, InitError> {
    let identity = Identity {
        node: plan.node.clone(),
        datacenter: plan.datacenter.clone(),
        domain: config.dns.domain.clone(),
        id: String::new(),
        tags: BTreeMap::new(),
    };
    let (ca, settings) = (create_ca(env, plan)?.ca, config.wan.fleet.clone().with_proxy_from_env());
    let bind = config.wan.bind.unwrap_or(config.network.bind);
    let site = NewSite { identity: &identity, ca: &ca, bind, settings: &settings };
    Ok(redeem_site_invitation(env, &site, invitation).await?)
}
