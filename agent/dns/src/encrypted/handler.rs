//! Adapts the agent's DNS answers to hickory-server's handler interface.

use hickory_server::net::runtime::Time;
use hickory_server::proto::op::{Header, HeaderCounts, Message};
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponseBuilder;

use crate::stream::StreamHandler;

/// Answers the requests that hickory-server receives.
pub(super) struct HickoryHandler(pub StreamHandler);

#[async_trait::async_trait]
impl RequestHandler for HickoryHandler {
    async fn handle_request<R: ResponseHandler, T: Time>(&self, request: &Request, mut to: R) -> ResponseInfo {
        let nothing = || ResponseInfo::from(Header { metadata: request.metadata, counts: HeaderCounts::default() });
        let mut reply = Vec::new();
        if !self.0.answer(request.as_slice(), &mut reply).await {
            return nothing();
        }
        let Ok(reply) = Message::from_vec(&reply) else { return nothing() };
        let response = MessageResponseBuilder::new(&request.queries, reply.edns.as_ref()).build(
            reply.metadata,
            &reply.answers,
            &reply.authorities,
            [],
            &reply.additionals,
        );
        // A send error means that the client has disconnected.
        to.send_response(response).await.unwrap_or_else(|_| nothing())
    }
}
