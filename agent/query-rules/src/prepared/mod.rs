//! Prepared queries: named service lookups with a failover policy.
//!
//! Prepared queries are stored as documents with the fields of Consul's API.

mod template;

use std::collections::BTreeMap;

use agent_compat::duration;
use agent_core::state::State;
use agent_core::state::catalog::HealthInstance;
use agent_core::state::document::NAME_BYTES_MAX;
use agent_core::state::tables::{Collection, Document, Index, Status};
use agent_mesh_rules::instances::MeshInstances;
use serde::{Deserialize, Serialize};
pub use template::TemplateError;

/// A prepared query. The fields are in Consul's order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Query {
    /// The query's ID, a UUID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The query's name; empty if it can be executed only by ID.
    pub name: String,
    /// The session that the query is bound to. The query is deleted when the session ends.
    pub session: String,
    /// The ACL token that the query runs with; empty to use the caller's token.
    pub token: String,
    /// The template settings.
    pub template: QueryTemplate,
    /// The service lookup.
    pub service: ServiceQuery,
    /// The DNS settings.
    #[serde(rename = "DNS")]
    pub dns: QueryDnsSettings,
    /// The Raft index at which the query was created.
    pub create_index: Index,
    /// The Raft index of the last change.
    pub modify_index: Index,
}

/// The settings that make a prepared query a template. A template's name is a prefix: it matches every lookup whose
/// name starts with that prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryTemplate {
    /// The template type: `name_prefix_match`, or empty if the query is not a template.
    #[serde(rename = "Type")]
    pub kind: String,
    /// The regular expression whose capture groups `${match(N)}` refers to.
    pub regexp: String,
    /// Whether to remove tags that are empty after interpolation.
    pub remove_empty_tags: bool,
}

/// The service lookup of a prepared query.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceQuery {
    /// The service.
    pub service: String,
    /// The datacenters to try when no local instance matches.
    pub failover: Failover,
    /// Whether to exclude instances with warnings.
    pub only_passing: bool,
    /// The IDs of checks to ignore.
    #[serde(rename = "IgnoreCheckIDs")]
    pub ignore_check_ids: Option<Vec<String>>,
    /// The reference node for sorting: instances are sorted by their distance from this node.
    pub near: String,
    /// The required tags. A `!` prefix excludes a tag.
    pub tags: Option<Vec<String>>,
    /// The required node metadata.
    pub node_meta: Option<BTreeMap<String, String>>,
    /// The required service metadata.
    pub service_meta: Option<BTreeMap<String, String>>,
    /// Whether to return only mesh-capable instances.
    pub connect: bool,
}

/// The failover policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Failover {
    /// The number of nearest datacenters to try.
    pub nearest_n: i64,
    /// The datacenters to try after the `nearest_n` nearest datacenters.
    pub datacenters: Option<Vec<String>>,
    /// If set, the lookup goes only to this cluster peer, instead of to the failover datacenters. Only DNS lookups set
    /// this field; it is never part of a stored query.
    #[serde(skip)]
    pub peer: String,
}

/// The DNS settings of a query.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryDnsSettings {
    /// The TTL of DNS answers; empty for the configured default.
    #[serde(rename = "TTL")]
    pub ttl: String,
}

/// The placeholder for a redacted token.
pub const REDACTED_TOKEN: &str = "<hidden>";

/// The index key of the catch-all template. User-defined names cannot contain NUL.
const CATCH_ALL_TEMPLATE_KEY: &str = "\0";

/// The error for looking up a prepared query template by its ID. A template can only be resolved by name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("prepared query templates can only be resolved up by name, not by ID")]
pub struct TemplateRequiresNameError;

/// Why a prepared query is invalid. The messages match Consul's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum QueryError {
    /// The query has neither a name nor a session.
    #[error("Invalid prepared query: Must be bound to a session")]
    MissingSession,
    /// The token is the placeholder [`REDACTED_TOKEN`].
    #[error(
        "Invalid prepared query: Bad Token '{REDACTED_TOKEN}', it looks like a query definition with a redacted token was \
         submitted"
    )]
    RedactedToken,
    /// The query names no service.
    #[error("Invalid prepared query: Must provide a Service name to query")]
    MissingService,
    /// `NearestN` is negative.
    #[error("Invalid prepared query: Bad NearestN '{0}', must be >= 0")]
    NegativeNearestN(i64),
    /// The DNS TTL is negative.
    #[error("Invalid prepared query: DNS TTL '{ttl_ns}', must be >=0")]
    NegativeTtl { ttl_ns: i64 },
    /// The DNS TTL is not a duration.
    #[error("Invalid prepared query: Bad DNS TTL '{ttl}': {cause}")]
    MalformedTtl { ttl: String, cause: duration::DurationError },
    /// The template is invalid.
    #[error("failed compiling template: {0}")]
    Template(TemplateError),
}

impl Query {
    /// Decodes a document. Returns `None` if this version cannot parse it.
    fn decode_document(document: &Document) -> Option<Query> {
        serde_json::from_str(&document.text).ok()
    }

    /// Decodes a document and sets the query's indexes. Returns `None` if the document cannot be parsed or the query's
    /// session has ended.
    fn decode_unless_session_ended(state: &State, document: &Document) -> Option<Query> {
        let query = Query::decode_document(document)?;
        let lives = query.session.is_empty() || state.sessions.contains_key(&query.session);
        let create_index = document.create_index;
        let modify_index = document.modify_index;
        lives.then_some(Query { create_index, modify_index, ..query })
    }

    /// Lists all queries, sorted by ID.
    #[must_use]
    pub fn all(state: &State) -> Vec<Query> {
        let found = state.document_list(Collection::Query).value;
        found.iter().filter_map(|document| Query::decode_unless_session_ended(state, document)).collect()
    }

    /// Looks up a query by ID.
    #[must_use]
    pub fn by_id(state: &State, id: &str) -> Option<Query> {
        Query::decode_unless_session_ended(state, &*state.document(Collection::Query, id).value?)
    }

    /// Encodes the query as a document.
    #[must_use]
    pub fn to_document(&self) -> Document {
        let text = serde_json::to_string(self).expect("a prepared query is serializable");
        let name = match self.name.is_empty() {
            true => self.is_template().then(|| CATCH_ALL_TEMPLATE_KEY.to_owned()),
            false => Some(self.name.to_ascii_lowercase()),
        };
        Document { names: Vec::from_iter(name), ..Document::new(Collection::Query, &self.id, text.into()) }
    }

    /// Resolves an ID or name to an executable query, rendering a template if needed.
    ///
    /// # Errors
    /// The ID belongs to a template, which can be resolved only by name.
    pub fn find(state: &State, asked: &str) -> Result<Option<Query>, TemplateRequiresNameError> {
        if let Some(query) = Query::by_id(state, asked) {
            return match query.is_template() {
                true => Err(TemplateRequiresNameError),
                false => Ok(Some(query)),
            };
        }
        let by_name = |name: &str| {
            Query::decode_unless_session_ended(state, &*state.document_by_name(Collection::Query, name).value?)
        };
        let name = asked.to_ascii_lowercase();
        if let Some(named) = by_name(&name).filter(|query| !query.is_template()) {
            return Ok(Some(named));
        }
        let prefixes = (1..=name.len().min(NAME_BYTES_MAX)).rev().filter_map(|length| name.get(..length));
        let is_match = |query: &Query| query.is_template() && name.starts_with(&query.name.to_ascii_lowercase());
        let longest = prefixes.chain([CATCH_ALL_TEMPLATE_KEY]).filter_map(by_name).find(is_match);
        Ok(longest.map(|template| template::render_template(&template, asked)))
    }

    /// Whether the query is a template.
    #[must_use]
    pub fn is_template(&self) -> bool {
        !self.template.kind.is_empty()
    }

    /// Validates the query, with Consul's error messages.
    ///
    /// # Errors
    /// The query is invalid. The error describes the invalid field.
    pub fn check(&self) -> Result<(), QueryError> {
        let service = &self.service;
        if self.name.is_empty() && self.session.is_empty() && !self.is_template() {
            return Err(QueryError::MissingSession);
        }
        if self.token == REDACTED_TOKEN {
            return Err(QueryError::RedactedToken);
        }
        if service.service.is_empty() {
            return Err(QueryError::MissingService);
        }
        if service.failover.nearest_n < 0 {
            return Err(QueryError::NegativeNearestN(service.failover.nearest_n));
        }
        match duration::parse(&self.dns.ttl) {
            _ if self.dns.ttl.is_empty() => {}
            Ok(0..) => {}
            Ok(ttl_ns) => return Err(QueryError::NegativeTtl { ttl_ns }),
            Err(cause) => return Err(QueryError::MalformedTtl { ttl: self.dns.ttl.clone(), cause }),
        }
        match self.is_template() {
            true => template::check_template(self).map_err(QueryError::Template),
            false => Ok(()),
        }
    }

    /// Returns the DNS TTL in seconds, if the query sets a TTL.
    #[must_use]
    pub fn ttl_s(&self) -> Option<u32> {
        let ttl_ms = duration::parse_ms(&self.dns.ttl).ok().filter(|_| !self.dns.ttl.is_empty())?;
        u32::try_from(ttl_ms / 1000).ok()
    }

    /// Returns the healthy instances that match the query, sorted by node and ID.
    #[must_use]
    pub fn instances(&self, state: &State) -> Vec<HealthInstance> {
        let ServiceQuery { service, only_passing, ignore_check_ids, tags, node_meta, service_meta, connect, .. } =
            &self.service;
        let mut found =
            if *connect { state.mesh_instances(service) } else { state.health_instances(service, &[]).value };
        let carries = |wanted: &Option<BTreeMap<String, String>>, meta: &BTreeMap<String, String>| {
            wanted.iter().flatten().all(|(key, value)| meta.get(key) == Some(value))
        };
        let worst = if *only_passing { Status::Passing } else { Status::Warning };
        found.retain(|one| {
            let counts = |id: &String| !ignore_check_ids.iter().flatten().any(|ignored| ignored == id);
            let has = |tag: &str| one.service.tags.iter().any(|own| own.eq_ignore_ascii_case(tag));
            let fits = |tag: &String| tag.strip_prefix('!').map_or_else(|| has(tag), |tag| !has(tag));
            one.checks.iter().all(|check| check.status <= worst || !counts(&check.id))
                && tags.iter().flatten().all(fits)
                && carries(node_meta, &one.node.meta)
                && carries(service_meta, &one.service.meta)
        });
        found
    }

    /// Whether the query has any failover datacenters.
    #[must_use]
    pub fn has_failover_targets(&self) -> bool {
        let Failover { nearest_n, datacenters, .. } = &self.service.failover;
        *nearest_n > 0 || datacenters.as_ref().is_some_and(|named| !named.is_empty())
    }

    /// Returns the failover datacenters in order. `nearest` lists the other datacenters, nearest first.
    #[must_use]
    pub fn failover_datacenters(&self, nearest: &[String]) -> Vec<String> {
        let Failover { nearest_n, datacenters, .. } = &self.service.failover;
        let count = usize::try_from(*nearest_n).unwrap_or(0);
        let mut all: Vec<String> = nearest.iter().take(count).cloned().collect();
        for named in datacenters.iter().flatten() {
            if !all.contains(named) {
                all.push(named.clone());
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use agent_core::state::command::{Command, Reply};
    use agent_core::state::tables::{Check, DocumentOp, Service};
    use agent_core::state::test_harness::{StateHarness, health_check, node, registration, service, session};
    use serde_json::{Value, json};

    use super::*;
    use Status::{Critical, Passing, Warning};

    fn query_from_json(value: Value) -> Query {
        serde_json::from_value(value).expect("it is well formed")
    }

    fn store_query(trial: &mut StateHarness, query: &Query) {
        assert_eq!(query.check(), Ok(()));
        let op = DocumentOp::Put { document: Box::new(query.to_document()), cas: None };
        assert_eq!(trial.apply(Command::Documents(vec![op])), Reply::Bool(true));
    }

    fn register_web_instance(trial: &mut StateHarness, id: &str, tags: &[&str], status: Status) {
        let tags = tags.iter().map(|tag| (*tag).to_owned()).collect();
        let web = Service { tags, ..service(id, "web") };
        let check = Check { name: "c".to_owned(), ..health_check(&format!("c-{id}"), id, status) };
        trial.register_successfully(registration(node("n1"), Some(web), vec![check]));
    }

    fn find_instance_ids(trial: &StateHarness, asked: &str) -> Option<Vec<String>> {
        let query = Query::find(&trial.state, asked).expect("it is no template")?;
        Some(query.instances(&trial.state).iter().map(|one| one.service.id.clone()).collect())
    }

    #[test]
    fn a_prepared_query_returns_the_service_instances_that_match_its_criteria() {
        let mut trial = StateHarness::new();
        for (id, tags, status) in [("w1", &["a", "b"][..], Passing), ("w2", &["b"], Warning), ("w3", &["b"], Critical)]
        {
            register_web_instance(&mut trial, id, tags, status);
        }
        let proxy = Service {
            kind: "connect-proxy".to_owned(),
            proxy_json: r#"{"DestinationServiceName": "web"}"#.to_owned(),
            ..service("p1", "web-proxy")
        };
        trial.register_successfully(registration(node("n1"), Some(proxy), vec![]));
        for (wanted, expected) in [
            (json!({"Service": "web", "Connect": true}), &["p1"][..]),
            (json!({"Service": "web"}), &["w1", "w2"]),
            (json!({"Service": "web", "OnlyPassing": true, "Tags": null}), &["w1"]),
            (json!({"Service": "web", "Tags": ["b", "!a"]}), &["w2"]),
            (json!({"Service": "web", "IgnoreCheckIDs": ["c-w3"]}), &["w1", "w2", "w3"]),
            (json!({"Service": "web", "ServiceMeta": {"x": "y"}}), &[]),
        ] {
            store_query(&mut trial, &query_from_json(json!({"ID": "q", "Name": "Q1", "Service": wanted})));
            assert_eq!(
                find_instance_ids(&trial, "q1").as_deref(),
                Some(&expected.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>()[..])
            );
        }
        assert_eq!(find_instance_ids(&trial, "q2"), None);
    }

    #[test]
    fn a_prepared_query_template_matches_lookups_that_start_with_its_name() {
        let mut trial = StateHarness::new();
        register_web_instance(&mut trial, "w1", &["a"], Passing);
        let template = |regexp: &str| json!({"Type": "name_prefix_match", "Regexp": regexp});
        let geo = json!({"ID": "g", "Name": "geo-", "Template": template("^geo-(.*?)-([^-]+?)$"),
            "Service": {"Service": "${match(1)}", "Tags": ["${match(2)}"]}});
        store_query(&mut trial, &query_from_json(geo));
        store_query(
            &mut trial,
            &query_from_json(json!({"ID": "all", "Template": template(""), "Service": {"Service": "${name.full}"}})),
        );
        assert_eq!(find_instance_ids(&trial, "GEO-web-a"), Some(Vec::new()), "the pattern minds the case");
        assert_eq!(find_instance_ids(&trial, "geo-web-a"), Some(vec!["w1".to_owned()]));
        assert_eq!(find_instance_ids(&trial, "geo-web-b"), Some(Vec::new()));
        assert_eq!(find_instance_ids(&trial, "web"), Some(vec!["w1".to_owned()]));
        assert!(Query::find(&trial.state, "g").is_err(), "an id has no parts");
    }

    #[test]
    fn a_prepared_query_is_deleted_when_its_session_is_destroyed() {
        let mut trial = StateHarness::new();
        trial.register_successfully(registration(node("n1"), None, vec![]));
        trial.create_session(session("s1", "n1", &[]));
        store_query(&mut trial, &query_from_json(json!({"ID": "q", "Session": "s1", "Service": {"Service": "web"}})));
        assert!(Query::by_id(&trial.state, "q").is_some());
        trial.destroy_session("s1");
        assert_eq!(trial.state.document(Collection::Query, "q").value, None);
    }

    #[test]
    fn failover_tries_the_nearest_datacenters_then_the_listed_ones() {
        let query = query_from_json(json!({"Service": {"Failover": {"NearestN": 2, "Datacenters": ["dc3", "dc9"]}}}));
        let nearest = ["dc2", "dc3", "dc4"].map(str::to_owned);
        assert_eq!(query.failover_datacenters(&nearest), ["dc2", "dc3", "dc9"]);
    }
}
