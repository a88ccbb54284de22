//! Redirects each URL of Consul's web UI to the equivalent page of lictor's web UI.

use agent_compat::go::escape_path;

/// Returns the relative redirect target for a Consul UI path. `own` is this agent's datacenter.
pub(super) fn redirect_target(path: &str, own: &str) -> String {
    let up = "../".repeat(path.matches('/').count());
    let (datacenter, place) = path.split_once('/').unwrap_or((path, ""));
    let (kind, name) = place.split_once('/').unwrap_or((place, ""));
    let first = || escape_path(name.split('/').next().unwrap_or_default());
    let page = match (kind, name) {
        ("services", "") | ("", _) => "services".to_owned(),
        ("services", _) => format!("services/{}", first()),
        ("nodes", "") => "nodes".to_owned(),
        ("nodes", _) => format!("nodes/{}", first()),
        ("kv", _) => format!("keys/{}", escape_path(name.strip_suffix("/edit").unwrap_or(name))),
        ("acls", _) => "access".to_owned(),
        ("overview", _) => "cluster".to_owned(),
        _ => "services".to_owned(),
    };
    let elsewhere = match datacenter {
        "" => String::new(),
        datacenter if datacenter == own => String::new(),
        datacenter => format!("?dc={}", escape_path(datacenter)),
    };
    format!("{}#/{page}{elsewhere}", if up.is_empty() { "./" } else { &up })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consul_ui_url_is_redirected_to_the_equivalent_page() {
        for (path, expected) in [
            ("dc1", "./#/services"),
            ("dc1/services", "../#/services"),
            ("dc1/services/web", "../../#/services/web"),
            ("dc1/services/web/instances", "../../../#/services/web"),
            ("dc1/nodes", "../#/nodes"),
            ("dc1/nodes/till-1", "../../#/nodes/till-1"),
            ("dc1/kv", "../#/keys/"),
            ("dc1/kv/a/b/", "../../../../#/keys/a/b/"),
            ("dc1/kv/a/what? 1#/edit", "../../../../#/keys/a/what%3F%201%23"),
            ("dc2/services/web", "../../#/services/web?dc=dc2"),
            ("dc2/nodes/x", "../../#/nodes/x?dc=dc2"),
            ("dc1/acls/tokens", "../../#/access"),
            ("dc1/intentions", "../#/services"),
        ] {
            assert_eq!(redirect_target(path, "dc1"), expected, "{path}");
        }
    }
}
