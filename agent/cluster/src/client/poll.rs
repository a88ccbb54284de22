//! Sends a client agent's poll requests, which fetch updates for its materialized views.

use std::time::Duration;

use agent_api::Rejection;
use agent_http::message::{Request, Response};
use agent_runtime::telemetry::Counter;

use super::{ForwardError, Servers};
use crate::rpc::{HttpHead, RequestHead};

impl Servers {
    /// Sends a poll request to one server. Does not fail over to another server, so that the materialized view learns
    /// of a failure before another server is tried.
    pub(crate) async fn poll(&self, request: &Request, limit: Duration) -> Result<Response, ForwardError> {
        self.check_rpc_rate_limit()?;
        let address = self.list().order().next().ok_or(ForwardError::NoServers)?;
        self.metrics.count(Counter::Rpc);
        let head = RequestHead::Http(HttpHead::of(request, ""));
        let call = self.pool.forward_http(address, &head, request.body.clone());
        let failure = match self.call_server(address, Some(limit), call).await {
            Ok(response) if request.has_parameter("dc") || !is_unavailable(&response) => return Ok(response),
            Ok(_) => ForwardError::Unreachable("the server has no leader".to_owned()),
            Err(error) => ForwardError::of(error, true),
        };
        self.mark_failed(address);
        Err(failure)
    }
}

fn is_unavailable(response: &Response) -> bool {
    let rejection = || Rejection::classify(response.status.as_u16(), response.body_bytes());
    response.status.is_server_error() && matches!(rejection(), Rejection::NoLeader | Rejection::ServerStopped)
}
