//! The two paths to remote data: from a client agent to its servers, and from a server to another datacenter.

use std::sync::Arc;

use agent_cluster::acl::is_delegated_token;
use agent_cluster::views::{Upstream, ViewKey, ViewSource};
use agent_http::message::authorize::Authorizer;
use agent_http::message::{ApiError, Request, Response};

use crate::token_resolution::wait_for_permission_change;
use crate::{AgentApi, ClientApi, ServerApi, question_of};

/// Where a request is forwarded.
#[derive(Clone, Copy)]
pub(crate) enum ForwardTarget<'a> {
    /// From a client agent to one of its servers.
    Servers(&'a ClientApi),
    /// From a server to another datacenter. The string is that datacenter's name.
    Datacenter(&'a ServerApi, &'a str),
}

impl<'a> ForwardTarget<'a> {
    pub(super) fn api(self) -> &'a AgentApi {
        match self {
            ForwardTarget::Servers(client) => client,
            ForwardTarget::Datacenter(server, _) => server,
        }
    }

    /// The datacenter that holds the data.
    pub(super) fn datacenter(self) -> &'a str {
        match self {
            ForwardTarget::Servers(client) => &client.identity.datacenter,
            ForwardTarget::Datacenter(_, datacenter) => datacenter,
        }
    }

    pub(super) fn upstream(self) -> Upstream {
        match self {
            ForwardTarget::Servers(client) => Upstream::Servers(Arc::clone(&client.servers)),
            ForwardTarget::Datacenter(server, _) => Upstream::Wan(Arc::clone(&server.wan)),
        }
    }

    pub(super) async fn forward(self, request: &Request) -> Result<Response, ApiError> {
        match self {
            ForwardTarget::Servers(client) => client.forward_to_server(request).await,
            ForwardTarget::Datacenter(server, datacenter) => server.forward_to_datacenter(datacenter, request).await,
        }
    }

    /// Returns the key of the request's view; `None` if the request may not use a view.
    pub(super) fn view_key(self, source: ViewSource, request: &Request) -> Option<ViewKey> {
        let token = request.authorizer.token().to_owned();
        let ForwardTarget::Datacenter(server, datacenter) = self else {
            return Some(ViewKey { datacenter: String::new(), source, token, local_permissions: None });
        };
        if is_delegated_token(&token) || !server.wan.datacenter_may_exist(datacenter) {
            return None;
        }
        let resolved = server.access.resolve_cached(&server.store, &token).ok().flatten();
        let local_permissions = resolved.map(|resolved| (resolved.mark, resolved.modify_index));
        Some(ViewKey { datacenter: datacenter.to_owned(), source, token, local_permissions })
    }

    /// Completes when this server sees a change in the token's permissions. This server watches the permissions itself,
    /// because the remote datacenter may not see the change.
    pub(super) async fn wait_for_permission_change(self, request: &Request) {
        let ForwardTarget::Datacenter(server, _) = self else { return std::future::pending().await };
        let mut authorizer = Authorizer::new(request.authorizer.token().to_owned());
        authorizer.restrict_to_permissions(server.access.resolve_cached(&server.store, authorizer.token()));
        Box::pin(wait_for_permission_change(server, &authorizer)).await;
    }

    /// Caches a view's response for use during outages, as if the request had been forwarded.
    pub(super) fn save_response_for_outages(self, request: &Request, response: &Response) {
        match self {
            _ if !self.api().access.settings.may_serve_cached_responses() => {}
            ForwardTarget::Servers(client) => client.servers.seen.cache_response(&question_of(request), response),
            ForwardTarget::Datacenter(server, datacenter) => {
                server.wan.cache_http_response(datacenter, request, &question_of(request), response);
            }
        }
    }
}
