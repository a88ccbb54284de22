//! Charges the response to a client's request to the agent's [`ResponseBudget`], whatever its route.
//!
//! The size of most responses is known only once they exist. A read whose response does not fit therefore drops it,
//! waits for the memory, and runs again. Nothing waits while it holds a large body that is not charged.

use std::time::Duration;

use agent_cluster::load_shedding::{CLIENT_PATIENCE, Charge, FORWARDED_WAIT, ResponseBudget};
use agent_http::message::request::Delivery;
use agent_http::message::response::{Content, names};
use agent_http::message::{ApiError, Request, Response};

use crate::routes::route_of;

/// How long an HTTP client's request waits for memory: long enough for stalled readers to be disconnected.
const CLIENT_WAIT: Duration = CLIENT_PATIENCE.saturating_add(FORWARDED_WAIT);

/// The size limit for a streamed result that is needed whole.
pub(crate) const BUFFERED_BYTES_MAX: usize = 256 << 20;

/// The reads that DNS and authorization on other agents depend on.
const NEVER_DELAYED_ROUTES: [&str; 4] =
    ["/v1/internal/acl/resolve", "/v1/internal/acl/rights", "/v1/internal/connect/policy/", "/v1/internal/dns"];

/// The attempts to answer one request within the budget.
#[derive(Default)]
pub(crate) struct ResponseAdmission {
    /// The size of the response that did not fit.
    refused_bytes: usize,
    reserved: Option<Charge>,
}

impl ResponseAdmission {
    /// Charges a response. After `None`, call [`ResponseAdmission::wait_for_memory`] and run the request again.
    pub fn admit(
        &mut self,
        budget: &ResponseBudget,
        request: &Request,
        mut response: Response,
    ) -> Option<(Response, Charge)> {
        if request.delivery == Delivery::InProcess {
            return Some((response, Charge::default()));
        }
        let reserved = self.reserved.take();
        let charge = match budget.try_charge(&mut response.body) {
            Some(charge) => charge,
            None if reserved.is_some() || !may_be_delayed(request) => budget.charge(&mut response.body),
            None => {
                self.refused_bytes = response.body.memory_bytes();
                return None;
            }
        };
        Some((response, charge))
    }

    /// Reserves the memory for the response that did not fit, and keeps a blocking query from blocking again.
    pub async fn wait_for_memory(&mut self, budget: &ResponseBudget, request: &mut Request) -> Result<(), ApiError> {
        self.reserved = Some(reserve(budget, request, self.refused_bytes.min(budget.body_bytes_max())).await?);
        if request.has_parameter("index") || request.has_parameter("hash") {
            request.override_wait(Duration::ZERO);
        }
        Ok(())
    }
}

fn may_be_delayed(request: &Request) -> bool {
    route_of(&request.method, &request.path)
        .is_none_or(|route| route.is_read && !NEVER_DELAYED_ROUTES.contains(&route.pattern))
}

/// Reserves memory for building the response to `request`.
pub(crate) async fn reserve(budget: &ResponseBudget, request: &Request, bytes: usize) -> Result<Charge, ApiError> {
    match request.delivery {
        Delivery::InProcess => Ok(Charge::default()),
        _ => {
            budget
                .reserve(bytes, if request.sender.forwarding_agent().is_some() { FORWARDED_WAIT } else { CLIENT_WAIT })
                .await
        }
    }
}

/// Reads the result of a query that another agent streams. Other streams, which may never end, are unchanged.
pub(crate) async fn buffer_query_result(budget: &ResponseBudget, response: Response) -> Response {
    if response.body.length().is_none() && !response.headers.contains_key(&names::INDEX) {
        return response;
    }
    match budget.collect(response.body, BUFFERED_BYTES_MAX).await {
        Ok(body) => Response { body: Content::Whole(body), ..response },
        Err(error) => error.response(),
    }
}
