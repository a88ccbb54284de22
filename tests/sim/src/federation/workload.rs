//! The writes that run during a fault. Each write goes through a random agent of the federation.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde_json::json;
use tokio::task::JoinSet;

use super::api::{Api, uuid};
use super::plan::{Datacenter, Node};
use crate::environment::SimRandom;

/// The read-only tokens that are created and deleted. Token `n` has the secret `uuid(n)`.
pub(super) const READER_TOKEN_NUMBERS: Range<u64> = 100..103;

/// The number of replicated keys. With too few keys, a later write to the same key would often hide a failed
/// replication.
const REPLICATED_KEY_COUNT: u64 = 16;

/// The results that the workload has observed.
#[derive(Default)]
pub(super) struct Ledger {
    /// The keys whose writes were acknowledged. Each key is written once.
    pub acknowledged: BTreeSet<(Datacenter, String)>,
    /// An agent that accepted a write although the request lacked permission.
    pub unauthorized: Option<Node>,
}

/// The writer that sends requests during a fault. Cheap to clone.
#[derive(Clone)]
pub(super) struct Workload {
    api: Api,
    nodes: Arc<[Node]>,
    random: SimRandom,
    ledger: Arc<Mutex<Ledger>>,
}

impl Workload {
    pub fn new(api: Api, nodes: &[Node], random: SimRandom) -> Workload {
        let nodes = nodes.iter().copied().filter(|node| node.datacenter != Datacenter::Peer).collect();
        Workload { api, nodes, random, ledger: Arc::default() }
    }

    pub fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends writes until the task is aborted. A request that hangs does not delay the next request.
    pub async fn run(self) {
        let mut in_flight = JoinSet::new();
        loop {
            in_flight.spawn(self.clone().write());
            tokio::time::sleep(Duration::from_millis(self.random.below(1_000))).await;
        }
    }

    async fn write(self) {
        let Workload { api, random, .. } = &self;
        let node = random.pick(&self.nodes);
        let target = random.pick(&Datacenter::FEDERATED);
        let dc = target.name();
        let value = random.below(1 << 40);
        let key = random.below(REPLICATED_KEY_COUNT);
        let reader = READER_TOKEN_NUMBERS.start + random.below(READER_TOKEN_NUMBERS.end - READER_TOKEN_NUMBERS.start);
        let secret = uuid(reader);
        let accessor = uuid(reader << 8);
        let service = format!("service{}", key % 3);
        let (request, body) = match random.below(12) {
            0..2 => {
                let key = format!("ledger/{dc}/{value}");
                if api.send_ok(node, &format!("PUT kv/{key}?dc={dc}"), "").await.is_ok() {
                    self.ledger().acknowledged.insert((target, key));
                }
                return;
            }
            2 => {
                let api = api.with_token(random.pick(&["", secret.as_str()]));
                if api.send_ok(node, &format!("PUT kv/forbidden?dc={dc}"), "").await.is_ok() {
                    self.ledger().unauthorized = Some(node);
                }
                return;
            }
            3..6 => (format!("PUT kv/app/{key}"), Some(json!(value))),
            6..8 => (format!("DELETE kv/app/{key}"), None),
            8 => {
                let token = json!({ "AccessorID": accessor, "SecretID": secret, "Policies": [{ "Name": "reader" }] });
                ("PUT acl/token".to_owned(), Some(token))
            }
            9 => (format!("DELETE acl/token/{accessor}"), None),
            10 => {
                let entry = json!({ "Kind": "service-defaults", "Name": service, "Meta": { "v": value.to_string() } });
                ("PUT config".to_owned(), Some(entry))
            }
            _ => (format!("DELETE config/service-defaults/{service}"), None),
        };
        // Ignore the result. The recovery checks only require that the replicas match the hub, whether or not this
        // write succeeded.
        let _ =
            api.send(node, &format!("{request}?dc=hub"), body.map(|body| body.to_string()).unwrap_or_default()).await;
    }
}
