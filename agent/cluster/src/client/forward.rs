//! A client agent's loop that sends a request to the servers.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use agent_core::client::server_list::Input;
use agent_core::forwarding::{Attempt, Attempts, Outcome, Policy, SlowServer, Step, is_retryable_request};
use agent_core::migration::CLIENT_WAITS_MESSAGE;
use agent_raft::ReadError;
use agent_runtime::silence;
use agent_runtime::telemetry::Counter;
use tokio::time::{Instant, timeout};

use super::{ImportGate, Servers};
use crate::rpc::CallError;

/// Why a forwarded request got no response.
///
/// The messages of errors that Consul also has match Consul's, because clients match on their text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// No server is known.
    #[error("No known Consul servers")]
    NoServers,
    /// No server was reachable, so the request was not processed.
    #[error("rpc error getting client: failed to get conn: {0}")]
    Unreachable(String),
    /// A server may have processed the request.
    #[error("rpc error making call: {0}")]
    Unknown(String),
    /// The servers that responded have no leader. Holds a server's message.
    #[error("{0}")]
    NoLeader(String),
    /// This agent replaces a Consul client, and does not use servers that lack Consul's data.
    #[error("{CLIENT_WAITS_MESSAGE}")]
    AwaitsImport,
}

impl ForwardError {
    /// Converts the error of a failed call. Pass true for `reads` if executing the call twice is harmless, as for a
    /// read.
    ///
    /// The result is `Unreachable`, which permits a retry, if the server did not process the call or if `reads` is
    /// true. Otherwise the result is `Unknown`, because the server may already have processed the call.
    pub fn from_call_error(error: CallError, reads: bool) -> ForwardError {
        let (may_be_done, why) = match error {
            CallError::NotSent(why) | CallError::Refused(why) => (false, why),
            CallError::Lost(why) => (true, why),
        };
        match is_retryable_request(may_be_done, reads) {
            true => ForwardError::Unreachable(why),
            false => ForwardError::Unknown(why),
        }
    }
}

/// Why one server has not served a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttemptError {
    /// The call failed.
    Call(CallError),
    /// The server has no leader, and has returned the request unprocessed.
    Declined,
    /// The server has tried the request, and has failed with this message for lack of a leader.
    NoLeader(String),
    /// The server lacks Consul's data.
    AwaitsImport,
}

impl From<CallError> for AttemptError {
    fn from(error: CallError) -> AttemptError {
        AttemptError::Call(error)
    }
}

impl Servers {
    /// Sends a request as [`Servers::forward`] does, if only a failed call counts as a server's failure.
    ///
    /// # Errors
    /// No server has responded.
    pub async fn call_with_retries<T, F>(
        self: &Arc<Self>,
        policy: Policy,
        call: impl Fn(SocketAddr) -> F,
    ) -> Result<T, ForwardError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let call = &call;
        self.forward(policy, ImportGate::Wait, |attempt| async move { Ok(call(attempt.to).await?) }).await
    }

    /// Runs `call` against the servers until one has served the request.
    ///
    /// # Errors
    /// No server has served the request, and `policy` allows no further attempt.
    pub async fn forward<T, F>(
        self: &Arc<Self>,
        policy: Policy,
        gate: ImportGate,
        call: impl Fn(Attempt) -> F,
    ) -> Result<T, ForwardError>
    where
        F: Future<Output = Result<T, AttemptError>>,
    {
        self.metrics.increment(Counter::Rpc);
        let mut shortcut = policy.needs_leader.then(|| self.shortcut_to_leader(policy.is_repeatable)).flatten();
        let started = Instant::now();
        let mut attempts = Attempts::new(policy);
        let mut failure = ForwardError::NoServers;
        let mut running = Vec::new();
        loop {
            let seen = self.happened.changed.get();
            let targets = self.server_list().targets(shortcut);
            match attempts.next_step(started.elapsed(), &targets, |server| self.pool.has_recent_handshake(server)) {
                Step::Send(attempt) => {
                    self.compare_if_slow(attempt.to);
                    running.push((attempt.to, Box::pin(self.run_attempt(attempt, gate, call(attempt)))));
                }
                Step::Receive(slow_server) => match self.first_to_finish(&mut running, slow_server).await {
                    (server, None) => {
                        attempts.record(server, Outcome::Slow);
                        if !slow_server.races() {
                            self.mark_failed(server);
                        }
                    }
                    (server, Some(Ok(response))) => {
                        if shortcut == Some(server) {
                            self.update_server_list(Input::Responded(server));
                        }
                        running.iter().take_while(|(other, _)| *other != server).for_each(|(overtaken, _)| {
                            self.mark_failed(*overtaken);
                        });
                        return Ok(response);
                    }
                    (_, Some(Err(AttemptError::AwaitsImport))) => {
                        failure = ForwardError::AwaitsImport;
                        break;
                    }
                    (server, Some(Err(error))) => {
                        tracing::debug!(%server, ?error, "RPC failed to server");
                        running.retain(|(other, _)| *other != server);
                        shortcut = None;
                        self.mark_failed(server);
                        attempts.record(server, record_failure(&mut failure, error, policy));
                    }
                },
                Step::Pause(delay) => {
                    if timeout(delay, self.happened.changed.wait_for_change(seen)).await.is_ok() {
                        attempts.record_new_targets();
                    }
                }
                Step::Fail => break,
            }
        }
        self.metrics.increment(Counter::RpcFailed);
        if !matches!(failure, ForwardError::NoLeader(_)) {
            self.happened.unanswered.increment();
        }
        Err(failure)
    }

    /// Returns the server and the result of the first attempt to finish, or only the latest server once that is slow.
    async fn first_to_finish<F: Future>(
        &self,
        running: &mut [(SocketAddr, Pin<Box<F>>)],
        slow_server: SlowServer,
    ) -> (SocketAddr, Option<F::Output>) {
        let latest = running.last().expect("an attempt is running").0;
        // Each poll reaches every attempt, so that all report their progress.
        let first = poll_fn(|context| {
            let finished = running.iter_mut().find_map(|(server, attempt)| match attempt.as_mut().poll(context) {
                Poll::Ready(result) => Some((*server, Some(result))),
                Poll::Pending => None,
            });
            finished.map_or(Poll::Pending, Poll::Ready)
        });
        let finished = match slow_server {
            SlowServer::Await => Some(first.await),
            SlowServer::AvoidAfterSilence(limit) | SlowServer::RaceAfterSilence(limit) => {
                silence::timeout(limit, first).await.ok()
            }
            SlowServer::RaceAllAfterRoundTripAnd(delay) => {
                timeout(self.pool.round_trip(latest).unwrap_or_default() + delay, first).await.ok()
            }
        };
        finished.unwrap_or((latest, None))
    }

    /// Runs one call against one server, outside [`Servers::forward`]. For a caller that must know of each failure.
    pub(super) async fn call_server<T>(
        &self,
        to: SocketAddr,
        silence_timeout: Option<Duration>,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let attempt = Attempt { to, silence_timeout, may_decline: false };
        self.run_attempt(attempt, ImportGate::Wait, async { Ok(call.await?) }).await.map_err(|error| match error {
            AttemptError::Call(error) => error,
            _ => CallError::NotSent(CLIENT_WAITS_MESSAGE.to_owned()),
        })
    }

    /// Waits for one server's response, until the call has been silent for too long, or the server is no longer alive.
    async fn run_attempt<T>(
        &self,
        attempt: Attempt,
        gate: ImportGate,
        call: impl Future<Output = Result<T, AttemptError>>,
    ) -> Result<T, AttemptError> {
        if self.must_wait_for_import(attempt.to, gate).await? {
            return Err(AttemptError::AwaitsImport);
        }
        let lost = |why: &str| Err(CallError::Lost(why.to_owned()).into());
        tokio::select! {
            biased;
            answer = silence::timeout(attempt.silence_timeout.unwrap_or(Duration::MAX), call) => {
                answer.unwrap_or_else(|_| lost("timed out waiting for the server"))
            }
            () = self.wait_until_server_not_alive(attempt.to) => lost("the server left the cluster or failed"),
        }
    }

    /// Resolves when gossip stops listing the server at `address` as alive. If the server is not alive at the time of
    /// the call, the future never resolves.
    async fn wait_until_server_not_alive(&self, address: SocketAddr) {
        let mut seen = self.happened.changed.get();
        if !self.server_list().is_alive(address) {
            std::future::pending::<()>().await;
        }
        while self.server_list().is_alive(address) {
            seen = self.happened.changed.wait_for_change(seen).await;
        }
    }
}

/// Updates the error that the request will report. That no leader exists says more than that another server is down.
fn record_failure(failure: &mut ForwardError, error: AttemptError, policy: Policy) -> Outcome {
    let (outcome, error) = match error {
        AttemptError::Call(error @ CallError::Lost(_)) => {
            (Outcome::Unknown, ForwardError::from_call_error(error, policy.is_repeatable))
        }
        AttemptError::Call(error) => (Outcome::Unprocessed, ForwardError::from_call_error(error, true)),
        AttemptError::Declined => (Outcome::Declined, ForwardError::NoLeader(ReadError::NoLeader.to_string())),
        AttemptError::NoLeader(message) => (Outcome::NoLeader, ForwardError::NoLeader(message)),
        AttemptError::AwaitsImport => (Outcome::Unprocessed, ForwardError::AwaitsImport),
    };
    if !matches!((&*failure, &error), (ForwardError::NoLeader(_), ForwardError::Unreachable(_))) {
        *failure = error;
    }
    outcome
}
