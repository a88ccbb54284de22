//! Rejects a change of a config entry that would break a discovery chain.

use std::collections::BTreeSet;

use agent_core::state::State;

use super::{CHAIN_ENTRY_KINDS, ChainError, ChainRequest, compile};
use crate::{Entry, Kind};

/// The kinds through which one service's discovery chain includes another service.
const ROUTING_KINDS: [Kind; 3] = [Kind::ServiceResolver, Kind::ServiceRouter, Kind::ServiceSplitter];

/// Verifies that replacing or deleting the entry `changed` breaks no chain that compiles in `state`.
///
/// # Errors
/// The compilation error of the first such chain, starting with that of the changed service.
pub fn check_chains_after_change(
    state: &State,
    changed: &Entry,
    replacement: Option<&Entry>,
    datacenter: &str,
) -> Result<(), ChainError> {
    if !CHAIN_ENTRY_KINDS.contains(&changed.kind) {
        return Ok(());
    }
    let id = Entry::id(changed.kind, &changed.name);
    let before = |kind: Kind, name: &str| Entry::find(state, kind, name);
    let after =
        |kind: Kind, name: &str| if Entry::id(kind, name) == id { replacement.cloned() } else { before(kind, name) };
    for service in [&changed.name].into_iter().chain(&dependent_services(state, changed)) {
        let request = ChainRequest { service, datacenter, here: datacenter, ..ChainRequest::default() };
        if let Err(why) = compile(&after, &request)
            && compile(&before, &request).is_ok()
        {
            return Err(why);
        }
    }
    Ok(())
}

/// Returns the other services whose chains may use an entry.
fn dependent_services(state: &State, changed: &Entry) -> BTreeSet<String> {
    if changed.kind == Kind::ProxyDefaults {
        return ROUTING_KINDS.iter().flat_map(|kind| Entry::iter(state, Some(*kind))).map(|entry| entry.name).collect();
    }
    // Only a service's own chain uses its router.
    let mut pending = Vec::from_iter((changed.kind != Kind::ServiceRouter).then(|| changed.name.clone()));
    let mut found = BTreeSet::new();
    while let Some(service) = pending.pop() {
        let referrers = ROUTING_KINDS.iter().flat_map(|kind| state.entries_referring_to(kind.name(), &service));
        let names = referrers.filter_map(|document| Entry::from_document(document)).map(|entry| entry.name);
        pending.extend(names.filter(|name| found.insert(name.clone())));
    }
    found
}
