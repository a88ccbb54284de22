//! Decides which names the diagnoses of an agent show to a caller.

use agent_core::acl::Permissions;
use agent_http::message::Request;
use agent_http::message::authorize::{Access, Authorizer, Resource};

use crate::Api;

/// What stands for a name that the caller may not read.
pub(super) const HIDDEN_NAME: &str = "(name hidden by ACLs)";

/// The reader of a diagnosis, who has `agent:read`.
#[derive(Clone, Copy)]
pub(super) enum Viewer<'a> {
    /// The agent itself, or the holder of its recovery token, who administers the host.
    Host,
    Token(&'a Authorizer),
}

impl<'a> Viewer<'a> {
    pub fn of_request(api: &Api, request: &'a Request) -> Viewer<'a> {
        match api.access.resolve_recovery_token(request.authorizer.token()) {
            Some(_) => Viewer::Host,
            None => Viewer::Token(&request.authorizer),
        }
    }

    pub fn may_read(self, resource: Resource<'_>) -> bool {
        match self {
            Viewer::Host => true,
            Viewer::Token(authorizer) => authorizer.allows(Access::Read, resource),
        }
    }

    /// The viewer's permissions; `None` if it may read everything.
    pub fn restrictions(self) -> Option<&'a Permissions> {
        match self {
            Viewer::Host => None,
            Viewer::Token(authorizer) => authorizer.resolved_token().map(|token| &token.rights),
        }
    }

    pub fn node_name(self, name: &str) -> String {
        if self.may_read(Resource::Node(name)) { name } else { HIDDEN_NAME }.to_owned()
    }
}
