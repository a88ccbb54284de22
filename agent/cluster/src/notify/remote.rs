//! Delivers messages through another server, for a leader that lacks the `notify` block and so its secrets.

use std::time::Duration;

use agent_core::encoding;
use agent_monitor_rules::alert::declared_notifiers::servers_declaring_each_notifier;
use agent_monitor_rules::alert::repetition::RepeatAlertsResult;
use agent_node_rules::plugin::notification::{DeliveryError, Notification, RepeatedAlert};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{Deps, Notifiers};
use crate::rpc::{CatalogRequestHead, RequestHead, TrafficLane};

/// Longer than a notifier plugin may take to load and run.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// What a notifier sends in one attempt.
#[derive(Serialize, Deserialize)]
pub(super) enum Delivery {
    Message(Box<Notification>),
    Repetition(Vec<RepeatedAlert>),
}

impl Notifiers {
    /// Serves the leader's request to deliver `payload` with the notifier `name`.
    ///
    /// # Errors
    /// The notifier does not exist on this server, or the attempt failed.
    pub async fn deliver_for_leader(&self, name: &str, payload: &[u8]) -> RepeatAlertsResult {
        self.deliver(name, &serde_json::from_slice(payload).map_err(temporary)?).await
    }

    async fn deliver(&self, name: &str, delivery: &Delivery) -> RepeatAlertsResult {
        match delivery {
            Delivery::Message(message) => self.send(name, message).await.map(|()| None),
            Delivery::Repetition(alerts) => self.repeat_alerts(name, alerts).await,
        }
    }
}

fn temporary(error: impl ToString) -> DeliveryError {
    DeliveryError::temporary(error.to_string())
}

/// Makes one attempt on this server if it has the block, or else on the first other server that responds.
pub(super) async fn deliver_on_any_server(deps: &Deps, name: &str, delivery: Delivery) -> RepeatAlertsResult {
    if deps.notifiers.declarations().contains_key(name) {
        return deps.notifiers.deliver(name, &delivery).await;
    }
    let declaring = deps.store.read(servers_declaring_each_notifier).remove(name).unwrap_or_default();
    let head = RequestHead::Catalog(CatalogRequestHead::Notify { notifier: name.to_owned() });
    let payload = Bytes::from(serde_json::to_vec(&delivery).map_err(temporary)?);
    let mut servers = Vec::from_iter(deps.consensus.servers().into_iter().filter(|it| declaring.contains(&it.node)));
    let failures = deps.notifiers.activity().remote_failures.get(name).copied().unwrap_or_default();
    let first = failures.checked_rem(servers.len()).unwrap_or_default();
    servers.rotate_left(first);
    for server in servers {
        let call = deps.servers.call_unary(server.address, TrafficLane::Requests, &head, payload.clone());
        if let Ok(Ok(response)) = timeout(DELIVERY_TIMEOUT, call).await {
            let result: RepeatAlertsResult = encoding::from_bytes(&response).map_err(temporary)?;
            // Another server may have a working route to the receiver.
            deps.notifiers.activity().remote_failures.insert(name.to_owned(), failures + usize::from(result.is_err()));
            return result;
        }
    }
    Err(temporary(format!("no server with this notify block responds: {}", declaring.join(", "))))
}
