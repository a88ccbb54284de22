//! Template dependencies: keys, services, nodes and files.
//!
//! Parses their syntax (`tag.web@dc2~_agent|passing`) and formats them for messages.

use std::fmt;

use agent_compat::go;

use super::language::FunctionError;
use super::vault::VaultQuery;

/// A data source that a template reads.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dependency {
    /// The value of a key.
    Key {
        /// The key.
        path: String,
        /// The datacenter. Here and in all other variants, an empty string means the agent's own datacenter.
        datacenter: String,
    },
    /// All keys with a prefix.
    Keys {
        /// The prefix.
        prefix: String,
        /// The datacenter.
        datacenter: String,
    },
    /// The instances of a service.
    Service(Box<InstanceSelector>),
    /// The names and tags of all services.
    Services {
        /// The datacenter.
        datacenter: String,
    },
    /// All nodes.
    Nodes {
        /// The datacenter.
        datacenter: String,
        /// The name of a node. The results are sorted by their distance from that node. If the name is empty, they are
        /// sorted by name.
        near: String,
    },
    /// A node and its services.
    Node {
        /// The node name; empty for the agent's node.
        name: String,
        /// The datacenter.
        datacenter: String,
    },
    /// The names of all datacenters.
    Datacenters {
        /// Whether to omit unreachable datacenters.
        only_reachable: bool,
    },
    /// The contents of a file.
    File {
        /// The file path.
        path: String,
        /// The directory that must contain the file; empty to allow any directory.
        sandbox: String,
    },
    /// The CA roots of the service mesh.
    Roots,
    /// The leaf certificate of a mesh service.
    Leaf {
        /// The service.
        service: String,
    },
    /// The cluster peerings.
    Peerings,
    /// Data from Vault.
    Vault(Box<VaultQuery>),
    /// A query of a template that has its own token. Templates with other tokens do not share the result.
    WithToken {
        /// The request to the API.
        query: Box<Dependency>,
        /// The number by which the caller knows the token.
        token: usize,
    },
}

impl Dependency {
    /// The datacenter of a query of keys or of the catalog; empty for the agent's own. `None` for any other query.
    #[must_use]
    pub fn datacenter(&self) -> Option<&str> {
        match self.query() {
            Dependency::Key { datacenter, .. }
            | Dependency::Keys { datacenter, .. }
            | Dependency::Services { datacenter }
            | Dependency::Nodes { datacenter, .. }
            | Dependency::Node { datacenter, .. } => Some(datacenter),
            Dependency::Service(selector) => Some(&selector.datacenter),
            _ => None,
        }
    }

    /// Returns this dependency as a template with the given token reads it.
    #[must_use]
    pub fn with_token(self, token: Option<usize>) -> Dependency {
        match (self, token) {
            (same @ (Dependency::File { .. } | Dependency::Vault(_)), _) | (same, None) => same,
            (query, Some(token)) => Dependency::WithToken { query: Box::new(query), token },
        }
    }

    /// Returns what is read, regardless of the token.
    #[must_use]
    pub fn query(&self) -> &Dependency {
        if let Dependency::WithToken { query, .. } = self { query } else { self }
    }
}

/// Selects the instances of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InstanceSelector {
    /// The service.
    pub name: String,
    /// The required tag; empty for any.
    pub tag: String,
    /// The datacenter.
    pub datacenter: String,
    /// The peer that exports the service; empty for this cluster.
    pub peer: String,
    /// The results are sorted by their distance from this node, as in [`Dependency::Nodes`].
    pub near: String,
    /// The accepted statuses, sorted.
    pub statuses: Vec<String>,
    /// Whether to select the service's mesh endpoints.
    pub is_mesh: bool,
}

impl InstanceSelector {
    /// Whether only passing instances are selected. The server can apply this filter itself.
    #[must_use]
    pub(crate) fn is_passing_only(&self) -> bool {
        self.statuses == ["passing"]
    }
}

/// The valid status filters.
const STATUSES: [&str; 5] = ["any", "critical", "maintenance", "passing", "warning"];

impl Dependency {
    /// Parses `path@datacenter`.
    ///
    /// # Errors
    /// The syntax is invalid. The messages match consul-template's.
    pub fn parse_key(written: &str) -> Result<Dependency, FunctionError> {
        let parts = DependencyParts::split_dependency_string("kv.get", written, "", is_key_character)?;
        Ok(Dependency::Key { path: parts.name, datacenter: parts.datacenter })
    }

    /// Parses `prefix@datacenter`.
    ///
    /// # Errors
    /// The syntax is invalid.
    pub fn parse_keys(written: &str) -> Result<Dependency, FunctionError> {
        let parts = DependencyParts::split_dependency_string("kv.list", written, "", is_key_character)?;
        Ok(Dependency::Keys { prefix: parts.name, datacenter: parts.datacenter })
    }

    /// Parses `tag.name@datacenter~near|status,status`.
    ///
    /// # Errors
    /// The syntax is invalid, or a status is unknown.
    pub fn parse_service(written: &str, is_mesh: bool) -> Result<Dependency, FunctionError> {
        let what = "health.service";
        let parts = DependencyParts::split_dependency_string(what, written, "~|?", |letter| {
            is_word_character(letter) || matches!(letter, '.' | '=' | ':')
        })?;
        let (tag, name) = parts.name.rsplit_once('.').unwrap_or(("", &parts.name));
        if name.is_empty() || name.contains(['=', ':']) {
            return Err(invalid_format_error(what, written));
        }
        let mut statuses: Vec<String> = parts.filter.split(',').map(str::trim).map(str::to_owned).collect();
        statuses.retain(|status| !status.is_empty());
        if let Some(unknown) = statuses.iter().find(|status| !STATUSES.contains(&status.as_str())) {
            let unknown = go::quote(unknown);
            let written = go::quote(written);
            return Err(format!("{what}: invalid filter: {unknown} in {written}").into());
        }
        if statuses.is_empty() {
            statuses.push("passing".to_owned());
        }
        statuses.sort();
        Ok(Dependency::Service(Box::new(InstanceSelector {
            name: name.to_owned(),
            tag: tag.to_owned(),
            datacenter: parts.datacenter,
            peer: parts.peer,
            near: parts.near,
            statuses,
            is_mesh,
        })))
    }

    /// Parses `@datacenter`.
    ///
    /// # Errors
    /// The syntax is invalid.
    pub fn parse_services(written: &str) -> Result<Dependency, FunctionError> {
        let parts = DependencyParts::split_dependency_string("catalog.services", written, "", |_| false)?;
        Ok(Dependency::Services { datacenter: parts.datacenter })
    }

    /// Parses `@datacenter~near`.
    ///
    /// # Errors
    /// The syntax is invalid.
    pub fn parse_nodes(written: &str) -> Result<Dependency, FunctionError> {
        let parts = DependencyParts::split_dependency_string("catalog.nodes", written, "~", |_| false)?;
        Ok(Dependency::Nodes { datacenter: parts.datacenter, near: parts.near })
    }

    /// Parses the argument of the `peerings` function, which may be empty or a query such as `?partition=default`.
    ///
    /// # Errors
    /// The syntax is invalid.
    pub fn parse_peerings(written: &str) -> Result<Dependency, FunctionError> {
        let parts = DependencyParts::split_dependency_string("list.peerings", written, "", |_| false)?;
        if parts.datacenter.is_empty() {
            Ok(Dependency::Peerings)
        } else {
            Err(invalid_format_error("list.peerings", written))
        }
    }

    /// Parses `name@datacenter`.
    ///
    /// # Errors
    /// The syntax is invalid.
    pub fn parse_node(written: &str) -> Result<Dependency, FunctionError> {
        let parts = DependencyParts::split_dependency_string("catalog.node", written, "", |letter| {
            is_word_character(letter) || letter == '.'
        })?;
        Ok(Dependency::Node { name: parts.name, datacenter: parts.datacenter })
    }
}

impl fmt::Display for Dependency {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = |datacenter: &str| if datacenter.is_empty() { String::new() } else { format!("@{datacenter}") };
        let within =
            |what: &str, inner: String| if inner.is_empty() { what.to_owned() } else { format!("{what}({inner})") };
        let text = match self {
            Dependency::Key { path, datacenter } => format!("kv.get({path}{})", at(datacenter)),
            Dependency::Keys { prefix, datacenter } => format!("kv.list({prefix}{})", at(datacenter)),
            Dependency::Service(asked) => {
                let what = if asked.is_mesh { "health.connect" } else { "health.service" };
                let tag = if asked.tag.is_empty() { String::new() } else { format!("{}.", asked.tag) };
                let near = if asked.near.is_empty() { String::new() } else { format!("~{}", asked.near) };
                let name = &asked.name;
                let datacenter = at(&asked.datacenter);
                let statuses = asked.statuses.join(",");
                let peer = if asked.peer.is_empty() { String::new() } else { format!("?peer={}", asked.peer) };
                format!("{what}({tag}{name}{peer}{datacenter}{near}|{statuses})")
            }
            Dependency::Services { datacenter } => within("catalog.services", at(datacenter)),
            Dependency::Nodes { datacenter, near } => {
                let near = if near.is_empty() { String::new() } else { format!("~{near}") };
                within("catalog.nodes", at(datacenter) + &near)
            }
            Dependency::Node { name, datacenter } => within("catalog.node", format!("{name}{}", at(datacenter))),
            Dependency::Datacenters { .. } => "catalog.datacenters".to_owned(),
            Dependency::File { path, .. } => format!("file({path})"),
            Dependency::Roots => "connect.caroots".to_owned(),
            Dependency::Leaf { service } => format!("connect.caleaf({service})"),
            Dependency::Peerings => "list.peerings".to_owned(),
            Dependency::Vault(query) => query.to_string(),
            Dependency::WithToken { query, .. } => query.to_string(),
        };
        out.write_str(&text)
    }
}

/// The parts of a string in consul-template's notation: `name?query@datacenter~near|filter`.
#[derive(Debug, Default)]
struct DependencyParts {
    name: String,
    datacenter: String,
    peer: String,
    near: String,
    filter: String,
}

impl DependencyParts {
    /// Splits a dependency string into its parts. Each character in `signs` enables optional syntax: `~` enables
    /// `~near`, `|` enables `|filter`, and `?` enables `?peer=NAME`.
    fn split_dependency_string(
        what: &str,
        written: &str,
        signs: &str,
        may_be_in_name: fn(char) -> bool,
    ) -> Result<DependencyParts, FunctionError> {
        let mut parts = DependencyParts::default();
        let mut rest = written;
        if signs.contains('|')
            && let Some((before, filter)) = rest.split_once('|')
        {
            (rest, parts.filter) = (before, filter.to_owned());
        }
        if signs.contains('~')
            && let Some((before, near)) = rest.split_once('~')
        {
            (rest, parts.near) = (before, near.to_owned());
        }
        if let Some((before, datacenter)) = rest.split_once('@') {
            (rest, parts.datacenter) = (before, datacenter.to_owned());
            if datacenter.is_empty() {
                return Err(invalid_format_error(what, written));
            }
        }
        if let Some((before, query)) = rest.split_once('?') {
            rest = before;
            parts.peer = parse_tenancy_query(what, query, signs.contains('?'))?;
        }
        parts.name = rest.strip_prefix('/').filter(|rest| !rest.is_empty()).unwrap_or(rest).to_owned();
        let is_place = |text: &str| text.chars().all(|letter| is_word_character(letter) || letter == '.');
        let is_filter =
            |text: &str| text.chars().all(|letter| is_word_character(letter) || matches!(letter, ',' | ' '));
        let fits = parts.name.chars().all(may_be_in_name)
            && is_place(&parts.datacenter)
            && is_place(&parts.near)
            && is_filter(&parts.filter);
        if fits { Ok(parts) } else { Err(invalid_format_error(what, written)) }
    }
}

/// Parses the part of a dependency string after `?`, and returns the `peer` parameter. Any namespace or partition other
/// than `default` is an error, so that a template does not silently read from `default` instead.
fn parse_tenancy_query(what: &str, query: &str, accepts_peer: bool) -> Result<String, FunctionError> {
    let mut peer = String::new();
    for (name, value) in go::parse_query(query).unwrap_or_default() {
        match (name.as_str(), value.as_str()) {
            ("ns" | "partition", "" | "default") => {}
            ("ns" | "partition", _) => {
                return Err(format!(
                    "{what}: {name} {} does not exist; only \"default\" is supported",
                    go::quote(&value)
                )
                .into());
            }
            ("peer", _) if accepts_peer => peer = value,
            ("peer", _) => return Err(format!("{what}: only service and connect accept the parameter peer").into()),
            ("sameness-group", _) => {
                return Err(format!("{what}: the query parameter {name} is not supported").into());
            }
            _ => {
                return Err(format!(
                    "{what}: invalid query parameter key {} in query {}",
                    go::quote(&name),
                    go::quote(query)
                )
                .into());
            }
        }
    }
    Ok(peer)
}

fn invalid_format_error(what: &str, written: &str) -> FunctionError {
    format!("{what}: invalid format: {}", go::quote(written)).into()
}

fn is_word_character(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || matches!(letter, '_' | '-')
}

fn is_key_character(letter: char) -> bool {
    !matches!(letter, '@' | '?')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependency_strings_are_parsed_and_formatted() {
        for (given, expected) in [
            (Dependency::parse_key("a/b"), "kv.get(a/b)"),
            (Dependency::parse_key("/a b/c@dc-2?"), "kv.get: invalid format: \"/a b/c@dc-2?\""),
            (Dependency::parse_key("a?ns=default@dc2"), "kv.get(a@dc2)"),
            (Dependency::parse_key("a?ns=team"), "kv.get: ns \"team\" does not exist; only \"default\" is supported"),
            (Dependency::parse_keys("/app/@dc2"), "kv.list(app/@dc2)"),
            (Dependency::parse_service("web", false), "health.service(web|passing)"),
            (
                Dependency::parse_service("a.b.web@dc2~_agent|warning,any", false),
                "health.service(a.b.web@dc2~_agent|any,warning)",
            ),
            (Dependency::parse_service("web|fine", false), "health.service: invalid filter: \"fine\" in \"web|fine\""),
            (Dependency::parse_service("web@", false), "health.service: invalid format: \"web@\""),
            (Dependency::parse_service("web", true), "health.connect(web|passing)"),
            (Dependency::parse_service("v1.web?peer=east|any", false), "health.service(v1.web?peer=east|any)"),
            (Dependency::parse_key("a?peer=east"), "kv.get: only service and connect accept the parameter peer"),
            (Dependency::parse_services(""), "catalog.services"),
            (Dependency::parse_services("web"), "catalog.services: invalid format: \"web\""),
            (Dependency::parse_nodes("@dc2~_agent"), "catalog.nodes(@dc2~_agent)"),
            (Dependency::parse_node("n1.x@dc2"), "catalog.node(n1.x@dc2)"),
            (Dependency::parse_node(""), "catalog.node"),
        ] {
            let said = match given {
                Ok(dependency) => dependency.to_string(),
                Err(FunctionError::Failed(reason) | FunctionError::Call(reason)) => reason,
                Err(FunctionError::Constant(reason)) => reason.to_owned(),
            };
            assert_eq!(said, expected);
        }
    }
}
