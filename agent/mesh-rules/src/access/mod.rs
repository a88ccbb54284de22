//! The intentions of one destination service, compiled so that the service's proxy can authorize connections and
//! requests without contacting a server.
//!
//! [`ServiceIntentions::authorize_connection`] authorizes a connection. If the decision depends on the request, the
//! proxy calls [`RequestRules::authorize`] for every request. A rule that cannot be parsed denies access.

mod request;
#[cfg(test)]
pub(super) mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use super::chain::EntryLookup;
use super::entry::Entry;
use super::intention::{self, Decision, Intention};
use super::jwt_provider::{Provider, RemoteJwks};
use super::kinds::{IntentionSource, IntentionsEntry};
use super::namespaced::NamespacedName;
use super::{Kind, unsupported};

pub use request::{Denial, RequestRules};
pub(super) use request::{JwtRequirement, Permission, canonical_permissions};

/// The authorization decision for a connection.
#[derive(Clone)]
pub enum ConnectionAccess {
    /// The connection and all its requests are allowed.
    Allow,
    /// The connection is denied, for this reason.
    Deny(String),
    /// Each request must be authorized. A proxy that does not parse the connection as HTTP must reject the connection.
    PerRequest(Arc<RequestRules>),
}

/// The JWT providers that the intentions refer to, by lowercase name. Providers that do not exist are omitted.
type JwtProviders = BTreeMap<String, Provider>;

/// All intentions that apply to one destination service.
pub struct ServiceIntentions {
    /// The `service-intentions` entries for the service and for the wildcards, the most specific first.
    entries: Vec<CompiledIntentionsEntry>,
    providers: Arc<JwtProviders>,
    /// If set, every connection to the service is denied, for this reason.
    closed: Option<String>,
}

struct CompiledIntentionsEntry {
    /// The entry's JWT requirement. It applies to every source, including sources that the entry does not list.
    jwt: Result<Option<Arc<JwtRequirement>>, String>,
    sources: Vec<CompiledSource>,
}

struct CompiledSource {
    intention: Intention,
    /// Whether the source names a sameness group. The members of such a group are unknown, so any peer may be a member.
    matches_any_peer: bool,
    rule: SourceRule,
}

enum SourceRule {
    Allow,
    Permissions(Arc<[Permission]>),
    Deny(String),
}

impl ServiceIntentions {
    /// Compiles the intentions of a destination.
    #[must_use]
    pub fn compile(find: &EntryLookup<'_>, service: &str) -> ServiceIntentions {
        let destination = NamespacedName::new("", service);
        let found = intention::entry_names_for_destination(&destination)
            .into_iter()
            .filter_map(|name| find(Kind::ServiceIntentions, &name));
        let entries: Vec<CompiledIntentionsEntry> =
            found.map(|entry| CompiledIntentionsEntry::compile(&entry)).collect();
        let mut providers = JwtProviders::new();
        for name in entries.iter().flat_map(CompiledIntentionsEntry::jwt_provider_names) {
            if !providers.contains_key(name)
                && let Some(Ok(provider)) = find(Kind::JwtProvider, name).as_ref().map(Provider::read)
            {
                providers.insert(name.to_owned(), provider);
            }
        }
        let closed = unsupported::ext_authz_denial_reason(find, service);
        ServiceIntentions { entries, providers: Arc::new(providers), closed }
    }

    /// Returns the remote JWT key sets that the proxy must fetch.
    #[must_use]
    pub fn remote_jwks(&self) -> Vec<RemoteJwks> {
        self.providers.values().filter_map(Provider::remote_jwks).cloned().collect()
    }

    /// Authorizes a connection from the service `source`. `peer` is empty for this cluster. `default` applies if no
    /// intention matches.
    #[must_use]
    pub fn authorize_connection(&self, source: &str, peer: &str, default: &Decision) -> ConnectionAccess {
        if let Some(reason) = &self.closed {
            return ConnectionAccess::Deny(reason.clone());
        }
        let source = NamespacedName::new("", source);
        let mut required = Vec::new();
        let mut matched = None;
        for entry in &self.entries {
            match &entry.jwt {
                Ok(jwt) => required.extend(jwt.clone()),
                Err(reason) => return ConnectionAccess::Deny(reason.clone()),
            }
            matched = entry.best_match(&source, peer);
            if matched.is_some() {
                break;
            }
        }
        let permissions = match matched {
            Some(SourceRule::Deny(reason)) => return ConnectionAccess::Deny(reason.clone()),
            None if !default.allowed => return ConnectionAccess::Deny(default.reason.clone()),
            Some(SourceRule::Permissions(permissions)) => Some(Arc::clone(permissions)),
            Some(SourceRule::Allow) | None => None,
        };
        // The proxy forwards the JWT payload in a header, which the service trusts. A caller could forge that header,
        // so the proxy must remove the caller's copy from every request, even if no JWT is required.
        let forwards_payload = self.providers.values().any(|provider| provider.payload_header.is_some());
        if permissions.is_none() && required.is_empty() && !forwards_payload {
            return ConnectionAccess::Allow;
        }
        ConnectionAccess::PerRequest(Arc::new(RequestRules {
            allows_unmatched: permissions.is_none() || default.allowed,
            permissions: permissions.unwrap_or_default(),
            required,
            providers: Arc::clone(&self.providers),
        }))
    }
}

impl CompiledIntentionsEntry {
    fn compile(entry: &Entry) -> CompiledIntentionsEntry {
        let jwt = JwtRequirement::of_entry(entry).map(|jwt| jwt.map(Arc::new));
        CompiledIntentionsEntry {
            jwt: jwt.map_err(|why| format!("Denied because {} is invalid: {why}", Entry::id(entry.kind, &entry.name))),
            sources: IntentionsEntry::of(&entry.members)
                .sources
                .iter()
                .map(|source| CompiledSource::compile(entry, source))
                .collect(),
        }
    }

    fn jwt_provider_names(&self) -> impl Iterator<Item = &str> {
        let permissions = self.sources.iter().flat_map(|source| match &source.rule {
            SourceRule::Permissions(permissions) => &permissions[..],
            SourceRule::Allow | SourceRule::Deny(_) => &[],
        });
        let own = self.jwt.iter().flatten().map(|jwt| &**jwt);
        own.chain(permissions.filter_map(|permission| permission.jwt.as_ref())).flat_map(JwtRequirement::providers)
    }

    /// Returns the rule of the highest-precedence intention that matches the source. At equal precedence, the stricter
    /// rule wins.
    fn best_match(&self, source: &NamespacedName, peer: &str) -> Option<&SourceRule> {
        let matching = self.sources.iter().filter(|one| {
            one.intention.source.covers(source)
                && (one.matches_any_peer || one.intention.peer.eq_ignore_ascii_case(peer))
        });
        let strictness = |rule: &SourceRule| match rule {
            SourceRule::Allow => 0,
            SourceRule::Permissions(_) => 1,
            SourceRule::Deny(_) => 2,
        };
        matching.max_by_key(|one| (one.intention.precedence(), strictness(&one.rule))).map(|one| &one.rule)
    }
}

impl CompiledSource {
    fn compile(entry: &Entry, fields: &IntentionSource<'_>) -> CompiledSource {
        let intention = Intention::from_entry_source(entry, fields);
        let rule = match (unsupported::unsupported_source_field(fields), Permission::read_all(fields)) {
            (Some(field), _) => {
                SourceRule::Deny(format!("Denied because the intention uses {field}, which is not supported"))
            }
            (None, Err(why)) => SourceRule::Deny(format!("Denied because the intention is invalid: {why}")),
            (None, Ok(permissions)) if !permissions.is_empty() => SourceRule::Permissions(permissions.into()),
            (None, Ok(_)) if fields.action == "allow" => SourceRule::Allow,
            (None, Ok(_)) => SourceRule::Deny(format!("Matched intention: {}", intention.format_one_line())),
        };
        CompiledSource { intention, matches_any_peer: !fields.sameness_group.is_empty(), rule }
    }
}
