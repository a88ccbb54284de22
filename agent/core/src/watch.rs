//! The subscription registry behind blocking queries.
//!
//! Only watched topics are tracked, so the cost of a write depends on the watched topics that it touches. The registry
//! returns the IDs (tickets) of the subscriptions that a write affects; [`crate::store::Store`] wakes their tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crate::state::tables::fold_case;

/// A part of the state that a query can watch, and that `apply` reports as touched.
///
/// A touched [`Topic::KvKey`] wakes the watchers of that key and of every [`Topic::KvPrefix`] that the key starts with.
/// A touched `KvPrefix` (a deleted subtree) wakes the watchers of the keys and prefixes below it, and of the prefixes
/// above it. All other topics match only themselves. Names are case-folded: see [`Topic::node`],
/// [`Topic::node_services`], [`Topic::service`] and [`Topic::service_instances`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// The whole state. Restoring a snapshot changes this topic, which wakes the watchers of all topics.
    Everything,
    /// One key.
    KvKey(String),
    /// All keys with this prefix.
    KvPrefix(String),
    /// The set of nodes.
    Nodes,
    /// One node with its services and checks, by name or ID.
    Node(String),
    /// One node with its services, excluding checks, by name or ID.
    NodeServices(String),
    /// The set of service instances, names and tags.
    Services,
    /// One service's instances with their nodes and checks.
    Service(String),
    /// One service's instances with their nodes, excluding checks.
    ServiceInstances(String),
    /// Any check.
    Checks,
    /// Any record of the named table. Used for tables that the variants above do not cover. The table's module defines
    /// a constant for the topic.
    Table(&'static str),
    /// One record of a table that has no variant of its own, by table name and record name or ID. Each such table has a
    /// constructor for this topic, for example `Topic::session`.
    Record(&'static str, String),
}

impl Topic {
    /// Returns the topic of a node, case-folding its name or ID.
    pub fn node(name_or_id: &str) -> Topic {
        Topic::Node(fold_case(name_or_id))
    }

    /// Returns the topic of a node's services, case-folding the node's name or ID.
    pub fn node_services(name_or_id: &str) -> Topic {
        Topic::NodeServices(fold_case(name_or_id))
    }

    /// Returns the topic of a service, case-folding its name.
    pub fn service(name: &str) -> Topic {
        Topic::Service(fold_case(name))
    }

    /// Returns the topic of a service's instances, case-folding the service's name.
    pub fn service_instances(name: &str) -> Topic {
        Topic::ServiceInstances(fold_case(name))
    }

    /// Whether touching this topic wakes the watchers of `watched`.
    pub fn wakes(&self, watched: &Topic) -> bool {
        match (self, watched) {
            (Topic::Everything, _) => true,
            (Topic::KvKey(touched), Topic::KvPrefix(prefix)) => touched.starts_with(prefix.as_str()),
            (Topic::KvPrefix(touched), Topic::KvKey(key)) => key.starts_with(touched.as_str()),
            (Topic::KvPrefix(touched), Topic::KvPrefix(prefix)) => {
                touched.starts_with(prefix.as_str()) || prefix.starts_with(touched.as_str())
            }
            (touched, watched) => touched == watched,
        }
    }
}

/// A subscription ID. Earlier subscriptions have smaller IDs.
pub type WatchTicket = u64;

type Tickets = BTreeSet<WatchTicket>;

/// The watched topics and their subscribers.
#[derive(Debug, Default)]
pub struct WatchRegistry {
    next: WatchTicket,
    keys: BTreeMap<String, Tickets>,
    prefixes: BTreeMap<String, Tickets>,
    /// Maps each prefix length, in bytes, to the number of watched prefixes with that length. When a key is touched,
    /// only its prefixes of these lengths are looked up.
    prefix_lengths: BTreeMap<usize, usize>,
    others: BTreeMap<Topic, Tickets>,
}

impl WatchRegistry {
    /// Subscribes to `topics` until [`WatchRegistry::cancel`] is called.
    pub fn subscribe(&mut self, topics: &[Topic]) -> WatchTicket {
        let ticket = self.next;
        self.next += 1;
        for topic in topics {
            match topic {
                Topic::KvKey(key) => insert(&mut self.keys, key, ticket),
                Topic::KvPrefix(prefix) => {
                    if !self.prefixes.contains_key(prefix) {
                        *self.prefix_lengths.entry(prefix.len()).or_default() += 1;
                    }
                    insert(&mut self.prefixes, prefix, ticket);
                }
                other => insert(&mut self.others, other, ticket),
            }
        }
        ticket
    }

    /// Cancels a subscription. `topics` must be the topics that it was created with.
    pub fn cancel(&mut self, ticket: WatchTicket, topics: &[Topic]) {
        for topic in topics {
            match topic {
                Topic::KvKey(key) => {
                    remove(&mut self.keys, key, ticket);
                }
                Topic::KvPrefix(prefix) => {
                    if remove(&mut self.prefixes, prefix, ticket) {
                        self.decrement_prefix_length_count(prefix.len());
                    }
                }
                other => {
                    remove(&mut self.others, other, ticket);
                }
            }
        }
    }

    /// Returns the subscriptions that `changes` wake, deduplicated and in subscription order.
    pub fn tickets_to_wake(&self, changes: &[Topic]) -> BTreeSet<WatchTicket> {
        let mut due = Tickets::new();
        for change in changes {
            match change {
                Topic::KvKey(key) => {
                    due.extend(self.keys.get(key).into_iter().flatten());
                    self.collect_watchers_of_prefixes(key, key.len(), &mut due);
                }
                Topic::KvPrefix(prefix) => {
                    collect_watchers_below_prefix(&self.keys, prefix, &mut due);
                    collect_watchers_below_prefix(&self.prefixes, prefix, &mut due);
                    self.collect_watchers_of_prefixes(prefix, prefix.len(), &mut due);
                }
                other => due.extend(self.others.get(other).into_iter().flatten()),
            }
        }
        due
    }

    /// Whether there are no subscriptions.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.prefixes.is_empty() && self.others.is_empty()
    }

    /// Finds the subscriptions that watch a prefix of `key`, and adds their IDs to the set `due`. Prefixes longer than
    /// `length_max` bytes are skipped.
    fn collect_watchers_of_prefixes(&self, key: &str, length_max: usize, due: &mut Tickets) {
        for length in self.prefix_lengths.range(..=length_max).map(|(length, _)| *length) {
            if let Some(prefix) = key.get(..length) {
                due.extend(self.prefixes.get(prefix).into_iter().flatten());
            }
        }
    }

    fn decrement_prefix_length_count(&mut self, length: usize) {
        if let Some(count) = self.prefix_lengths.get_mut(&length) {
            *count -= 1;
            if *count == 0 {
                self.prefix_lengths.remove(&length);
            }
        }
    }
}

fn insert<K: Ord + Clone>(table: &mut BTreeMap<K, Tickets>, key: &K, ticket: WatchTicket) {
    match table.get_mut(key) {
        Some(tickets) => {
            tickets.insert(ticket);
        }
        None => {
            table.insert(key.clone(), Tickets::from([ticket]));
        }
    }
}

/// Removes the subscription ID `ticket` from the entry for `key`. Returns whether that was the entry's last
/// subscription, in which case the entry is removed too.
fn remove<K: Ord>(table: &mut BTreeMap<K, Tickets>, key: &K, ticket: WatchTicket) -> bool {
    let Some(tickets) = table.get_mut(key) else { return false };
    tickets.remove(&ticket);
    let last = tickets.is_empty();
    if last {
        table.remove(key);
    }
    last
}

fn collect_watchers_below_prefix(table: &BTreeMap<String, Tickets>, prefix: &str, due: &mut Tickets) {
    let range: (Bound<&str>, Bound<&str>) = (Bound::Included(prefix), Bound::Unbounded);
    for (_, tickets) in table.range::<str, _>(range).take_while(|(key, _)| key.starts_with(prefix)) {
        due.extend(tickets);
    }
}

#[cfg(test)]
mod tests;
