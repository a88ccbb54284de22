//! The in-process transports of the API client.

use agent_api::{Call, Client, Error, RawResponse, Transport};
use agent_cluster::load_shedding::ResponseBudget;
use agent_http::message::response::Content;
use agent_http::message::{ApiError, Response};
use agent_runtime::env::BoxFuture;

use super::InProcessApi;
use crate::response_memory::buffer_query_result;

impl InProcessApi {
    /// A typed client that sends its requests in process.
    pub fn client(&self) -> Client {
        Client::new(self.clone())
    }

    /// A read-only client that uses the agent token, as [`InProcessApi::get_as_agent`] does.
    pub fn agent_client(&self) -> Client {
        Client::new(TransportWithAgentToken(self.clone()))
    }
}

impl Transport for InProcessApi {
    fn send(&self, call: Call) -> BoxFuture<'_, Result<RawResponse, Error>> {
        Box::pin(async { to_raw_response(self.respond(call).await).await })
    }
}

struct TransportWithAgentToken(InProcessApi);

impl Transport for TransportWithAgentToken {
    fn send(&self, call: Call) -> BoxFuture<'_, Result<RawResponse, Error>> {
        Box::pin(async move {
            match call.method {
                "GET" => to_raw_response(self.0.get_as_agent(&call.target()).await).await,
                method => Err(Error::Config(format!("a read-only client cannot send {method} requests"))),
            }
        })
    }
}

async fn to_raw_response(result: Result<Response, ApiError>) -> Result<RawResponse, Error> {
    let response = result.unwrap_or_else(|error| error.response());
    let response = buffer_query_result(&ResponseBudget::default(), response).await;
    match response.body {
        Content::Whole(body) => Ok(RawResponse { status: response.status.as_u16(), headers: response.headers, body }),
        Content::Stream(_) => {
            Err(Error::Decode("the agent's internal API client cannot read streamed responses".to_owned()))
        }
    }
}
