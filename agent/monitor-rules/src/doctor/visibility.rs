//! Hides the messages of stored problems from a caller that may not read the names in them.

use agent_core::acl::{Access, Permissions, Resource};

use super::Problem;

impl Problem {
    /// Replaces the message, unless `rights` cover everything that a message of this check can name.
    pub fn hide_unless_permitted(&mut self, rights: &Permissions) {
        let catalog = || {
            rights.allows_all_names(Access::Read, |name| Resource::Node(name))
                && rights.allows_all_names(Access::Read, |name| Resource::Service(name))
        };
        let (is_permitted, needed) = match self.check.as_str() {
            "wan" | "replication" | "server-loss" => (rights.allows(Access::Read, Resource::Operator), "operator:read"),
            "gossip" | "addresses" | "flapping" | "migration" | "acl" => (catalog(), "read on all nodes and services"),
            // The output of an HTTP handler may repeat the watched data.
            "requests" | "wear" | "watches" => (
                catalog() && rights.reads_all_keys("") && rights.allows(Access::Read, Resource::Acl),
                "acl:read, and read on all nodes, services and keys",
            ),
            _ => return,
        };
        if !is_permitted {
            self.message = format!("The details are hidden by ACLs. They require {needed}.");
        }
    }

    /// Whether the check builds its message without regard to the caller, even when it runs on request.
    pub fn has_unfiltered_message(&self) -> bool {
        matches!(self.check.as_str(), "addresses" | "flapping" | "requests" | "wear" | "watches")
    }
}
