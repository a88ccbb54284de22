//! The agent's own API as templates of its configuration ask it.
//!
//! A server tells changes of its state by itself; a client has its servers told.

use agent_core::store::Watch;
use agent_core::template::Dependency;
use agent_core::watch::Topic;

use super::follow::Ask;
use crate::env::BoxFuture;
use crate::own_api::OwnApi;

impl Ask for OwnApi {
    fn token_changed(&self) -> BoxFuture<'_, ()> {
        self.default_token_changed()
    }

    fn changes(&self, dependency: &Dependency) -> Option<Watch> {
        let (own, _) = self.identity();
        let is_ours = |datacenter: &str| datacenter.is_empty() || datacenter == own;
        let topic = match dependency {
            Dependency::Key { path, datacenter } if is_ours(datacenter) => Topic::KvKey(path.clone()),
            Dependency::Keys { prefix, datacenter } if is_ours(datacenter) => Topic::KvPrefix(prefix.clone()),
            Dependency::Service(asked) if is_ours(&asked.datacenter) && asked.near.is_empty() && !asked.is_mesh => {
                Topic::service(&asked.name)
            }
            Dependency::Services { datacenter } if is_ours(datacenter) => Topic::Services,
            Dependency::Nodes { datacenter, near } if is_ours(datacenter) && near.is_empty() => Topic::Nodes,
            Dependency::Node { name, datacenter } if is_ours(datacenter) && !name.is_empty() => Topic::node(name),
            _ => return None,
        };
        self.watch(&[topic])
    }
}
