//! Watches an upstream's discovery chain and the instances of each of its targets.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use agent_api::call::{Call, Caller, list, text};
use agent_compat::go::escape_path;
use agent_core::mesh::way::{Destination, destinations, way};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

use super::Upstream;
use super::question::Question;

/// How long a connection waits to hear where it goes.
const PATIENCE: Duration = Duration::from_secs(5);

/// The addresses of the proxies of instances.
type Instances = watch::Receiver<Option<Arc<[String]>>>;

/// A destination that is followed.
struct Followed {
    instances: Instances,
    task: AbortHandle,
}

/// Where they go. Cheap to clone.
#[derive(Clone)]
pub(super) struct Destinations {
    chain: watch::Receiver<Option<Arc<Value>>>,
    followed: Arc<Mutex<BTreeMap<Destination, Followed>>>,
}

impl Destinations {
    /// Asks for it from now on.
    pub(super) fn follow(tasks: &mut JoinSet<()>, api: Arc<dyn Caller>, upstream: &Upstream) -> Destinations {
        let (told, chain) = watch::channel(None);
        let followed = Arc::new(Mutex::new(BTreeMap::new()));
        let found = Destinations { chain, followed: Arc::clone(&followed) };
        if !upstream.peer.is_empty() {
            // Where its connections go from there on is the peer's to say.
            let target = json!({"Service": upstream.service, "Peer": upstream.peer});
            let nodes = json!({"": {"Type": "resolver", "Resolver": {"Target": ""}}});
            let chain = json!({"StartNode": "", "Nodes": nodes, "Targets": {"": target}});
            take(&followed, tasks, &api, destinations(&chain));
            told.send_replace(Some(Arc::new(chain)));
            return found;
        }
        let call = Call::new("GET", format!("/v1/discovery-chain/{}", escape_path(&upstream.service)));
        let call = match upstream.datacenter.as_str() {
            "" => call,
            datacenter => call.with("compile-dc", datacenter),
        };
        tasks.spawn(async move {
            let (mut question, mut of_destinations) = (Question::new(call), JoinSet::new());
            loop {
                let answer = question.next(&*api).await;
                let chain = answer["Chain"].clone();
                take(&followed, &mut of_destinations, &api, destinations(&chain));
                told.send_replace(Some(Arc::new(chain)));
                while of_destinations.try_join_next().is_some() {}
            }
        });
        found
    }

    /// Where the next connection goes: the addresses of each destination that it may try, in their order. `drawn` is a random number.
    pub(super) async fn next(&self, drawn: u64) -> Result<Vec<(Destination, Vec<String>)>, String> {
        let chain = heard(self.chain.clone()).await.ok_or("timed out waiting for the discovery chain")?;
        let mut found = Vec::new();
        for destination in way(&chain, (drawn >> 11) as f64 / (1_u64 << 53) as f64) {
            let Some(instances) = self.instances(&destination) else { continue };
            let mut addresses = heard(instances).await.unwrap_or_default().to_vec();
            if !addresses.is_empty() {
                let first = usize::try_from(drawn).unwrap_or(0) % addresses.len();
                addresses.rotate_left(first);
                found.push((destination, addresses));
            }
        }
        Ok(found)
    }

    fn instances(&self, destination: &Destination) -> Option<Instances> {
        let followed = self.followed.lock().unwrap_or_else(PoisonError::into_inner);
        followed.get(destination).map(|followed| followed.instances.clone())
    }
}

/// What was told last; waits for the first word, but not for ever.
async fn heard<T: Clone>(mut told: watch::Receiver<Option<T>>) -> Option<T> {
    tokio::time::timeout(PATIENCE, told.wait_for(Option::is_some)).await.ok()?.ok()?.clone()
}

/// Follows these destinations, and no others.
fn take(
    followed: &Mutex<BTreeMap<Destination, Followed>>,
    tasks: &mut JoinSet<()>,
    api: &Arc<dyn Caller>,
    wanted: Vec<Destination>,
) {
    let mut followed = followed.lock().unwrap_or_else(PoisonError::into_inner);
    followed.retain(|destination, known| {
        let stays = wanted.contains(destination);
        if !stays {
            known.task.abort();
        }
        stays
    });
    for destination in wanted {
        followed.entry(destination).or_insert_with_key(|destination| {
            let (told, instances) = watch::channel(None);
            let task = tasks.spawn(tell(Arc::clone(api), destination.clone(), told));
            Followed { instances, task }
        });
    }
}

/// Tells of the instances of a destination.
async fn tell(api: Arc<dyn Caller>, destination: Destination, told: watch::Sender<Option<Arc<[String]>>>) {
    let mut call = Call::new("GET", format!("/v1/health/connect/{}", escape_path(&destination.service)));
    call = match destination.peer.as_str() {
        "" => call.with("dc", destination.datacenter.as_str()),
        peer => call.with("peer", peer),
    };
    if !destination.filter.is_empty() {
        call = call.with("filter", destination.filter.as_str());
    }
    if destination.only_passing {
        call = call.with("passing", "");
    }
    let mut question = Question::new(call);
    loop {
        let answer = question.next(&*api).await;
        let is_well = |one: &&Value| list(&one["Checks"]).iter().all(|check| check["Status"] != "critical");
        let addresses = list(&answer).iter().filter(is_well).map(|one| {
            let own = text(&one["Service"], "Address");
            let host = if own.is_empty() { text(&one["Node"], "Address") } else { own };
            let host = if host.contains(':') { format!("[{host}]") } else { host };
            format!("{host}:{}", text(&one["Service"], "Port"))
        });
        told.send_replace(Some(addresses.collect()));
    }
}
