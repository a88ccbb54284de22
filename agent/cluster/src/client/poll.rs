//! Sends a client agent's poll requests, which fetch updates for its materialized views.

use std::time::Duration;

use agent_api::Rejection;
use agent_http::message::{Request, Response};
use agent_runtime::telemetry::Counter;

use super::{ForwardError, Servers};
use crate::load_shedding::ResponseBudget;
use crate::rpc::{HttpHead, RequestHead};

impl Servers {
    /// Sends a poll request for a materialized view to one server. If the request fails, no other server is tried. The
    /// view's task retries by itself, because it must first record that the view is no longer current.
    pub(crate) async fn poll_view(
        &self,
        request: &Request,
        limit: Duration,
        budget: &ResponseBudget,
    ) -> Result<Response, ForwardError> {
        self.check_rpc_rate_limit()?;
        let address = self.server_list().addresses_by_preference().next().ok_or(ForwardError::NoServers)?;
        self.metrics.increment(Counter::Rpc);
        let head = RequestHead::Http(HttpHead::of(request, "").with_flow_control(request, budget));
        let call = self.pool.forward_http(address, &head, request.body.clone());
        let failure = match self.call_server(address, Some(limit), call).await {
            Ok(response) if request.has_parameter("dc") || !is_unavailable(&response) => return Ok(response),
            Ok(_) => ForwardError::Unreachable("the server has no leader".to_owned()),
            Err(error) => ForwardError::from_call_error(error, true),
        };
        self.mark_failed(address);
        Err(failure)
    }
}

fn is_unavailable(response: &Response) -> bool {
    let rejection = || Rejection::classify(response.status.as_u16(), response.body_bytes());
    response.status.is_server_error() && matches!(rejection(), Rejection::NoLeader | Rejection::ServerStopped)
}
