//! Benchmarks catalog reads: the health of one service, and the service list.

use std::io;

use crate::http::{run_http_load, send_each_once};
use crate::load::Plan;
use crate::options::{Kind, Options};
use crate::report::Figure;
use crate::subject::{Mode, ProcessUnderTest};
use crate::wire;

/// The report line for the health of one service.
pub const HEALTH: &str = "health/service, 50 instances";
/// The report line for the service list.
pub const SERVICES: &str = "catalog/services, 200 services";

const CLIENTS: usize = 64;
/// The number of instances of each service in the service list.
const INSTANCES_EACH: u64 = 10;

/// Registers `count` instances of a service, each on its own node with a passing check.
///
/// # Errors
/// A registration fails.
pub fn register_instances(subject: &ProcessUnderTest, service: &'static str, count: u64) -> io::Result<()> {
    send_each_once(subject, CLIENTS, count, move |number, request| {
        encode_instance_registration(service, number, request)
    })
}

fn encode_instance_registration(service: &str, number: u64, request: &mut Vec<u8>) {
    let body = format!(
        r#"{{"Node":"{service}-{number:03}","Address":"10.0.{}.{}","NodeMeta":{{"rack":"r{}"}},
        "Service":{{"ID":"{service}-1","Service":"{service}","Tags":["v1","primary"],"Port":{},"Meta":{{"version":"1.2.3"}}}},
        "Check":{{"CheckID":"service:{service}-1","Name":"answers","Status":"passing","ServiceID":"{service}-1","Output":"HTTP GET: 200 OK"}}}}"#,
        number / 250,
        number % 250 + 1,
        number % 4,
        8000 + number,
    );
    wire::encode_put(request, format_args!("/v1/catalog/register"), body.as_bytes());
}

/// Measures reads of one service's health.
pub fn measure_health_reads(options: &Options, kind: Kind) -> io::Result<Vec<Figure>> {
    let subject = ProcessUnderTest::start_and_wait(options, kind, Mode::Quick)?;
    register_instances(&subject, "web", 50)?;
    let outcome = run_http_load(Plan::of(options, CLIENTS), &subject, |_, request| {
        wire::encode_get(request, format_args!("/v1/health/service/web"));
    })?;
    Ok(outcome.without_errors()?.figures(HEALTH))
}

/// Measures reads of the service list.
pub fn measure_service_list_reads(options: &Options, kind: Kind) -> io::Result<Vec<Figure>> {
    let subject = ProcessUnderTest::start_and_wait(options, kind, Mode::Quick)?;
    send_each_once(&subject, CLIENTS, 200 * INSTANCES_EACH, |number, request| {
        encode_instance_registration(
            &format!("service-{:03}", number / INSTANCES_EACH),
            number % INSTANCES_EACH,
            request,
        );
    })?;
    let outcome = run_http_load(Plan::of(options, CLIENTS), &subject, |_, request| {
        wire::encode_get(request, format_args!("/v1/catalog/services"));
    })?;
    Ok(outcome.without_errors()?.figures(SERVICES))
}
