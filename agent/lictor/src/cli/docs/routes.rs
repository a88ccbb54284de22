//! `http-api.md`: every route with its ACL permission.
//!
//! Fixed permissions come from the route table. `routes.txt` adds the permissions that a handler checks itself.

use agent_endpoints::routes::{self, Route, RoutePermission};

use super::table;

const TABLE: &str = include_str!("routes.txt");

const INTRODUCTION: &str = "\
# HTTP API

The API listens on port 8500 by default. Routes that Consul also has use its parameters and responses, apart from the
documented [differences](../consul/differences.md). Send the ACL token in the `X-Consul-Token` header.

With ACLs enabled, a permission such as `service:read` must cover the service, node or key in the request. `agent`
permissions refer to the node name of the agent that receives it. \"Filtered\" means that the request succeeds, but the
response omits the records that the token may not read. `intention` permissions come from the `intentions` field of a
`service` rule. Without a `mesh` or `peering` rule, the `operator` rule applies.
";

pub(super) fn page() -> String {
    let tables = table::render(TABLE, ["Route", "ACL permission", "Description"], |[name, by_handler, about]| {
        let permission = match (find_route(name).and_then(fixed_permission), by_handler) {
            (None, "") => "none".to_owned(),
            (None, _) => by_handler.to_owned(),
            (Some(fixed), "") => fixed,
            (Some(fixed), _) => format!("{fixed}; also {by_handler}"),
        };
        [format!("`{name}`"), permission, about.to_owned()]
    });
    format!("{INTRODUCTION}{tables}")
}

/// The route for a name such as `GET /v1/kv/:key`.
fn find_route(name: &str) -> Option<&'static Route> {
    let (method, pattern) = name.split(':').next()?.split_once(' ')?;
    routes::all_routes().find(|route| route.method == method && route.pattern == pattern)
}

fn fixed_permission(route: &Route) -> Option<String> {
    let permission = match route.right {
        RoutePermission::Nothing | RoutePermission::CheckedByHandler => return None,
        RoutePermission::Fixed(access, resource) => format!("`{resource:?}:{access:?}`"),
        RoutePermission::OwnAgent(access) => format!("`agent:{access:?}`"),
    };
    Some(permission.to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_route_is_described_once_with_its_permission() {
        let mut missing: Vec<_> = routes::all_routes().map(|route| (&route.method, route.pattern)).collect();
        for [name, by_handler, about] in table::rows(TABLE) {
            let route = find_route(name).unwrap_or_else(|| panic!("{name} is not a route"));
            assert!(
                route.right != RoutePermission::CheckedByHandler || !by_handler.is_empty(),
                "{name} has no permission"
            );
            assert!(about.ends_with('.'), "{name} has no description");
            let position = missing.iter().position(|other| *other == (&route.method, route.pattern));
            missing.remove(position.unwrap_or_else(|| panic!("{name} is described twice")));
        }
        assert!(missing.is_empty(), "add these to routes.txt: {missing:?}");
    }
}
