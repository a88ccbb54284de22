//! Intentions: the rules that allow or deny connections between services.
//!
//! Each intention is stored as one source in the `service-intentions` entry of its destination. The most specific
//! intention applies: an exact destination wins over a wildcard, then an exact source over a wildcard.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_compat::go::error_list;
use agent_compat::sort::CompactSort;
use agent_core::filter;
use agent_core::state::State;
use agent_core::state::tables::{Collection, Document, DocumentOp, Index};
use serde_json::{Value, json};

use super::access::canonical_permissions;
use super::entry::{Entry, objects_mut, string_field_of};
use super::kinds::{IntentionSource, IntentionsEntry};
use super::namespaced::{DEFAULT_NAMESPACE, NamespacedName};
use super::shape::values_at_path;
use super::validation::{ValidationError, invalid};
use super::{Kind, unsupported};

/// The wildcard that matches every service.
pub const SERVICE_WILDCARD: &str = "*";

/// An intention.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Intention {
    /// The intention's ID, a UUID.
    pub id: String,
    /// The client service.
    pub source: NamespacedName,
    /// The source's peer; empty for the local cluster.
    pub peer: String,
    /// The destination service.
    pub destination: NamespacedName,
    /// The action: `allow` or `deny`; empty if the action depends on the request.
    pub action: String,
    /// The name of a field whose condition cannot be evaluated from the connection alone, such as `JWT` or
    /// `Permissions`; `None` if the intention has no such condition.
    pub condition: Option<&'static str>,
    /// The HTTP permissions, under the field names of the API.
    pub permissions: Vec<Value>,
    /// The description.
    pub description: String,
    /// User-defined metadata.
    pub meta: BTreeMap<String, String>,
    /// The creation time, in RFC 3339 format.
    pub created_at: String,
    /// The time of the last update.
    pub updated_at: String,
    /// The create index of the containing entry.
    pub create_index: Index,
    /// The modify index of the containing entry.
    pub modify_index: Index,
}

/// Why an intention cannot be stored.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum IntentionError {
    /// The intention is invalid. Each item describes one problem.
    #[error("{}", error_list(.0))]
    Invalid(Vec<String>),
    /// Another intention with the same source and destination already exists. Holds the existing intention.
    #[error("duplicate intention found: {}", .0.format_one_line())]
    Duplicate(Box<Intention>),
}

/// Returns an intention's precedence, as Consul computes it.
#[must_use]
pub fn precedence(source: &NamespacedName, destination: &NamespacedName) -> u8 {
    1 + 3 * destination.specificity() + source.specificity()
}

fn is_same_ignoring_case(one: &str, other: &str) -> bool {
    one.eq_ignore_ascii_case(other)
}

impl Intention {
    pub(super) fn from_entry_source(entry: &Entry, source: &IntentionSource<'_>) -> Intention {
        let foreign = unsupported::unsupported_source_field(source);
        let http = [
            ("JWT", unsupported::requires_jwt(entry)),
            ("Permissions", !values_at_path(source.permissions, "").is_empty()),
        ];
        let condition = foreign.or(http.into_iter().find_map(|(field, is_set)| is_set.then_some(field)));
        // Applications that use the mesh without a proxy (Connect-native) read intentions from the API and enforce only
        // the `Action`. They would ignore a JWT requirement, HTTP permissions or an unsupported field. So an intention
        // with any of those must not show the action `allow`.
        let action = match source.action {
            "allow" if foreign.is_some() => "deny",
            "allow" if condition.is_some() => "",
            action => action,
        };
        Intention {
            id: source.id.to_owned(),
            source: NamespacedName::new(source.namespace, source.name),
            peer: source.peer.to_owned(),
            destination: NamespacedName::from_config_entry_name(&entry.name),
            action: action.to_owned(),
            condition,
            permissions: canonical_permissions(source).unwrap_or_default(),
            description: source.description.to_owned(),
            meta: serde_json::from_value(source.meta.clone()).unwrap_or_default(),
            created_at: source.created_at.to_owned(),
            updated_at: source.updated_at.to_owned(),
            create_index: entry.create_index,
            modify_index: entry.modify_index,
        }
    }

    fn to_source_json(&self) -> Value {
        let mut source = json!({
            "Name": self.source.name, "Action": self.action, "Type": "consul", "LegacyID": self.id,
            "Precedence": precedence(&self.source, &self.destination),
            "LegacyCreateTime": self.created_at, "LegacyUpdateTime": self.updated_at, "LegacyMeta": self.meta,
        });
        for (member, value) in [("Description", &self.description), ("Peer", &self.peer)] {
            if !value.is_empty() {
                source[member] = value.as_str().into();
            }
        }
        if self.source.namespace != DEFAULT_NAMESPACE {
            source["Namespace"] = self.source.namespace.as_str().into();
        }
        source
    }

    /// Returns the precedence. More specific intentions have higher values.
    #[must_use]
    pub fn precedence(&self) -> u8 {
        precedence(&self.source, &self.destination)
    }

    /// Validates the intention.
    ///
    /// # Errors
    /// The intention is invalid. The message lists every problem found.
    pub fn check(&self) -> Result<(), IntentionError> {
        let mut wrong = Vec::new();
        for (side, NamespacedName { namespace, name }) in [("Source", &self.source), ("Destination", &self.destination)]
        {
            if name.is_empty() {
                wrong.push(format!("{side}Name must be set"));
            }
            for (part, text) in [("NS", namespace), ("Name", name)] {
                if text.contains(char::is_control) {
                    wrong.push(format!("{side}{part} must not contain control characters"));
                }
                if text != SERVICE_WILDCARD && text.contains(SERVICE_WILDCARD) {
                    wrong.push(format!("{side}{part}: wildcard character '*' cannot be used with partial values"));
                }
            }
            if namespace == SERVICE_WILDCARD && name != SERVICE_WILDCARD {
                wrong.push(format!("{side}Name: exact value cannot follow wildcard namespace"));
            }
        }
        if !["allow", "deny"].contains(&self.action.as_str()) {
            wrong.push("Action must be set to 'allow' or 'deny'".to_owned());
        }
        if wrong.is_empty() { Ok(()) } else { Err(IntentionError::Invalid(wrong)) }
    }

    /// Formats the intention on one line, as Consul does.
    #[must_use]
    pub fn format_one_line(&self) -> String {
        let Intention { id, source, destination, action, .. } = self;
        let action = action.to_uppercase();
        format!("{action} {source} => {destination} (ID: {id}, Precedence: {})", self.precedence())
    }

    /// Returns the intentions in an entry.
    fn intentions_in_entry(entry: &Entry) -> impl Iterator<Item = Intention> {
        IntentionsEntry::of(&entry.members)
            .sources
            .into_iter()
            .map(|source| Intention::from_entry_source(entry, &source))
    }

    /// Lists all intentions, highest precedence first.
    #[must_use]
    pub fn all(state: &State) -> Vec<Intention> {
        Intention::in_documents(Entry::documents(state, Some(Kind::ServiceIntentions)))
    }

    fn in_documents<'a>(documents: impl Iterator<Item = &'a Arc<Document>>) -> Vec<Intention> {
        let mut all = Vec::new();
        for entry in documents.filter_map(|document| Entry::from_document(document)) {
            all.extend(Intention::intentions_in_entry(&entry));
        }
        all.compact_sort_by_cached_key(|one| {
            (std::cmp::Reverse(one.precedence()), one.source.clone(), one.destination.clone())
        });
        all
    }

    /// Looks up an intention by ID.
    #[must_use]
    pub fn by_id(state: &State, id: &str) -> Option<Intention> {
        let documents = Entry::documents(state, Some(Kind::ServiceIntentions));
        Intention::in_documents(documents.filter(|document| document.may_contain(id)))
            .into_iter()
            .find(|one| one.id == id)
    }

    /// Looks up the intention with exactly this source and destination.
    #[must_use]
    pub fn find_exact_intention(
        state: &State,
        source: &NamespacedName,
        destination: &NamespacedName,
    ) -> Option<Intention> {
        Intention::find_exact_intention_for_peer(state, source, "", destination)
    }

    /// The intention for exactly these names and this source peer. An empty `peer` means this cluster.
    #[must_use]
    pub fn find_exact_intention_for_peer(
        state: &State,
        source: &NamespacedName,
        peer: &str,
        destination: &NamespacedName,
    ) -> Option<Intention> {
        let entry = Entry::find(state, Kind::ServiceIntentions, &destination.config_entry_name())?;
        Intention::intentions_in_entry(&entry)
            .find(|one| one.source.eq_ignore_case(source) && is_same_ignoring_case(&one.peer, peer))
    }

    /// Returns the documents that may hold [`Intention::intentions_matching_service`].
    #[must_use]
    pub fn documents_matching_service(state: &State, service: &NamespacedName, by_source: bool) -> Vec<Arc<Document>> {
        let kind = Kind::ServiceIntentions;
        let mut found: Vec<_> = if by_source {
            let sources = [service.name.as_str(), SERVICE_WILDCARD].into_iter();
            sources.flat_map(|source| state.entries_referring_to(kind.name(), source)).cloned().collect()
        } else {
            let ids = entry_names_for_destination(service).map(|name| Entry::id(kind, &name));
            ids.iter().filter_map(|id| state.document(Collection::ConfigEntry, id).value).collect()
        };
        found.compact_sort_by(|one, other| one.id.cmp(&other.id));
        found.dedup_by(|one, other| one.id == other.id);
        found
    }

    /// Lists the intentions that match a service as source or destination, highest precedence first.
    #[must_use]
    pub fn intentions_matching_service(state: &State, service: &NamespacedName, by_source: bool) -> Vec<Intention> {
        let mut all = Intention::in_documents(Intention::documents_matching_service(state, service, by_source).iter());
        all.retain(|one| if by_source { &one.source } else { &one.destination }.covers(service));
        all
    }

    /// Returns the operations that store the intention. `before` is the previous version of the intention, which is
    /// replaced. The previous version may have a different source or destination.
    ///
    /// # Errors
    /// Another intention has the same source and destination.
    pub fn write_ops(&self, state: &State, before: Option<&Intention>) -> Result<Vec<DocumentOp>, IntentionError> {
        let other = Intention::find_exact_intention_for_peer(state, &self.source, &self.peer, &self.destination);
        if let Some(other) = other.filter(|other| before.is_none_or(|before| before.id != other.id)) {
            return Err(IntentionError::Duplicate(Box::new(other)));
        }
        let moved = before.filter(|before| !before.destination.eq_ignore_case(&self.destination));
        let mut ops: Vec<DocumentOp> = moved.into_iter().flat_map(|before| before.delete_ops(state)).collect();
        let name = self.destination.config_entry_name();
        let entry = Entry::find(state, Kind::ServiceIntentions, &name);
        let cas = entry.as_ref().map_or(0, |entry| entry.modify_index);
        let mut entry = entry.unwrap_or_else(|| Entry::new(Kind::ServiceIntentions, &name));
        let mut sources = entry.list_field("Sources").to_vec();
        let is_replaced = |source: &Value| string_field_of(source, "LegacyID") == self.id;
        let place = sources.iter().position(is_replaced).unwrap_or(sources.len());
        sources.retain(|source| !is_replaced(source));
        sources.insert(place, self.to_source_json());
        entry.members.insert("Sources".to_owned(), sort_sources(sources).into());
        ops.push(entry.put_op(Some(cas)));
        Ok(ops)
    }

    /// The operations that delete the intention.
    #[must_use]
    pub fn delete_ops(&self, state: &State) -> Vec<DocumentOp> {
        let Some(mut entry) = Entry::find(state, Kind::ServiceIntentions, &self.destination.config_entry_name()) else {
            return Vec::new();
        };
        let mut sources = entry.list_field("Sources").to_vec();
        sources.retain(|source| string_field_of(source, "LegacyID") != self.id);
        let cas = Some(entry.modify_index);
        vec![match sources.is_empty() {
            true => entry.delete_op(cas),
            false => {
                entry.members.insert("Sources".to_owned(), sources.into());
                entry.put_op(cas)
            }
        }]
    }
}

impl filter::Filterable for Intention {
    fn select(&self, path: &[String]) -> filter::Value<'_> {
        let Some((head, rest)) = path.split_first() else { return filter::Value::Unset };
        match head.as_str() {
            "ID" => self.id.as_str().into(),
            "Description" => self.description.as_str().into(),
            "SourceNS" => self.source.namespace.as_str().into(),
            "DestinationNS" => self.destination.namespace.as_str().into(),
            "SourceName" => self.source.name.as_str().into(),
            "DestinationName" => self.destination.name.as_str().into(),
            "SourceType" => "consul".into(),
            "Action" => self.action.as_str().into(),
            "Precedence" => filter::Value::Int(self.precedence().into()),
            "Meta" => match rest.first() {
                None => filter::Value::TextMap(&self.meta),
                Some(key) => self.meta.get(key).map_or(filter::Value::Missing, |value| value.as_str().into()),
            },
            _ => filter::Value::Unset,
        }
    }
}

/// Sorts sources by precedence, highest first. Otherwise they keep their order, which Terraform compares.
fn sort_sources(mut sources: Vec<Value>) -> Vec<Value> {
    sources.compact_sort_by_key(|source| std::cmp::Reverse(source["Precedence"].as_u64()));
    sources
}

/// Removes the ID and timestamps of each source that was written as part of its entry, because Consul has none for
/// such a source. The sources that the intentions API has written are those with `LegacyMeta`.
pub(super) fn hide_generated_ids(entry: &mut Value) {
    for source in objects_mut(entry.get_mut("Sources")).filter_map(Value::as_object_mut) {
        if !source.contains_key("LegacyMeta") {
            source.retain(|name, _| !name.starts_with("Legacy"));
        }
    }
}

/// The authorization decision for a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// Whether the connection is allowed.
    pub allowed: bool,
    /// The reason, in Consul's words; empty if no intention matches.
    pub reason: String,
}

/// The names of the entries that apply to a destination, the most specific first.
pub(super) fn entry_names_for_destination(destination: &NamespacedName) -> [String; 3] {
    [
        destination.config_entry_name(),
        NamespacedName::new(&destination.namespace, SERVICE_WILDCARD).config_entry_name(),
        NamespacedName::new(SERVICE_WILDCARD, SERVICE_WILDCARD).config_entry_name(),
    ]
}

/// Authorizes a connection for a Connect-native application or a third-party proxy. Neither can authorize individual
/// HTTP requests, so an intention with HTTP conditions denies the whole connection. If no intention matches, the
/// connection is allowed only if the `otherwise` parameter is true.
#[must_use]
pub fn authorize_l4_connection(
    state: &State,
    source: &NamespacedName,
    peer: &str,
    destination: &NamespacedName,
    otherwise: bool,
) -> Decision {
    let find = |kind: Kind, name: &str| Entry::find(state, kind, name);
    let denied = |field: &str, place: &str| Decision {
        allowed: false,
        reason: format!("Denied because {place} uses {field}, which cannot be evaluated for a connection"),
    };
    if let Some(reason) = unsupported::ext_authz_denial_reason(&find, &destination.name) {
        return Decision { allowed: false, reason };
    }
    for entry in entry_names_for_destination(destination).iter().filter_map(|name| find(Kind::ServiceIntentions, name))
    {
        // A JWT requirement of the entry applies to every source, including sources that the entry does not list.
        if unsupported::requires_jwt(&entry) {
            return denied("JWT", &Entry::id(Kind::ServiceIntentions, &entry.name));
        }
        let Some(one) = best_match(&entry, source, peer) else { continue };
        return match one.condition {
            Some(field) => denied(field, one.format_one_line().trim_start()),
            None => Decision {
                allowed: one.action == "allow",
                reason: format!("Matched intention: {}", one.format_one_line()),
            },
        };
    }
    Decision { allowed: otherwise, reason: String::new() }
}

/// Returns the highest-precedence intention in `entry` that matches the source. At equal precedence, an intention that
/// denies the connection wins.
fn best_match(entry: &Entry, source: &NamespacedName, peer: &str) -> Option<Intention> {
    let sources = IntentionsEntry::of(&entry.members).sources;
    // Sameness groups are not supported, so it is unknown which peers a group contains. A source with a `SamenessGroup`
    // therefore matches every peer.
    let of_peer = sources.iter().filter(|one| is_same_ignoring_case(one.peer, peer) || !one.sameness_group.is_empty());
    let candidates = of_peer.map(|one| Intention::from_entry_source(entry, one));
    candidates.filter(|one| one.source.covers(source)).max_by_key(|one| (one.precedence(), one.action != "allow"))
}

/// Validates and normalizes a `service-intentions` entry.
///
/// # Errors
/// A source is invalid, or the entry has no sources. The message describes the first problem.
pub(super) fn check_entry(entry: &mut Entry) -> Result<(), ValidationError> {
    let sources = IntentionsEntry::of(&entry.members).sources;
    if sources.is_empty() {
        return Err(invalid!("At least one source is required: list the services to allow or deny in Sources"));
    }
    let mut checked = Vec::new();
    let mut seen = std::collections::BTreeSet::new();
    for (place, source) in sources.iter().enumerate() {
        if !matches!(source.source_type, "" | "consul") {
            return Err(invalid!("Sources[{place}].Type must be set to 'consul'"));
        }
        let permissions = values_at_path(source.permissions, "");
        let action = source.action;
        if !permissions.is_empty() && !action.is_empty() {
            return Err(invalid!("Sources[{place}].Action must be omitted if Permissions are specified"));
        }
        let names = [source.namespace, source.name, source.peer].map(str::to_lowercase);
        if !seen.insert(names) {
            return Err(invalid!("Sources[{place}] defines {:?} more than once", source.name));
        }
        let action = if permissions.is_empty() { action } else { "deny" };
        let one = Intention { action: action.to_owned(), ..Intention::from_entry_source(entry, source) };
        one.check().map_err(|wrong| invalid!("Sources[{place}]: {wrong}"))?;
        let mut source = source.json.clone();
        source["Precedence"] = one.precedence().into();
        source["Type"] = "consul".into();
        checked.push(source);
    }
    entry.members.insert("Sources".to_owned(), sort_sources(checked).into());
    Ok(())
}

/// Assigns each source the ID and timestamps that the intentions API shows. Existing sources keep their ID and creation
/// time.
pub fn assign_source_ids(entry: &mut Entry, before: Option<&Entry>, now: &str, uuid: impl Fn() -> String) {
    let known = before.map_or(&[][..], |before| before.list_field("Sources"));
    for source in entry.members.get_mut("Sources").and_then(Value::as_array_mut).into_iter().flatten() {
        let is_it = |other: &&Value| {
            ["Namespace", "Name", "Peer"]
                .iter()
                .all(|member| is_same_ignoring_case(string_field_of(other, member), string_field_of(source, member)))
        };
        let was = known.iter().find(is_it);
        let had = |member: &str| was.map_or("", |was| string_field_of(was, member)).to_owned();
        let or = |had: String, new: &dyn Fn() -> String| if had.is_empty() { new() } else { had };
        source["LegacyID"] = or(had("LegacyID"), &uuid).into();
        source["LegacyCreateTime"] = or(had("LegacyCreateTime"), &|| now.to_owned()).into();
        source["LegacyUpdateTime"] = now.into();
    }
}

#[cfg(test)]
mod tests {
    use agent_core::state::{Command, Proposal, Reply, apply};

    use super::*;

    const KIND: Kind = Kind::ServiceIntentions;

    fn write(state: &mut State, ops: Vec<DocumentOp>) {
        let index = state.index + 1;
        let applied = apply(state, index, &Proposal { id: index.into(), now_ms: 1, command: Command::Documents(ops) });
        assert_eq!(applied.reply, Reply::Bool(true));
    }

    fn intention(source: &str, destination: &str, action: &str) -> Intention {
        let id = format!("{source}-{destination}");
        let action = action.to_owned();
        Intention {
            id,
            source: parse_name(source),
            destination: parse_name(destination),
            action,
            ..Intention::default()
        }
    }

    fn parse_name(text: &str) -> NamespacedName {
        NamespacedName::parse(text).expect("it is a name")
    }

    fn state_with_intentions(all: &[(&str, &str, &str)]) -> State {
        let mut state = State::default();
        for (source, destination, action) in all {
            let ops = intention(source, destination, action).write_ops(&state, None).expect("it is the first");
            write(&mut state, ops);
        }
        state
    }

    #[test]
    fn the_most_specific_intention_applies() {
        let all = [
            ("*", "*", "deny"),
            ("web", "*", "allow"),
            ("*", "db", "deny"),
            ("web", "db", "allow"),
            ("api", "log", "deny"),
        ];
        // Rotate the list, to check that the result does not depend on the order in which the intentions are written.
        for turn in 0..all.len() {
            let mut all = all;
            all.rotate_left(turn);
            let state = state_with_intentions(&all);
            for (source, destination, allowed) in [
                ("web", "db", true),
                ("WEB", "Db", true),
                ("api", "db", false),
                ("web", "log", true),
                ("api", "log", false),
                ("api", "other", false),
            ] {
                let verdict = authorize_l4_connection(&state, &parse_name(source), "", &parse_name(destination), true);
                assert_eq!(verdict.allowed, allowed, "{source} {destination}: {}", verdict.reason);
            }
            let order: Vec<u8> = Intention::all(&state).iter().map(Intention::precedence).collect();
            assert_eq!(order, [9, 9, 8, 6, 5]);
        }
        for otherwise in [true, false] {
            assert_eq!(
                authorize_l4_connection(&State::default(), &parse_name("a"), "", &parse_name("b"), otherwise).allowed,
                otherwise
            );
        }
        assert!(
            authorize_l4_connection(
                &state_with_intentions(&[("*", "db", "deny")]),
                &parse_name("web"),
                "shop",
                &parse_name("db"),
                true
            )
            .allowed,
            "that is about our own services"
        );
    }

    #[test]
    fn intentions_match_by_namespace() {
        // The expected results come from Consul 1.8.7.
        let all =
            [("foo/*", "foo/bar", "deny"), ("api", "foo/*", "deny"), ("*/*", "*/*", "deny"), ("*/*", "db", "allow")];
        let state = state_with_intentions(&all);
        for (source, destination, allowed) in [
            ("foo/qux", "foo/bar", false),
            ("api", "foo/x", false),
            ("x", "db", true),
            ("eng/x", "db", true),
            ("x", "log", false),
        ] {
            assert_eq!(
                authorize_l4_connection(&state, &parse_name(source), "", &parse_name(destination), true).allowed,
                allowed,
                "{source} {destination}"
            );
        }
        let matching = Intention::intentions_matching_service(&state, &parse_name("foo/bar"), false);
        let found: Vec<_> = matching.iter().map(|one| (one.destination.to_string(), one.precedence())).collect();
        assert_eq!(found, [("foo/bar".to_owned(), 8), ("foo/*".to_owned(), 6), ("*/*".to_owned(), 1)]);
        assert!(
            intention("*/api", "db", "allow")
                .check()
                .expect_err("it is not exact")
                .to_string()
                .contains("wildcard namespace")
        );
    }

    #[test]
    fn changing_the_destination_moves_an_intention_to_that_destinations_config_entry() {
        let mut state = state_with_intentions(&[("web", "db", "allow"), ("api", "db", "allow")]);
        let before =
            Intention::find_exact_intention(&state, &parse_name("web"), &parse_name("db")).expect("it is there");
        let twice = intention("api", "db", "deny");
        let refused = Intention { id: before.id.clone(), ..twice }
            .write_ops(&state, Some(&before))
            .expect_err("there is one")
            .to_string();
        assert!(refused.starts_with("duplicate intention found: ALLOW default/api => default/db"), "{refused}");
        let moved = Intention { destination: parse_name("log"), ..before.clone() };
        let ops = moved.write_ops(&state, Some(&before)).expect("there is none");
        write(&mut state, ops);
        assert!(Intention::find_exact_intention(&state, &parse_name("web"), &parse_name("db")).is_none());
        assert_eq!(Intention::by_id(&state, &before.id).map(|one| one.destination), Some(parse_name("log")));
        for one in Intention::all(&state) {
            let ops = one.delete_ops(&state);
            write(&mut state, ops);
        }
        assert!(Entry::list(&state, None).is_empty());
    }

    #[test]
    fn an_intention_keeps_its_id_when_its_config_entry_is_rewritten() {
        let written = |action: &str| {
            let sources = json!([{"Name": "*", "Action": "deny"}, {"Name": "web", "Action": action}]);
            let mut entry = Entry::decode(&json!({"Kind": KIND, "Name": "db", "Sources": sources})).expect("it is one");
            check_entry(&mut entry).map(|()| entry)
        };
        let mut first = written("allow").expect("it is right");
        assign_source_ids(&mut first, None, "then", || "new".to_owned());
        let mut second = written("deny").expect("it is right");
        assign_source_ids(&mut second, Some(&first), "now", || "other".to_owned());
        let source = &second.list_field("Sources")[0];
        let found =
            ["Name", "LegacyID", "LegacyCreateTime", "LegacyUpdateTime"].map(|member| string_field_of(source, member));
        assert_eq!((found, source["Precedence"].as_u64()), (["web", "new", "then", "now"], Some(9)));
        assert!(written("maybe").expect_err("no action").to_string().contains("Sources[1]: 1 error occurred"));
    }

    /// Returns a state with an entry that was stored without validation, as an earlier version stored it.
    fn state_with_entry(entry: &Value) -> State {
        let mut state = State::default();
        write(&mut state, vec![Entry::decode(entry).expect("a well-formed entry").put_op(None)]);
        state
    }

    #[test]
    fn a_stored_intention_with_an_unsupported_condition_denies_the_connection() {
        for (field, value, allowed) in [
            ("Partition", json!("team"), false),
            ("Partition", json!("default"), true),
            ("SamenessGroup", json!("group"), false),
            ("Permissions", json!({"Action": "deny", "HTTP": {"PathPrefix": "/admin"}}), false),
        ] {
            let state = state_with_entry(
                &json!({"Kind": KIND, "Name": "db", "Sources": {"Name": "web", "Action": "allow", field: value}}),
            );
            assert_eq!(
                authorize_l4_connection(&state, &parse_name("WEB"), "", &parse_name("DB"), true).allowed,
                allowed,
                "{field}"
            );
            assert_eq!(Intention::all(&state)[0].action == "allow", allowed, "{field}");
        }
    }

    #[test]
    fn an_unenforceable_restriction_denies_every_connection_to_the_service() {
        let allow = json!({"Name": "web", "Action": "allow"});
        for entry in [
            json!({"Kind": KIND, "Name": "db", "jwt": [{"providers": [{"name": "idp"}]}], "Sources": allow}),
            json!({"Kind": KIND, "Name": "db", "Sources": {"Name": "*", "SamenessGroup": "g", "Action": "deny"}}),
            json!({"Kind": "service-defaults", "Name": "db", "EnvoyExtensions": [{"Name": "builtin/ext-authz"}]}),
        ] {
            let state = state_with_entry(&entry);
            for (source, peer) in [("web", ""), ("api", ""), ("web", "east")] {
                assert!(
                    !authorize_l4_connection(&state, &parse_name(source), peer, &parse_name("db"), true).allowed,
                    "{source} {peer} {entry}"
                );
            }
            assert!(authorize_l4_connection(&state, &parse_name("web"), "", &parse_name("log"), true).allowed);
        }
    }

    #[test]
    fn a_deny_intention_wins_over_an_allow_intention_whose_source_differs_only_in_case() {
        let sources =
            json!([{"Name": "web", "Action": "deny"}, {"Name": "Web", "Namespace": "default", "Action": "allow"}]);
        let state = state_with_entry(&json!({"Kind": KIND, "Name": "db", "Sources": sources}));
        assert!(!authorize_l4_connection(&state, &parse_name("Web"), "", &parse_name("db"), true).allowed);
    }
}
