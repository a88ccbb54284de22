//! The list queries of `/v1/kv`: the entries or the key names under a prefix.

use std::sync::Arc;

use agent_core::state::tables::{Index, KvEntry};
use agent_core::state::{QueryResult, State};
use agent_http::message::authorize::{Access, Authorizer, Resource};
use agent_http::message::{Request, json};

use super::large_list::is_large;
use super::{RequestedKey, encode};
use crate::AgentApi;
use crate::lists::{Batches, ListQuery};

/// A query for the entries or key names under a prefix, with the permissions of the request.
pub(super) struct KeyList<'a> {
    pub names: &'a RequestedKey<'a>,
    /// If `None`, the query lists whole entries. Otherwise it lists key names, each cut off after the first separator
    /// that follows the prefix.
    pub separator: Option<&'a str>,
    pub authorizer: &'a Authorizer,
}

impl KeyList<'_> {
    /// Returns the readable entries, if there are too many to encode them whole.
    pub fn entries_if_large(
        &self,
        api: &AgentApi,
        request: &Request,
        state: &State,
    ) -> Option<QueryResult<Vec<Arc<KvEntry>>>> {
        api.shedding.responses.capacity()?;
        let QueryResult { index, value: prefix } = self.prefix(state);
        let all = || state.kv.entries_with_prefix(prefix);
        let readable = || all().filter(|entry| self.can_read(&entry.key));
        // The first test is faster, and settles most requests.
        let is_large = is_large(api, request, all()) && is_large(api, request, readable());
        is_large.then(|| QueryResult { index, value: readable().cloned().collect() })
    }

    fn can_read(&self, key: &str) -> bool {
        self.authorizer.allows(Access::Read, Resource::Key(key))
    }

    /// Returns the prefix to list, with its index for blocking queries. If the requested prefix has no readable keys,
    /// returns its normalized form instead, such as `a/b` for `a//b`.
    fn prefix(&self, state: &State) -> QueryResult<&str> {
        let is_empty = |prefix: &&str| !state.kv.entries_with_prefix(prefix).any(|entry| self.can_read(&entry.key));
        self.names.look_up_exact_or_normalized(
            |prefix| QueryResult { index: state.kv_prefix_index(prefix), value: prefix },
            is_empty,
        )
    }
}

impl ListQuery for KeyList<'_> {
    fn index(&self, state: &State) -> Index {
        self.prefix(state).index
    }

    fn batches<'a>(&'a self, state: &'a State, pretty: bool) -> Batches<'a> {
        let prefix = self.prefix(state).value;
        if let Some(separator) = self.separator {
            let names = state.kv.names_under(prefix, separator, move |key| self.can_read(key));
            return Batches::of_records(names, move |names| {
                json::encode(&Vec::from_iter(names.iter().flatten()), pretty)
            });
        }
        Batches::of_cacheable_records(state.kv.entries_with_prefix(prefix), move |batch| {
            encode(&Vec::from_iter(batch.iter().filter(|entry| self.can_read(&entry.key)).copied().cloned()), pretty)
        })
    }
}
