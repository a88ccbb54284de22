//! Exposed paths: a plaintext listener that forwards only the listed paths, for health checks and metrics scrapers.

use std::sync::Arc;

use agent_compat::host_port::join_host_port;
use agent_mesh_rules::routing::{ExposedPath, InboundSettings};
use hyper::header::{CONNECTION, UPGRADE};
use hyper::{Request, Response, StatusCode};

use crate::Context;
use crate::http::{Body, PREFIX_HEADER, remove_header, remove_identity_headers, text_response};
use crate::inbound::{LocalService, PlaintextConnector};

/// Handles the requests of one plaintext listener, and forwards only those for its exposed paths.
pub(crate) struct ExposedPathsHandler {
    pub paths: Vec<ExposedPath>,
    /// The host of the local service.
    pub host: String,
    service: String,
    /// The local service address for each entry of `paths`.
    targets: Vec<LocalService>,
}

impl ExposedPathsHandler {
    pub fn new(context: &Context, host: &str, paths: Vec<ExposedPath>) -> ExposedPathsHandler {
        let target = |path: &ExposedPath| {
            let address = PlaintextConnector(context.host.env.clone(), join_host_port(host, path.local_port));
            let config = InboundSettings { protocol: Some(path.protocol), ..InboundSettings::default() };
            LocalService::new(Arc::new(address), config)
        };
        let targets = paths.iter().map(target).collect();
        ExposedPathsHandler { paths, host: host.to_owned(), service: context.service.clone(), targets }
    }

    pub async fn send(&self, request: Request<Body>) -> Response<Body> {
        let (mut head, body) = request.into_parts();
        let Some(index) = self.paths.iter().position(|exposed| exposed.path == head.uri.path()) else {
            return text_response(StatusCode::NOT_FOUND, "this path is not exposed");
        };
        remove_identity_headers(&mut head.headers);
        remove_header(&mut head.headers, PREFIX_HEADER);
        // Prevent protocol upgrades, because an upgraded connection could reach paths that are not exposed.
        head.headers.remove(UPGRADE);
        head.headers.remove(CONNECTION);
        let target = &self.targets[index];
        target.send(&self.service, &target.config, head, body).await
    }
}
