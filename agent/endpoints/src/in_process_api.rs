//! Calls the agent's own HTTP API in process, without a socket.
//!
//! Watches, templates and plugins use this module. Dropping a request's future cancels the request.

pub(crate) mod subscription;
mod template_tokens;
mod transport;

use std::sync::Arc;

use agent_api::Call;
use agent_cluster::acl::TokenPurpose;
use agent_cluster::last_known::{SavedResultHandle, digest_of};
use agent_core::digest::Digest;
use agent_core::last_known::SavedResultKind;
use agent_http::message::authorize::Authorizer;
use agent_http::message::{ApiError, Request, Response};
use agent_local::plugin::Plugins;
use agent_runtime::env::BoxFuture;
use bytes::Bytes;
use hyper::header::HeaderMap;
use hyper::{Method, StatusCode};

use crate::{Api, respond_to_forwarded_request};

/// An in-process client of this agent's API. Cheap to clone.
#[derive(Clone)]
pub struct InProcessApi {
    api: Arc<Api>,
    /// The token for requests; empty for the agent's default token.
    token: String,
    /// Whether reads of the catalog may use a node token instead. See [`template_tokens`].
    is_for_local_templates: bool,
}

impl InProcessApi {
    /// Creates a client that uses the agent's default token.
    pub fn new(api: Arc<Api>) -> InProcessApi {
        InProcessApi { api, token: String::new(), is_for_local_templates: false }
    }

    /// Creates a client for the templates in the agent's own configuration, which can read services and nodes without a
    /// token.
    pub fn for_local_templates(api: Arc<Api>) -> InProcessApi {
        InProcessApi { is_for_local_templates: true, ..InProcessApi::new(api) }
    }

    /// Returns a copy of this client that uses `token`. An empty token selects the agent's default token.
    #[must_use]
    pub fn with_token(&self, token: &str) -> InProcessApi {
        InProcessApi { token: token.to_owned(), ..self.clone() }
    }

    /// Sends a GET request as an HTTP client would. `http_config.block_endpoints` applies to the request.
    ///
    /// # Errors
    /// The path or query is malformed.
    pub async fn get(&self, path_and_query: &str, token: &str) -> Result<Response, ApiError> {
        Ok(crate::respond_by_value(&self.api, build_request(Method::GET, path_and_query, token, Bytes::new())?).await)
    }

    /// Returns the saved result of the query `name`, and the context under which it is valid for this client's token.
    /// `None` if the agent saves nothing.
    pub fn saved_template_data(&self, name: &str) -> Option<(SavedResultHandle, Digest)> {
        let handle = self.api.last_known.as_ref()?.handle_for(SavedResultKind::TemplateData, &[&self.token, name]);
        Some((handle, digest_of(&[&self.effective_token()])))
    }

    /// Resolves when one of the agent's tokens that this client may use is replaced.
    pub fn wait_for_default_token_change(&self) -> BoxFuture<'_, ()> {
        let access = &self.api.access;
        match access.settings.enabled {
            true if self.is_for_local_templates => {
                let tokens = || (access.token(TokenPurpose::Default), access.node_tokens());
                let mut changes = access.token_changes();
                let before = tokens();
                Box::pin(async move { while changes.changed().await.is_ok() && tokens() == before {} })
            }
            true if self.token.is_empty() => Box::pin(access.wait_for_token_change(TokenPurpose::Default)),
            true | false => Box::pin(std::future::pending()),
        }
    }

    /// Resolves when the catalog has the first results of this agent's checks, or after a timeout.
    pub async fn wait_for_first_check_results(&self) {
        let mut view = self.api.local.view();
        while view.is_starting {
            view = self.api.local.wait_for_view_change(view.version).await;
        }
    }

    /// The agent's datacenter and node name.
    pub fn datacenter_and_node_name(&self) -> (&str, &str) {
        (&self.api.identity.datacenter, &self.api.identity.node_name)
    }

    /// The agent's memory limit in bytes, if it has one.
    pub fn memory_limit(&self) -> Option<u64> {
        Some(self.api.limits.memory_bytes_max).filter(|bytes| *bytes > 0)
    }

    /// The agent's plugins; `None` in the simulator.
    pub fn plugins(&self) -> Option<&Arc<Plugins>> {
        self.api.plugins.as_ref()
    }

    /// Sends a GET request to a server with the agent token. `http_config.block_endpoints` does not apply to the
    /// request.
    ///
    /// # Errors
    /// The same as for [`InProcessApi::get`]. On a client agent, also fails if no server can be reached.
    pub async fn get_as_agent(&self, path_and_query: &str) -> Result<Response, ApiError> {
        let token = self.api.access.token(TokenPurpose::Agent);
        let response = self.send_as_agent(build_request(Method::GET, path_and_query, &token, Bytes::new())?).await?;
        // Retry a 403 if there is a newer agent token. When the agent first starts, the request may have been sent
        // before the node token was available.
        if response.status == StatusCode::FORBIDDEN && self.api.access.has_newer_agent_token(&token).await {
            let token = self.api.access.token(TokenPurpose::Agent);
            return Box::pin(self.send_as_agent(build_request(Method::GET, path_and_query, &token, Bytes::new())?))
                .await;
        }
        Ok(response)
    }

    async fn send_as_agent(&self, mut request: Request) -> Result<Response, ApiError> {
        match &*self.api {
            Api::Server(server) => match Box::pin(server.forward_to_leader_if_disk_faulty(&request)).await {
                Some(answered) => answered,
                None => Ok(respond_to_forwarded_request(Arc::clone(server), request).await),
            },
            Api::Client(client) => {
                client.forward_to_server(crate::attach_default_intention_policy(client, &mut request)).await
            }
        }
    }

    async fn respond(&self, call: Call) -> Result<Response, ApiError> {
        let target = call.target();
        match call.method {
            "GET" if self.is_for_local_templates => {
                self.get(&target, &template_tokens::choose(&self.api, &self.token, &call).await?).await
            }
            "GET" => self.get(&target, &self.token).await,
            method => {
                let method = method.parse().map_err(|_| ApiError::bad_request("invalid method"))?;
                // Writes go through `send_as_agent` below, which skips the `allow_write_http_from` check. That setting
                // must not restrict the agent's own writes.
                let request = build_request(method, &target, &self.effective_token(), Bytes::from(call.body))?;
                match crate::server::check_body_size(&self.api, &request) {
                    Ok(()) => self.send_as_agent(request).await,
                    Err(error) => Ok(error.response()),
                }
            }
        }
    }
}

/// Builds a request that originates in this agent.
pub(crate) fn build_request(
    method: Method,
    path_and_query: &str,
    token: &str,
    body: Bytes,
) -> Result<Request, ApiError> {
    let uri = path_and_query.parse().map_err(|_| ApiError::bad_request("invalid URL escape"))?;
    let request = Request::new(method, &uri, &HeaderMap::new(), body, None)?;
    match token {
        "" => Ok(request),
        token => Ok(Request { authorizer: Authorizer::new(token.to_owned()), ..request }),
    }
}
