//! The body of `GET /v1/fleet/history`.

use agent_fleet_records::history::{Event, EventSiteEntry};
use serde::{Deserialize, Serialize};

use crate::rollout::RevisionId;
use crate::site::timestamp;

/// An event of the fleet's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
#[non_exhaustive]
pub struct EventView {
    /// When the event happened, by the hub's clock.
    pub time: String,
    /// What happened, such as `rollout-undone`. Later versions may add kinds.
    pub kind: String,
    /// A human-readable description of `kind`.
    pub title: String,
    /// `operator` if an API request caused the event, or `hub` if the hub itself caused or observed the event.
    pub actor: String,
    /// The accessor ID of the operator's token. Empty if the actor is the hub, or if ACLs are disabled.
    #[serde(rename = "AccessorID")]
    pub accessor: String,
    /// The revision that the event is about.
    pub revision: Option<RevisionId>,
    /// The details of the event, if the event concerns the whole fleet. The text may quote an operator or a site.
    pub text: String,
    /// The sites that the event is about, oldest first.
    pub sites: Vec<EventSite>,
}

/// The time and details of an event at one site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
#[non_exhaustive]
pub struct EventSite {
    /// The name of the site.
    pub name: String,
    /// When the event happened at this site.
    pub time: String,
    /// The details of the event. They may include text that the site sent.
    pub text: String,
}

impl From<Event> for EventView {
    fn from(event: Event) -> EventView {
        let site = |EventSiteEntry { name, time_ms, text }| EventSite { name, time: timestamp(time_ms), text };
        EventView {
            time: timestamp(event.sites.first().map_or(event.time_ms, |site| site.time_ms)),
            kind: serde_json::json!(event.kind).as_str().unwrap_or_default().to_owned(),
            title: event.kind.title().to_owned(),
            actor: if event.accessor.is_some() { "operator" } else { "hub" }.to_owned(),
            accessor: event.accessor.unwrap_or_default(),
            revision: event.revision,
            text: event.text,
            sites: event.sites.into_iter().map(site).collect(),
        }
    }
}
