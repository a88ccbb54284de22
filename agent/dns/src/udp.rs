//! DNS over UDP. Several sockets listen on one address, and each socket has its own receive loop.

use std::sync::Arc;

use agent_query_rules::dns::MESSAGE_BYTES_MAX;
use agent_runtime::env::BoxFuture;
use tokio::task::JoinSet;

use super::agent_responder::Responder;
use super::cache::Cache;
use super::recursor::{Recursors, finish_pending_request, try_acquire_query_permit};
use super::respond::{NextStep, Transport};
use super::socket::Socket;

/// The maximum request size, in bytes. Real queries are far smaller; a longer request is treated as malformed.
const REQUEST_BYTES_MAX: usize = 4096;

/// The number of requests to answer before yielding to other tasks.
const REQUESTS_BEFORE_YIELD: usize = 64;

/// Answers incoming requests until the task is dropped.
///
/// The future is boxed so that the request path is [compiled in this crate](agent_runtime::task).
pub(super) fn serve(socket: Socket, responder: Arc<Responder>, recursors: Arc<Recursors>) -> BoxFuture<'static, ()> {
    Box::pin(answer_requests(socket, responder, recursors))
}

async fn answer_requests(socket: Socket, responder: Arc<Responder>, recursors: Arc<Recursors>) {
    let socket = Arc::new(socket);
    let mut request = vec![0; REQUEST_BYTES_MAX];
    let mut reply = Vec::with_capacity(MESSAGE_BYTES_MAX);
    let mut cache = Cache::new();
    // The set is dropped with this task, so no pending query keeps the socket open after shutdown.
    let mut waiting = JoinSet::new();
    loop {
        // `readable` fails only if the runtime is shutting down, which also drops this task. Socket errors come from
        // `try_receive` instead. They refer to earlier datagrams (port unreachable), so keep receiving.
        if socket.readable().await.is_err() {
            continue;
        }
        for _ in 0..REQUESTS_BEFORE_YIELD {
            let Ok((length, asker)) = socket.try_receive(&mut request) else { break };
            let bytes = &request[..length];
            match responder.respond_to_new_request(bytes, Transport::Udp, Some(&mut cache), &mut reply) {
                NextStep::Drop => {}
                NextStep::Send => socket.send(&reply, asker).await,
                next => {
                    match try_acquire_query_permit(&recursors, &responder, &next) {
                        Some(permit) => {
                            while waiting.try_join_next().is_some() {}
                            let socket = socket.clone();
                            let responder = responder.clone();
                            let recursors = recursors.clone();
                            let bytes = bytes.to_vec();
                            let mut reply = reply.clone();
                            waiting.spawn(async move {
                                finish_pending_request(
                                    &recursors,
                                    &responder,
                                    &bytes,
                                    Transport::Udp,
                                    next,
                                    &mut reply,
                                )
                                .await;
                                socket.send(&reply, asker).await;
                                drop(permit);
                            });
                        }
                        // The concurrency limit is reached, so send the fallback response that is already in `reply`.
                        None => socket.send(&reply, asker).await,
                    }
                }
            }
        }
        tokio::task::yield_now().await;
    }
}
