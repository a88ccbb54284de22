//! The audit log: who sent which request, and its outcome.
//!
//! Requests are recorded where they enter the agent: at the HTTP listener, and at the RPC handlers for forwarded
//! requests. The agent's in-process requests bypass both, so they are not recorded. Each request yields a start event
//! before it runs and a completion event with its status, so a request is recorded even if its client disconnects.

mod caller;
mod event;
pub(crate) mod forward;
mod redact;
mod repair;
mod selection;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use agent_cluster::rpc::HttpHead;
use agent_http::ResponseFuture;
use agent_http::message::{Request, Response};
use agent_node_rules::secret::Secret;
use agent_runtime::env::{BoxFuture, Clock};
use agent_runtime::telemetry::audit_sink::{AuditOutput, AuditSink, encode_audit_event};
use agent_runtime::telemetry::exposition::Gauge;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::http::request::Parts;

use self::event::{Event, RequestDetails};
use crate::{Api, ServerApi};

/// The sinks of an agent's audit log.
pub struct AuditLog {
    sinks: Vec<AuditSink>,
}

impl AuditLog {
    /// Opens the sinks. This function blocks.
    ///
    /// # Errors
    /// A sink cannot be opened. The message names its path.
    pub fn open(outputs: &[AuditOutput], clock: &Arc<dyn Clock>) -> io::Result<AuditLog> {
        let open = |output: &AuditOutput| {
            AuditSink::open(output, Arc::clone(clock)).map_err(|error| match output {
                AuditOutput::File(file) => io::Error::new(error.kind(), format!("{}: {error}", file.path.display())),
                AuditOutput::Stdout => error,
            })
        };
        Ok(AuditLog { sinks: outputs.iter().map(open).collect::<io::Result<_>>()? })
    }

    /// Resolves when the queued events have been written.
    pub async fn flush(&self) {
        for sink in &self.sinks {
            sink.flush().await;
        }
    }

    pub(crate) fn dropped_events_gauge(&self) -> Gauge {
        let dropped: u64 = self.sinks.iter().map(AuditSink::dropped_event_count).sum();
        crate::gauges::unlabeled_gauge("audit.dropped", dropped as f64)
    }
}

/// A request that the audit log records.
pub(crate) struct AuditedRequest {
    log: Arc<AuditLog>,
    token: Secret,
    details: RequestDetails,
}

impl AuditedRequest {
    /// Describes a request from an HTTP client. Returns `None` if the request is not recorded.
    pub(crate) fn from_client(api: &Api, head: &Parts, peer: Option<SocketAddr>) -> Option<Box<AuditedRequest>> {
        let log = api.audit.as_ref()?;
        let mut request = Request::new(head.method.clone(), &head.uri, &head.headers, Bytes::new(), peer).ok()?;
        if !selection::should_audit_client_request(&request) {
            return None;
        }
        let token = caller::client_token(api, &mut request, &head.headers);
        let details = RequestDetails::of(api, request).with_headers(&head.headers);
        Some(Box::new(AuditedRequest { log: Arc::clone(log), token, details }))
    }

    /// Wraps the response future `answer` with audit logging. One event is recorded before the future runs, and another
    /// after it completes.
    pub(crate) fn run_and_record_client_request<'a>(
        self: Box<Self>,
        api: &'a Api,
        answer: ResponseFuture<'a>,
    ) -> ResponseFuture<'a> {
        Box::pin(self.run_and_record(api, answer, hyper::Response::status))
    }

    async fn run_and_record<T>(
        self: Box<Self>,
        api: &Api,
        answer: BoxFuture<'_, T>,
        status_of: fn(&T) -> StatusCode,
    ) -> T {
        // Identify the token before the request runs, because the request may delete the token.
        let auth = caller::identify(api, &self.token.0).await;
        let mut event = Event::start(api.env.uuid(), auth, self.details);
        write(&self.log, api, &mut event);
        let response = answer.await;
        // If the token was unknown before the request, check the cache again, because serving the request may have
        // resolved the token.
        event.complete(status_of(&response), || caller::identify_from_cache(api, &self.token.0));
        write(&self.log, api, &mut event);
        response
    }
}

fn write(log: &AuditLog, api: &Api, event: &mut Event) {
    let now_ms = api.env.clock.wall_ms();
    event.set_time(now_ms);
    let line = encode_audit_event(now_ms, event);
    log.sinks.iter().for_each(|sink| sink.write(&line));
}

/// Calls `serve` with a request from another agent, datacenter, hub or site, and records the request if it is audited.
pub(crate) fn serve_forwarded_request(
    server: &Arc<ServerApi>,
    head: HttpHead<'_>,
    serve: impl FnOnce(HttpHead<'_>) -> BoxFuture<'static, Response>,
) -> BoxFuture<'static, Response> {
    let Some(log) = &server.audit else { return serve(head) };
    let Some(request) =
        head.clone().into_http_request(Bytes::new()).ok().filter(selection::should_audit_forwarded_request)
    else {
        return serve(head);
    };
    let api = Api::Server(Arc::clone(server));
    let token = Secret(head.token.to_owned());
    let audited = Box::new(AuditedRequest { log: Arc::clone(log), token, details: RequestDetails::of(&api, request) });
    let answer = serve(head);
    Box::pin(async move { audited.run_and_record(&api, answer, |response| response.status).await })
}
