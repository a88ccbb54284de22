//! The user events that apply to this agent, and their index for blocking queries.
//!
//! Every member forwards every event. An event with filters applies only to members whose node, services and tags
//! match.

use std::collections::VecDeque;
use std::sync::Arc;

use agent_compat::go;
use agent_gossip::user_event::RECENT_EVENTS_MAX;
use agent_gossip::{UserEvent, UserEventContent};
use agent_node_rules::local::LocalView;

/// The latest user events that apply to this agent.
#[derive(Clone, Debug, Default)]
pub struct ReceivedEvents {
    /// The total number of events received. It increases with each event, so it serves as the version of `events`.
    pub version: u64,
    /// The latest events, oldest first, with the same limit as in Consul.
    pub events: VecDeque<Arc<UserEvent>>,
}

impl ReceivedEvents {
    /// Returns a copy with `event` appended.
    pub(super) fn with_event(&self, event: Arc<UserEvent>) -> ReceivedEvents {
        let mut events = self.events.clone();
        if events.len() == RECENT_EVENTS_MAX {
            events.pop_front();
        }
        events.push_back(event);
        ReceivedEvents { version: self.version + 1, events }
    }

    /// The events with this name, oldest first. An empty name selects all events.
    pub fn events_named(&self, name: &str) -> Vec<Arc<UserEvent>> {
        let wanted = |event: &&Arc<UserEvent>| name.is_empty() || event.fired.name == name;
        self.events.iter().filter(wanted).cloned().collect()
    }
}

/// Decides which user events apply to this agent.
pub struct UserEventFilter {
    node: String,
    local: Box<dyn Fn() -> Arc<LocalView> + Send + Sync>,
}

impl UserEventFilter {
    /// Creates the filter for the agent named `node`. The callback `local` returns the agent's services.
    pub fn new(node: &str, local: Box<dyn Fn() -> Arc<LocalView> + Send + Sync>) -> UserEventFilter {
        UserEventFilter { node: node.to_owned(), local }
    }

    /// Whether an event applies to this agent. An invalid filter matches no agent.
    pub fn applies_to_this_agent(&self, fired: &UserEventContent) -> bool {
        let UserEventContent { node_filter, service_filter, tag_filter, id: _, name: _, payload: _ } = fired;
        if !node_filter.is_empty() && !matches_go_regex(node_filter, &self.node) {
            return false;
        }
        if service_filter.is_empty() {
            return true;
        }
        let (Ok(service), Ok(tag)) = (go::regex(service_filter), go::regex(tag_filter)) else { return false };
        let view = (self.local)();
        view.services.values().any(|local| {
            let is_tagged = tag_filter.is_empty() || local.service.tags.iter().any(|text| tag.is_match(text));
            service.is_match(&local.service.name) && is_tagged
        })
    }
}

fn matches_go_regex(pattern: &str, text: &str) -> bool {
    go::regex(pattern).is_ok_and(|pattern| pattern.is_match(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event_with_filters(node: &str, service: &str) -> UserEventContent {
        UserEventContent {
            id: 1,
            name: "deploy".to_owned(),
            payload: Vec::new(),
            node_filter: node.to_owned(),
            service_filter: service.to_owned(),
            tag_filter: String::new(),
        }
    }

    #[test]
    fn the_event_index_is_computed_as_in_consul() {
        let id = uuid::Uuid::parse_str("20df50c3-4fcd-471d-5fe5-55ea84af4abb").expect("a UUID");
        assert_eq!(agent_gossip::user_event::event_list_index(id.as_u128()), 9_167_645_668_530_064_806);
    }

    #[test]
    fn an_agent_ignores_an_event_whose_node_or_service_filter_does_not_match() {
        let interest = UserEventFilter::new("web-1", Box::new(|| Arc::new(LocalView::default())));
        let cases = [("", "", true), ("^web", "", true), ("^db", "", false), ("(", "", false), ("", "web", false)];
        for (node, service, expected) in cases {
            assert_eq!(
                interest.applies_to_this_agent(&event_with_filters(node, service)),
                expected,
                "{node} {service}"
            );
        }
    }

    #[test]
    fn only_the_latest_events_are_retained() {
        let event = |id| {
            Arc::new(UserEvent {
                time: agent_gossip::LamportTime(1),
                fired: UserEventContent { id, ..event_with_filters("", "") },
            })
        };
        let heard = (0..300).fold(ReceivedEvents::default(), |heard, id| heard.with_event(event(id)));
        assert_eq!((heard.version, heard.events.len(), heard.events[0].fired.id), (300, RECENT_EVENTS_MAX, 44));
    }
}
