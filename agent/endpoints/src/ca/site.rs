//! Admits invited datacenters to the WAN federation. Each has its own CA, which is trusted only for that datacenter.

use std::sync::Arc;

use agent_cluster::ca::creation::agent_ca;
use agent_cluster::gossip::roster;
use agent_core::ca::enrollment::{Refusal, invite, trust_datacenter};
use agent_core::plugin::digest::Digest;
use agent_core::state::document::Content;
use agent_core::state::tables::Collection;
use agent_core::state::{Command, Reply};
use agent_core::watch::Topic;
use agent_tls::AgentTls;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::ServerApi;
use crate::read::{Consistency, barrier};

/// Lets a data centre in that comes with an invitation.
///
/// # Errors
/// Why it has to stay out.
pub async fn admit(
    api: &ServerApi,
    datacenter: &str,
    invitation: u64,
    secret: [u8; 16],
    authority: &[u8],
) -> Result<(), String> {
    let ours = &api.identity.datacenter;
    if datacenter.eq_ignore_ascii_case(ours) {
        return Err(format!("both datacenters are named {ours}: rename one of them"));
    }
    barrier(api, Consistency::Default).await.map_err(|error| error.to_string())?;
    loop {
        let known = api.store.read(|state| state.invitation(invitation)).ok_or(Refusal::Unknown.to_string())?;
        let now_ms = api.env.clock.wall_ms();
        let used = known.content.known.redeem_for_datacenter(&secret, Digest::of(authority), now_ms);
        let encoded = STANDARD.encode(authority);
        let Some(used) = used.map_err(|refusal| refusal.to_string())? else {
            // A used invitation admits only further servers of the same datacenter, not the same CA under another name.
            let is_same = api.store.read(|state| state.datacenter_cas().get(datacenter) == Some(&encoded));
            return if is_same { Ok(()) } else { Err(Refusal::Used.to_string()) };
        };
        let used = invite(invitation, &Content { known: used, ..known.content }, known.index);
        let ops = vec![trust_datacenter(datacenter, encoded), used];
        let applied = api.write(Command::Documents(ops)).await.map_err(|error| error.to_string())?;
        match applied.reply {
            Reply::Bool(false) => barrier(api, Consistency::Default).await.map_err(|error| error.to_string())?,
            _ => {
                tracing::warn!(
                    datacenter,
                    "a datacenter joined the WAN federation; unless ACLs are enabled, it can read and write all data here"
                );
                return Ok(());
            }
        }
    }
}

/// Has links opened as soon as other data centres may come, and an authority made if this server can prove nothing yet.
pub async fn prepare(api: Arc<ServerApi>, tls: Arc<AgentTls>) {
    if api.wan.port() == 0 {
        return;
    }
    tokio::select! {
        biased;
        () = api.wan.wanted() => {}
        () = until_invited(&api) => api.wan.want(),
        () = until_sibling_is_linked(&api) => api.wan.want(),
    }
    while !tls.has_files() && agent_ca(api.server()).await.is_err() {
        tokio::time::sleep(super::server::PAUSE).await;
    }
}

/// What one server is linked with, all of its data centre reach through it.
async fn until_sibling_is_linked(api: &ServerApi) {
    loop {
        let roster = api.gossip.roster();
        if !roster::federated_servers(&roster, &api.identity.datacenter).is_empty() {
            return;
        }
        api.gossip.roster_changed(roster.version).await;
    }
}

async fn until_invited(api: &ServerApi) {
    loop {
        let changed =
            api.store.watch(&[Collection::Authority, Collection::Invitation, Collection::Site].map(Topic::documents));
        if api.store.read(|state| state.has_remote_clusters(api.env.clock.wall_ms())) {
            return;
        }
        changed.await;
    }
}
