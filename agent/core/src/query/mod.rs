//! Prepared queries: named service lookups with a failover policy.
//!
//! They are stored as documents with the fields of Consul's API.

mod template;

use std::collections::BTreeMap;

use agent_compat::duration;
use serde::{Deserialize, Serialize};

use crate::state::State;
use crate::state::catalog::HealthInstance;
use crate::state::tables::{Collection, Document, Index, Status};

/// A prepared query. Its members stand in Consul's order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Query {
    /// A UUID.
    #[serde(rename = "ID")]
    pub id: String,
    /// What it is asked by; empty for its id alone.
    pub name: String,
    /// It goes with this session.
    pub session: String,
    /// What it may show, whoever asks; empty for what that one may see.
    pub token: String,
    /// How it answers for other names.
    pub template: Template,
    /// What it looks for.
    pub service: ServiceQuery,
    /// How DNS answers.
    #[serde(rename = "DNS")]
    pub dns: Dns,
    /// When it appeared.
    pub create_index: Index,
    /// When it last changed.
    pub modify_index: Index,
}

/// How a query answers for all names that begin like its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Template {
    /// `name_prefix_match`, or empty for a query that is none.
    #[serde(rename = "Type")]
    pub kind: String,
    /// Takes the name apart for `${match(N)}`.
    pub regexp: String,
    /// Tags that come out empty are left out.
    pub remove_empty_tags: bool,
}

/// The service lookup of a prepared query.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceQuery {
    /// The service.
    pub service: String,
    /// Where to look when there is no instance here.
    pub failover: Failover,
    /// Warnings count as failures.
    pub only_passing: bool,
    /// Checks that do not count.
    #[serde(rename = "IgnoreCheckIDs")]
    pub ignore_check_ids: Option<Vec<String>>,
    /// The node that the nearest instances are wanted of.
    pub near: String,
    /// Tags that it must have, or with `!` must not have.
    pub tags: Option<Vec<String>>,
    /// What its node must carry.
    pub node_meta: Option<BTreeMap<String, String>>,
    /// What it must carry itself.
    pub service_meta: Option<BTreeMap<String, String>>,
    /// Only what speaks the mesh protocol.
    pub connect: bool,
}

/// Other data centres.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Failover {
    /// How many of the nearest are asked.
    pub nearest_n: i64,
    /// Those that are asked after them.
    pub datacenters: Option<Vec<String>>,
    /// The peer that alone is asked: for questions of DNS, which are no stored queries.
    #[serde(skip)]
    pub peer: String,
}

/// How DNS answers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Dns {
    /// How long resolvers may keep an answer; empty for what configuration says.
    #[serde(rename = "TTL")]
    pub ttl: String,
}

/// Stands for a token that somebody may not see.
pub const HIDDEN: &str = "<hidden>";

/// What the template is found by that answers for every name: names of users have no zero in them.
const EVERY_NAME: &str = "\0";

impl Query {
    /// What a document says; `None` where this version can't read it.
    fn read(document: &Document) -> Option<Query> {
        serde_json::from_str(&document.text).ok()
    }

    /// The same with its indexes; `None` also where its session has ended.
    fn of(state: &State, document: &Document) -> Option<Query> {
        let query = Query::read(document)?;
        let lives = query.session.is_empty() || state.sessions.contains_key(&query.session);
        let (create_index, modify_index) = (document.create_index, document.modify_index);
        lives.then_some(Query { create_index, modify_index, ..query })
    }

    /// All of them, by id.
    #[must_use]
    pub fn all(state: &State) -> Vec<Query> {
        let found = state.document_list(Collection::Query).value;
        found.iter().filter_map(|document| Query::of(state, document)).collect()
    }

    /// The one with an id.
    #[must_use]
    pub fn by_id(state: &State, id: &str) -> Option<Query> {
        Query::of(state, &*state.document(Collection::Query, id).value?)
    }

    /// The document to write.
    #[must_use]
    pub fn document(&self) -> Document {
        let text = serde_json::to_string(self).expect("a prepared query is serializable");
        let name = match self.name.is_empty() {
            true => self.is_template().then(|| EVERY_NAME.to_owned()),
            false => Some(self.name.to_ascii_lowercase()),
        };
        Document { names: Vec::from_iter(name), ..Document::new(Collection::Query, &self.id, text.into()) }
    }

    /// The query for an id or a name, ready to be carried out.
    ///
    /// # Errors
    /// It is a template, which only a name makes something of.
    pub fn find(state: &State, asked: &str) -> Result<Option<Query>, &'static str> {
        if let Some(query) = Query::by_id(state, asked) {
            return match query.is_template() {
                true => Err("prepared query templates can only be resolved up by name, not by ID"),
                false => Ok(Some(query)),
            };
        }
        let named = state.document_named(Collection::Query, &asked.to_ascii_lowercase()).value;
        let named = named.and_then(|document| Query::of(state, &document)).filter(|query| !query.is_template());
        if named.is_some() {
            return Ok(named);
        }
        let begins = |query: &&Query| {
            let begin = asked.get(..query.name.len());
            query.is_template() && begin.is_some_and(|begin| begin.eq_ignore_ascii_case(&query.name))
        };
        let all = Query::all(state);
        let longest = all.iter().filter(begins).max_by_key(|query| query.name.len());
        Ok(longest.map(|template| template::rendered(template, asked)))
    }

    /// Whether it answers for other names.
    #[must_use]
    pub fn is_template(&self) -> bool {
        !self.template.kind.is_empty()
    }

    /// Refuses what can't be carried out, in Consul's words.
    ///
    /// # Errors
    /// What is wrong.
    pub fn check(&self) -> Result<(), String> {
        let invalid = |why: String| Err(format!("Invalid prepared query: {why}"));
        let service = &self.service;
        if self.name.is_empty() && self.session.is_empty() && !self.is_template() {
            return invalid("Must be bound to a session".to_owned());
        }
        if self.token == HIDDEN {
            let why = "it looks like a query definition with a redacted token was submitted";
            return invalid(format!("Bad Token '{HIDDEN}', {why}"));
        }
        if service.service.is_empty() {
            return invalid("Must provide a Service name to query".to_owned());
        }
        if service.failover.nearest_n < 0 {
            return invalid(format!("Bad NearestN '{}', must be >= 0", service.failover.nearest_n));
        }
        match duration::parse(&self.dns.ttl) {
            _ if self.dns.ttl.is_empty() => {}
            Ok(0..) => {}
            Ok(ttl_ns) => return invalid(format!("DNS TTL '{ttl_ns}', must be >=0")),
            Err(error) => return invalid(format!("Bad DNS TTL '{}': {error}", self.dns.ttl)),
        }
        match self.is_template() {
            true => template::check(self).map_err(|why| format!("failed compiling template: {why}")),
            false => Ok(()),
        }
    }

    /// How long resolvers may keep an answer, in seconds, if it says so.
    #[must_use]
    pub fn ttl_s(&self) -> Option<u32> {
        let ttl_ms = duration::parse_ms(&self.dns.ttl).ok().filter(|_| !self.dns.ttl.is_empty())?;
        u32::try_from(ttl_ms / 1000).ok()
    }

    /// The instances that fit and may be given out, by node and id.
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

    /// Whether there is anywhere to look after here.
    #[must_use]
    pub fn has_failover_targets(&self) -> bool {
        let Failover { nearest_n, datacenters, .. } = &self.service.failover;
        *nearest_n > 0 || datacenters.as_ref().is_some_and(|named| !named.is_empty())
    }

    /// Where to look after here, in this order. `nearest` are the other data centres, the nearest first.
    #[must_use]
    pub fn elsewhere(&self, nearest: &[String]) -> Vec<String> {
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

/// The ids of the queries that go with a session, in order.
pub(crate) fn of_session(state: &State, session: &str) -> Vec<String> {
    let all = state.document_list(Collection::Query).value;
    let is_its = |document: &Document| Query::read(document).is_some_and(|query| query.session == session);
    all.iter().filter(|document| is_its(document)).map(|document| document.id.clone()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::state::command::{Command, Reply};
    use crate::state::tables::{Check, DocumentOp, Service};
    use crate::state::trial::{Trial, check, node, registration, service, session};
    use Status::{Critical, Passing, Warning};

    fn query(value: Value) -> Query {
        serde_json::from_value(value).expect("it is well formed")
    }

    fn put(trial: &mut Trial, query: &Query) {
        assert_eq!(query.check(), Ok(()));
        let op = DocumentOp::Put { document: Box::new(query.document()), cas: None };
        assert_eq!(trial.apply(Command::Documents(vec![op])), Reply::Bool(true));
    }

    fn web(trial: &mut Trial, id: &str, tags: &[&str], status: Status) {
        let tags = tags.iter().map(|tag| (*tag).to_owned()).collect();
        let web = Service { tags, ..service(id, "web") };
        let check = Check { name: "c".to_owned(), ..check(&format!("c-{id}"), id, status) };
        trial.add(registration(node("n1"), Some(web), vec![check]));
    }

    fn found(trial: &Trial, asked: &str) -> Option<Vec<String>> {
        let query = Query::find(&trial.state, asked).expect("it is no template")?;
        Some(query.instances(&trial.state).iter().map(|one| one.service.id.clone()).collect())
    }

    #[test]
    fn it_finds_what_fits() {
        let mut trial = Trial::new();
        for (id, tags, status) in [("w1", &["a", "b"][..], Passing), ("w2", &["b"], Warning), ("w3", &["b"], Critical)]
        {
            web(&mut trial, id, tags, status);
        }
        let proxy = Service {
            kind: "connect-proxy".to_owned(),
            proxy_json: r#"{"DestinationServiceName": "web"}"#.to_owned(),
            ..service("p1", "web-proxy")
        };
        trial.add(registration(node("n1"), Some(proxy), vec![]));
        for (wanted, expected) in [
            (json!({"Service": "web", "Connect": true}), &["p1"][..]),
            (json!({"Service": "web"}), &["w1", "w2"]),
            (json!({"Service": "web", "OnlyPassing": true, "Tags": null}), &["w1"]),
            (json!({"Service": "web", "Tags": ["b", "!a"]}), &["w2"]),
            (json!({"Service": "web", "IgnoreCheckIDs": ["c-w3"]}), &["w1", "w2", "w3"]),
            (json!({"Service": "web", "ServiceMeta": {"x": "y"}}), &[]),
        ] {
            put(&mut trial, &query(json!({"ID": "q", "Name": "Q1", "Service": wanted})));
            assert_eq!(
                found(&trial, "q1").as_deref(),
                Some(&expected.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>()[..])
            );
        }
        assert_eq!(found(&trial, "q2"), None);
    }

    #[test]
    fn a_template_answers_for_all_names_that_begin_like_its_own() {
        let mut trial = Trial::new();
        web(&mut trial, "w1", &["a"], Passing);
        let template = |regexp: &str| json!({"Type": "name_prefix_match", "Regexp": regexp});
        let geo = json!({"ID": "g", "Name": "geo-", "Template": template("^geo-(.*?)-([^-]+?)$"),
            "Service": {"Service": "${match(1)}", "Tags": ["${match(2)}"]}});
        put(&mut trial, &query(geo));
        put(&mut trial, &query(json!({"ID": "all", "Template": template(""), "Service": {"Service": "${name.full}"}})));
        assert_eq!(found(&trial, "GEO-web-a"), Some(Vec::new()), "the pattern minds the case");
        assert_eq!(found(&trial, "geo-web-a"), Some(vec!["w1".to_owned()]));
        assert_eq!(found(&trial, "geo-web-b"), Some(Vec::new()));
        assert_eq!(found(&trial, "web"), Some(vec!["w1".to_owned()]));
        assert!(Query::find(&trial.state, "g").is_err(), "an id has no parts");
    }

    #[test]
    fn it_goes_with_its_session() {
        let mut trial = Trial::new();
        trial.add(registration(node("n1"), None, vec![]));
        trial.session(session("s1", "n1", &[]));
        put(&mut trial, &query(json!({"ID": "q", "Session": "s1", "Service": {"Service": "web"}})));
        assert!(Query::by_id(&trial.state, "q").is_some());
        trial.destroy("s1");
        assert_eq!(trial.state.document(Collection::Query, "q").value, None);
    }

    #[test]
    fn other_data_centres_are_asked_in_their_order() {
        let query = query(json!({"Service": {"Failover": {"NearestN": 2, "Datacenters": ["dc3", "dc9"]}}}));
        let nearest = ["dc2", "dc3", "dc4"].map(str::to_owned);
        assert_eq!(query.elsewhere(&nearest), ["dc2", "dc3", "dc9"]);
    }
}
