//! A server's loop that sends a request to the leader.

use std::future::ready;

use agent_cluster::rpc::forward::DECLINED_HEADER;
use agent_cluster::rpc::{CallError, HttpHead, RequestHead, TrafficLane};
use agent_core::acl::{Access, Resource};
use agent_core::forwarding::{Attempts, Outcome, Policy, Step, Target};
use agent_http::message::authorize::Authorizer;
use agent_http::message::request::Delivery;
use agent_http::message::{ApiError, Request, Response};
use agent_raft::{Consensus, WriteError};
use agent_runtime::env::BoxFuture;
use tokio::time::{Instant, timeout};

use super::declaration_of;
use crate::ServerApi;

/// Returns a client agent's request unprocessed if this server has no leader, so that the agent can try another server.
pub(crate) async fn decline_without_leader(consensus: Consensus, response: BoxFuture<'static, Response>) -> Response {
    if consensus.wait_for_contact_with_leader().await {
        return response.await;
    }
    let mut declined = ApiError::internal(WriteError::NoLeader).response();
    declined.set_header(DECLINED_HEADER, "true");
    declined
}

impl ServerApi {
    /// Forwards a request to the leader. Returns `None` if no leader is known, or once this server is the leader.
    pub(crate) async fn forward_to_leader(&self, request: &Request) -> Option<Result<Response, ApiError>> {
        self.consensus.leadership().leader?;
        self.serve_at_leader(request, || ready(Some(Ok(None)))).await.transpose()
    }

    /// Forwards a request to the leader while this server's disk accepts no writes. Returns `None` otherwise.
    pub(crate) async fn forward_to_leader_if_disk_faulty(
        &self,
        request: &Request,
    ) -> Option<Result<Response, ApiError>> {
        self.consensus.leader_if_local_disk_is_faulty()?;
        self.forward_to_leader(request).await
    }

    /// Lets the leader check the token of a KV write along with the write, which saves this follower the round trip of
    /// catching up. Returns `None` if the leader has not received the request, or if this server's own state or
    /// configuration would deny it.
    pub(crate) async fn forward_kv_write(&self, request: &mut Request) -> Option<Result<Response, ApiError>> {
        let token = self.access.resolve_cached(&self.store, request.authorizer.token()).ok()?;
        let mut local = Authorizer::new(request.authorizer.token().to_owned());
        local.restrict_to_permissions(Ok(token.clone()));
        if request.has_parameter("recurse") || !local.allows(Access::Write, Resource::Key(request.path_after_route())) {
            return None;
        }
        // The audit log names the token.
        request.authorizer.restrict_to_permissions(Ok(token));
        self.forward_to_leader(request).await
    }

    /// Sends a request to the leader, and follows the leadership through an election. While this server leads, runs
    /// `as_leader` instead, which returns `None` if it could not act as the leader.
    ///
    /// # Errors
    /// No leader was found within the hold time, or the outcome of a write is unknown.
    pub(crate) async fn serve_at_leader<T: From<Response>, F>(
        &self,
        request: &Request,
        as_leader: impl Fn() -> F,
    ) -> Result<T, ApiError>
    where
        F: Future<Output = Option<Result<T, ApiError>>>,
    {
        let consensus = &self.consensus;
        let (needs, _) = declaration_of(request);
        let started = Instant::now();
        // Raft watches the leader, so a call to it needs no timeout.
        let policy = Policy { is_repeatable: needs.is_repeatable, hold: consensus.hold_time(), ..Policy::ONE_ROUND };
        let lane = TrafficLane::for_http_request(needs.urgency, policy, &request.body);
        let mut attempts = Attempts::new(policy);
        let mut held_since = started;
        let mut failure = WriteError::NoLeader;
        loop {
            let leadership = consensus.leadership();
            let remote = consensus.remote_leader();
            let leader =
                remote.as_ref().map(|(leader, _)| leader).or(leadership.leader.as_ref().filter(|_| leadership.is_self));
            let target = leader.map(|leader| Target { address: leader.address, is_alive: true, is_shortcut: false });
            let to = match attempts.next_step(held_since.elapsed(), target.as_slice(), |_| false) {
                Step::Send(attempt) => attempt.to,
                Step::Pause(delay) => {
                    if timeout(delay, consensus.wait_for_leadership_change(&leadership)).await.is_ok() {
                        attempts.record_new_targets();
                    }
                    continue;
                }
                Step::Receive(_) | Step::Fail => return Err(ApiError::internal(failure)),
            };
            let Some((_, lost)) = remote else {
                match as_leader().await {
                    Some(result) => return result,
                    None => attempts.record(to, Outcome::Unprocessed),
                }
                continue;
            };
            let head = self.head_for_leader(request, started);
            let result = tokio::select! {
                biased;
                result = self.servers.forward_http_on_lane(to, lane, &head, request.body.clone()) => result,
                _ = consensus.wait_for_leadership_change(&leadership), if policy.is_repeatable => {
                    Err(CallError::Lost("the leader was replaced".to_owned()))
                }
                () = lost => Err(CallError::Lost("the leader was lost".to_owned())),
            };
            let outcome = match result {
                Ok(response) => return Ok(response.into()),
                Err(CallError::NotSent(_) | CallError::Refused(_)) => Outcome::Unprocessed,
                Err(CallError::Lost(_)) => Outcome::Unknown,
            };
            attempts.record(to, outcome);
            match outcome {
                Outcome::Unknown if !policy.is_repeatable => failure = WriteError::Unknown,
                // The time for which a query has blocked is not time without a leader.
                Outcome::Unknown if may_still_block(request, started) => held_since = Instant::now(),
                _ => {}
            }
        }
    }

    fn head_for_leader<'a>(&'a self, request: &'a Request, started: Instant) -> RequestHead<'a> {
        let mut head = HttpHead::of(request, &self.identity.node_name);
        if request.delivery == Delivery::Streamed {
            head = head.with_flow_control(request, &self.shedding.responses);
        }
        RequestHead::Http(match request.remaining_wait(started.elapsed()) {
            Some(wait) => head.with_wait(wait),
            None => head,
        })
    }
}

fn may_still_block(request: &Request, started: Instant) -> bool {
    request.has_parameter("index") && request.remaining_wait(started.elapsed()).is_none_or(|wait| !wait.is_zero())
}
