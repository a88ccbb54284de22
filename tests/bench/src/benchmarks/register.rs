//! Benchmarks catalog writes, using registrations that each change the catalog.

use std::io;

use crate::benchmarks::key::bytes_written_per_request;
use crate::http::{RequestId, run_http_load};
use crate::load::LoadPlan;
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, ProcessUnderTest};
use crate::report::Figure;
use crate::wire;

/// The report label for registrations.
pub const CATALOG_REGISTER_LABEL: &str = "catalog/register";

const CLIENTS: usize = 64;
/// The number of nodes that each client cycles through, which bounds the data size.
const NODES_PER_CLIENT: u64 = 20;

/// Encodes the registration of a node with a service and a check. The service's port and the check's output change each
/// time the node is registered.
fn encode_registration(turn: RequestId, request: &mut Vec<u8>) {
    let client = turn.client;
    let node = turn.turn % NODES_PER_CLIENT;
    let round = turn.turn / NODES_PER_CLIENT;
    let body = format!(
        r#"{{"Node":"node-{client:03}-{node:03}","Address":"10.1.{client}.{node}",
        "Service":{{"ID":"web-1","Service":"web-{client:03}","Tags":["v1","primary"],"Port":{port}}},
        "Check":{{"CheckID":"service:web-1","Name":"answers","Status":"passing","ServiceID":"web-1","Output":"round {round}"}}}}"#,
        port = 1024 + round % 60_000,
    );
    wire::encode_put(request, format_args!("/v1/catalog/register"), body.as_bytes());
}

/// Measures registrations.
pub fn measure_registrations(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    let outcome =
        run_http_load(LoadPlan::from_options(options, CLIENTS), &subject, encode_registration)?.require_no_errors()?;
    let mut figures = outcome.figures(CATALOG_REGISTER_LABEL);
    figures.push(bytes_written_per_request(CATALOG_REGISTER_LABEL, &outcome));
    Ok(figures)
}
