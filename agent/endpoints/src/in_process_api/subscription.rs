//! Lets a caller in this process wait for changes to a result without keeping a blocking query open.
//!
//! The handler that reads the state names its topics, as it does for a blocking query. The caller then holds only the
//! subscription, which needs far less memory.

use std::cell::RefCell;

use agent_cluster::acl::TokenPurpose;
use agent_core::acl::resolve::permission_change_topics;
use agent_core::store::Watch;
use agent_core::watch::Topic;

use super::InProcessApi;
use crate::{Api, ServerApi};

tokio::task_local! {
    /// A subscription for each read of the current request.
    static WATCHES: RefCell<Vec<Watch>>;
}

/// Subscribes the caller to the topics of a read, if it is in [`InProcessApi::subscribe_during`]. Call this before
/// reading.
pub(crate) fn report_topics(api: &ServerApi, topics: impl FnOnce() -> Vec<Topic>) {
    // An error means that the caller does not subscribe.
    let _ = WATCHES.try_with(|watches| watches.borrow_mut().push(api.store.watch(&topics())));
}

impl InProcessApi {
    /// Whether this agent is a server that sees every change of its datacenter and of the token's permissions. A server
    /// that is catching up with the Raft log does not.
    pub fn observes_changes(&self) -> bool {
        let Api::Server(server) = &*self.api else { return false };
        let resolves_token = || !server.access.is_resolved_by_primary(&server.store, &self.effective_token());
        !server.store.is_behind_leader() && (!server.access.settings.enabled || resolves_token())
    }

    /// Runs `requests`, and subscribes to changes of what they read and of the token's permissions. Returns no
    /// subscriptions if this agent has not answered from its own state.
    pub async fn subscribe_during<T>(&self, requests: impl Future<Output = T>) -> (T, Box<[Watch]>) {
        let permissions = self.watch_permissions();
        let observed = async { (requests.await, WATCHES.with(RefCell::take)) };
        let (result, mut watches) = WATCHES.scope(RefCell::default(), observed).await;
        if !watches.is_empty() {
            watches.extend(permissions);
        }
        (result, watches.into())
    }

    fn watch_permissions(&self) -> Option<Watch> {
        let Api::Server(server) = &*self.api else { return None };
        if !server.access.settings.enabled {
            return None;
        }
        let token = server.access.resolve_cached(&server.store, &self.effective_token()).ok().flatten();
        Some(server.store.watch(&permission_change_topics(token.as_ref().map(|token| token.accessor.as_str()))))
    }

    pub(super) fn effective_token(&self) -> String {
        if self.token.is_empty() { self.api.access.token(TokenPurpose::Default) } else { self.token.clone() }
    }
}
