//! Binds an `http-route` or `tcp-route` entry to the listeners of an API gateway.

use agent_core::state::tables::Index;
use serde_json::Value;

use super::entry_fields::{ApiListener, HttpRoute, HttpRule, Reference, TcpRoute, TcpService};
use crate::Kind;
use crate::entry::string_field_of;
use crate::routing::host_name;
use crate::typed_views::{Field, NullableStrings};

/// An `http-route` or `tcp-route` entry. The fields that do not apply to the entry's kind are empty.
#[derive(Default)]
pub(super) struct Route<'a> {
    pub name: &'a str,
    pub create_index: Option<Index>,
    pub is_http: bool,
    pub parents: Vec<Reference<'a>>,
    pub hostnames: NullableStrings<'a>,
    pub rules: Vec<HttpRule<'a>>,
    pub tcp_services: Vec<TcpService<'a>>,
}

impl<'a> Route<'a> {
    /// Decodes a config entry from its API JSON. If the entry is not a route, `parents` is empty, so the result binds
    /// to no gateway.
    pub fn from_api_json(view: &'a Value) -> Route<'a> {
        let route = Route {
            name: string_field_of(view, "Name"),
            create_index: view["CreateIndex"].as_u64(),
            ..Route::default()
        };
        if view["Kind"] == Kind::HttpRoute.name() {
            let HttpRoute { parents, rules, hostnames } = HttpRoute::decode(view);
            Route { is_http: true, parents, rules, hostnames, ..route }
        } else {
            let TcpRoute { parents, services } = TcpRoute::decode(view);
            Route { parents, tcp_services: services, ..route }
        }
    }

    /// Whether `parent`, an item of the route's `Parents`, selects this listener of the named gateway.
    pub fn parent_selects_listener(&self, parent: &Reference<'_>, gateway: &str, listener: &ApiListener<'_>) -> bool {
        parent.name.eq_ignore_ascii_case(gateway)
            && (parent.section.is_empty() || parent.section == listener.name)
            && self.is_http == (listener.protocol == "http")
            && !self.common_hosts(listener).is_empty()
    }

    /// Whether any parent of the route selects this listener of the named gateway.
    pub fn is_bound(&self, gateway: &str, listener: &ApiListener<'_>) -> bool {
        self.parents.iter().any(|parent| self.parent_selects_listener(parent, gateway, listener))
    }

    /// Returns the host patterns that are covered by both the route and `listener`.
    pub fn common_hosts(&self, listener: &ApiListener<'_>) -> Vec<String> {
        let own = Some(host_name(listener.hostname)).filter(|host| !host.is_empty());
        let own = own.unwrap_or_else(|| "*".to_owned());
        if self.hostnames.is_empty() {
            return vec![own];
        }
        let covers =
            |pattern: &str, host: &str| pattern.strip_prefix('*').map_or(pattern == host, |end| host.ends_with(end));
        let narrower = |host: String| match covers(&own, &host) {
            true => Some(host),
            false => covers(&host, &own).then(|| own.clone()),
        };
        self.hostnames.iter().flatten().copied().map(host_name).filter_map(narrower).collect()
    }

    /// The names of the route's services.
    pub fn services(&self) -> impl Iterator<Item = &'a str> {
        let of_rules = self.rules.iter().flat_map(|rule| &rule.services).map(|service| service.name);
        of_rules.chain(self.tcp_services.iter().map(|service| service.name)).filter(|name| !name.is_empty())
    }
}
