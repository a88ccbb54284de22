//! Watches an upstream's discovery chain and the instances of each of its targets.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use agent_api::BlockingQuery;
use agent_core::mesh::chain::{Chain, Destination};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

use crate::Upstream;
use crate::source::{Endpoint, ProxySource, next_value};

/// How long a connection waits for the first result of a query.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// The running instance queries.
type Watches = Mutex<BTreeMap<Destination, InstanceWatch>>;

/// The instance query of one destination. Dropping it stops the query.
struct InstanceWatch {
    endpoints: watch::Receiver<Option<Arc<[Endpoint]>>>,
    task: AbortHandle,
}

impl Drop for InstanceWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The current routing data of an upstream.
pub(crate) struct Destinations {
    chain: watch::Receiver<Option<Arc<Chain>>>,
    watches: Arc<Watches>,
}

impl Destinations {
    pub fn watch(tasks: &mut JoinSet<()>, source: Arc<dyn ProxySource>, upstream: &Upstream) -> Destinations {
        let (tx, chain) = watch::channel(None);
        let watches = Arc::new(Watches::default());
        let destinations = Destinations { chain, watches: Arc::clone(&watches) };
        if !upstream.peer.is_empty() {
            let chain = Chain::for_peer(&upstream.service, &upstream.peer);
            update(&watches, tasks, &*source, &chain);
            tx.send_replace(Some(Arc::new(chain)));
            return destinations;
        }
        let mut query = source.chain(&upstream.service, &upstream.datacenter);
        let name = format!("discovery chain of {}", upstream.service);
        tasks.spawn(async move {
            let mut instance_tasks = JoinSet::new();
            loop {
                let chain = next_value(&mut query, &name).await;
                update(&watches, &mut instance_tasks, &*source, &chain);
                tx.send_replace(Some(Arc::new(chain)));
                while instance_tasks.try_join_next().is_some() {}
            }
        });
        destinations
    }

    /// The destinations that one connection tries, in order.
    pub async fn route(&self, random: u64) -> Result<Vec<Destination>, String> {
        let chain = latest(self.chain.clone())
            .await
            .ok_or("timed out waiting for the discovery chain of the upstream service")?;
        Ok(chain.route((random >> 11) as f64 / (1_u64 << 53) as f64))
    }

    /// The healthy instances of a destination; none if they cannot be loaded.
    pub async fn endpoints(&self, destination: &Destination) -> Arc<[Endpoint]> {
        let rx = self
            .watches
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(destination)
            .map(|watch| watch.endpoints.clone());
        match rx {
            Some(rx) => latest(rx).await.unwrap_or_default(),
            None => Arc::default(),
        }
    }
}

async fn latest<T: Clone>(mut rx: watch::Receiver<Option<T>>) -> Option<T> {
    tokio::time::timeout(LOAD_TIMEOUT, rx.wait_for(Option::is_some)).await.ok()?.ok()?.clone()
}

/// Watches exactly the destinations of a chain.
fn update(watches: &Watches, tasks: &mut JoinSet<()>, source: &dyn ProxySource, chain: &Chain) {
    let wanted = chain.destinations();
    let mut watches = watches.lock().unwrap_or_else(PoisonError::into_inner);
    watches.retain(|destination, _| wanted.contains(destination));
    for destination in wanted {
        watches.entry(destination).or_insert_with_key(|destination| {
            let (tx, endpoints) = watch::channel(None);
            let name = format!("instances of {}", destination.service);
            InstanceWatch { endpoints, task: tasks.spawn(publish(source.instances(destination), name, tx)) }
        });
    }
}

async fn publish(mut query: BlockingQuery<Vec<Endpoint>>, name: String, tx: watch::Sender<Option<Arc<[Endpoint]>>>) {
    loop {
        tx.send_replace(Some(next_value(&mut query, &name).await.into()));
    }
}
