//! Writes the durable records of federated datacenters. The rules are in [`agent_core::datacenters`].

use std::sync::Arc;
use std::time::Duration;

use agent_core::ca::enrollment::trust_inviter_ca_ops;
use agent_core::datacenters as records;
use agent_core::datacenters::DatacenterRecord;
use agent_core::state::State;
use agent_core::state::document::OPS_MAX;
use agent_core::state::tables::DocumentOp;
use agent_wan_rules::pool::Status;
use tokio::time::{sleep, timeout};

use super::Deps;
use super::admission::local_server;
use super::links::Links;
use crate::leader::{Leader, LeaderScope};

const WRITE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The minimum time between two updates of the addresses.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// How long `join -wan` waits for the record of the joined datacenter.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// What a new connection has shown about the remote datacenter. CAs are DER in base64.
pub(super) struct Introduction {
    /// The address that this server has dialed; `None` for an inbound connection.
    pub dialed: Option<String>,
    /// The remote CA, if it is trusted only because of an invitation.
    pub inviter_ca: Option<String>,
    /// Whether the local CA files verify the remote server.
    pub has_shared_ca: bool,
    pub own_ca: String,
}

/// Writes the operations that `plan` derives from the state, until they are stored. Returns whether there were any.
pub(super) async fn write_with_retries(links: &Links, plan: impl Fn(&State) -> Vec<DocumentOp>) -> bool {
    let server = local_server(links);
    let mut was_needed = false;
    loop {
        let ops = server.read(&plan);
        if ops.is_empty() {
            return was_needed;
        }
        was_needed = true;
        match server.write_documents(ops).await {
            Ok(true) => return true,
            Ok(false) => {}
            Err(error) => {
                tracing::debug!(%error, "could not store the record of a remote cluster; retrying");
                sleep(WRITE_RETRY_DELAY).await;
            }
        }
    }
}

/// Stores what the next start needs to connect to a datacenter again.
pub(super) async fn store_connected_datacenter(links: &Links, datacenter: &str, introduction: &Introduction) {
    if let Some(ca) = &introduction.inviter_ca
        && write_with_retries(links, |state| trust_inviter_ca_ops(state, datacenter, ca)).await
    {
        tracing::info!(%datacenter, "stored the CA certificate of the datacenter that issued the WAN invitation");
    }
    if introduction.has_shared_ca {
        write_with_retries(links, |state| records::add_with_shared_ca_ops(state, datacenter)).await;
    }
    if let Some(address) = &introduction.dialed {
        write_with_retries(links, |state| {
            records::update_ops(state, datacenter, |record| record.record_dialed(address))
        })
        .await;
    }
}

/// Waits until a dialed address of `datacenter` is stored. Returns false after a timeout.
pub(super) async fn wait_until_stored(links: &Links, datacenter: &str) -> bool {
    let mut changed = links.deps.store.watch(&records::topics());
    let storing = async {
        while links
            .deps
            .store
            .read(|state| state.datacenter_record(datacenter))
            .is_none_or(|record| record.dialed.is_empty())
        {
            (&mut changed).await;
        }
    };
    datacenter == links.identity.datacenter || timeout(STORE_TIMEOUT, storing).await.is_ok()
}

/// On the leader, copies the addresses of remote servers from the WAN pool to the records.
pub(super) async fn track_pool(links: Arc<Links>) {
    let Deps { consensus, levels, metrics, .. } = &links.deps;
    LeaderScope::new(consensus, levels, metrics).run(|leader| track_pool_as_leader(&links, leader)).await;
}

async fn track_pool_as_leader(links: &Links, leader: Leader) {
    let mut pool_changed = links.changed.subscribe();
    let mut state_changed = links.deps.store.watch(&records::topics());
    loop {
        let ops = next_update(links, &links.deps.store.snapshot());
        if ops.is_empty() {
            tokio::select! {
                biased;
                _ = pool_changed.changed() => {}
                () = &mut state_changed => {}
            }
            sleep(UPDATE_INTERVAL_MIN).await;
        } else if let Err(error) = leader.write_documents(ops).await {
            tracing::debug!(%error, "could not store the addresses of a federated datacenter; retrying");
            sleep(WRITE_RETRY_DELAY).await;
        }
    }
}

fn next_update(links: &Links, state: &State) -> Vec<DocumentOp> {
    let members = links.members();
    let update = |name: &str, record: &mut DatacenterRecord| {
        let live = members.iter().filter(|(server, status)| *status == Status::Alive && *server.datacenter == *name);
        let live: Vec<String> = live.map(|(server, _)| server.address.to_string()).collect();
        record.learn_addresses(&live);
        record.pruned = live.is_empty() && (record.pruned || links.is_pruned(name));
    };
    let updates = state
        .datacenter_records()
        .into_keys()
        .map(|name| records::update_ops(state, &name, |record| update(&name, record)));
    let deletions = records::leave_federation_of_hub_ops(state).into_iter().take(OPS_MAX).collect();
    [deletions].into_iter().chain(updates).find(|ops: &Vec<DocumentOp>| !ops.is_empty()).unwrap_or_default()
}
