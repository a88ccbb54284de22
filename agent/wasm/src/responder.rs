//! Supports `lictor plugin test`: answers plugins' HTTP requests inside this process, instead of sending them.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, Response};
use wasmtime_wasi_http::{Error, ForbiddenHeaderFilter, RequestOptions, WasiBody, WasiHttpHooks};

use crate::http::{is_reserved_header, keep_last_host_header};

/// The maximum size of a request body, in bytes.
const BODY_BYTES_MAX: usize = 4 << 20;

/// Answers all HTTP requests of plugins, in place of real servers. See [`crate::Host::set_http_responder`].
pub trait HttpResponder: Send + Sync {
    /// Returns the response to a request, or `None` to refuse the connection.
    fn respond(&self, request: &Request<Bytes>) -> Option<Response<Bytes>>;
}

/// Passes a plugin's HTTP requests to an `HttpResponder`, instead of sending them over the network.
pub(crate) struct ResponderHooks(pub(crate) Arc<dyn HttpResponder>);

type ConnectionFuture = Box<dyn Future<Output = Result<(), Error>> + Send>;

impl WasiHttpHooks for ResponderHooks {
    fn forbidden_header_filter(&mut self) -> ForbiddenHeaderFilter {
        Arc::new(is_reserved_header)
    }

    fn send_request(
        &mut self,
        mut request: Request<WasiBody>,
        _: Option<RequestOptions>,
        _: ConnectionFuture,
    ) -> Box<dyn Future<Output = Result<(Response<WasiBody>, ConnectionFuture), Error>> + Send> {
        keep_last_host_header(&mut request);
        Box::new(respond_to_request(Arc::clone(&self.0), request))
    }
}

async fn respond_to_request(
    responder: Arc<dyn HttpResponder>,
    request: Request<WasiBody>,
) -> Result<(Response<WasiBody>, ConnectionFuture), Error> {
    let (head, body) = request.into_parts();
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await.map_err(|_| Error::HttpRequestBodySize(None))?;
    let response = responder.respond(&Request::from_parts(head, body.to_bytes())).ok_or(Error::ConnectionRefused)?;
    let response = response.map(|body| Full::new(body).map_err(Error::from).boxed_unsync());
    Ok((response, Box::new(std::future::ready(Ok(())))))
}
