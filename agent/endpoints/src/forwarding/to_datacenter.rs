//! Forwards a request from a server to another datacenter or a peer.

use agent_cluster::acl::is_delegated_token;
use agent_cluster::wan::RemoteError;
use agent_http::message::{ApiError, Request, Response};
use agent_wan_rules::target::RemoteTarget;
use hyper::Method;

use super::{declaration_of, is_cacheable, is_request_token_rejected};
use crate::read::{Consistency, ReadOptions};
use crate::{ServerApi, question_of};

impl ServerApi {
    /// Forwards a request to another datacenter. While that datacenter is unreachable, a `?stale` query receives the
    /// cached response.
    ///
    /// # Errors
    /// 500 with Consul's message if the datacenter is unknown or unreachable.
    pub async fn forward_to_datacenter(&self, datacenter: &str, request: &Request) -> Result<Response, ApiError> {
        let token = request.authorizer.token();
        // Only the remote datacenter can authorize this request, so answering from the cache means skipping that check.
        // The ACL down policy decides whether that is acceptable.
        let uses_cache = self.access.settings.may_serve_cached_responses() && !is_delegated_token(token);
        let result = match self.cache_options_for_read(request).filter(|_| uses_cache) {
            Some((query, allows_stale)) => {
                self.wan.forward_and_cache_read(datacenter, request, &query, allows_stale).await
            }
            None => self.wan.send_remote_http(RemoteTarget::Datacenter(datacenter), request, false).await,
        };
        let response = result.map_err(ApiError::internal)?;
        if is_request_token_rejected(request, &response) {
            self.wan.evict_responses_for_token(datacenter, token);
            self.subscriptions.views.evict_token(datacenter, token);
        }
        Ok(response)
    }

    /// Forwards a request that names this datacenter, or none, to the primary datacenter.
    pub(crate) async fn forward_to_primary(&self, primary: &str, request: &mut Request) -> Result<Response, ApiError> {
        if request.has_parameter("dc") {
            request.remove_parameter("dc");
        }
        self.forward_to_datacenter(primary, request).await
    }

    /// Forwards a request to another datacenter or a peer. A request for a peer must already be authorized.
    ///
    /// # Errors
    /// The same as for [`ServerApi::forward_to_datacenter`].
    pub(crate) async fn forward_to_datacenter_or_peer(
        &self,
        to: RemoteTarget<'_>,
        request: &Request,
    ) -> Result<Response, ApiError> {
        if let RemoteTarget::Datacenter(datacenter) = to {
            return self.forward_to_datacenter(datacenter, request).await;
        }
        let cache = &self.wan.peer_cache;
        let read = self.cache_options_for_read(request);
        let stale = || {
            read.as_ref().filter(|(_, allows_stale)| *allows_stale).and_then(|(query, _)| cache.cached_response(query))
        };
        let has_stale = stale().is_some();
        match self.wan.send_remote_http(to, request, has_stale).await {
            Ok(response) => {
                if let Some((query, _)) = &read {
                    cache.cache_response(query, &response);
                }
                Ok(response)
            }
            Err(error) => match stale().filter(|_| error != RemoteError::NoPath) {
                Some((cached, age_ms)) => Ok(cached.into_response_with_age(age_ms)),
                None => Err(ApiError::internal(error.to_string())),
            },
        }
    }

    /// Returns the cache key of a read, and whether the read accepts a stale response.
    fn cache_options_for_read(&self, request: &Request) -> Option<(String, bool)> {
        let options = (request.method == Method::GET && is_cacheable(request, declaration_of(request).1))
            .then(|| ReadOptions::parse(self, request))?;
        Some((question_of(request), options.ok()?.consistency == Consistency::Stale))
    }
}
