//! The agent's current resource shortages. The log, metrics, `doctor`, the web UI and the site's report all read them
//! from here.

use std::collections::BTreeMap;

use agent_node_rules::shortage::{Resource, ResourceShortage};
use tokio::sync::watch;

/// A description of each current shortage, by resource.
#[derive(Debug, Default)]
pub struct Shortages(watch::Sender<BTreeMap<Resource, String>>);

impl Shortages {
    /// Records that a shortage has started, changed or ended. Only the start and the end of a shortage are logged and
    /// signaled to subscribers.
    pub fn set(&self, resource: Resource, detail: Option<String>) {
        self.0.send_if_modified(|current| match detail {
            Some(detail) => {
                let begins = !current.contains_key(&resource);
                if begins {
                    tracing::warn!(resource = resource.name(), "resource shortage: {detail}");
                }
                current.insert(resource, detail);
                begins
            }
            None => {
                let ends = current.remove(&resource).is_some();
                if ends {
                    tracing::info!(resource = resource.name(), "the resource shortage has ended");
                }
                ends
            }
        });
    }

    /// The current shortages.
    pub fn all(&self) -> Vec<ResourceShortage> {
        self.0
            .borrow()
            .iter()
            .map(|(resource, detail)| ResourceShortage { resource: *resource, detail: detail.clone() })
            .collect()
    }

    /// Returns a receiver that is notified of each later start or end of a shortage.
    pub fn subscribe_to_changes(&self) -> watch::Receiver<BTreeMap<Resource, String>> {
        self.0.subscribe()
    }
}
