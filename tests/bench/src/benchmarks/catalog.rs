//! Benchmarks catalog reads: the health of one service, and the service list.

use std::io;

use crate::http::{run_http_load, send_each_once};
use crate::load::LoadPlan;
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, ProcessUnderTest};
use crate::report::Figure;
use crate::wire;

/// The report label for the health of one service.
pub const SERVICE_HEALTH_LABEL: &str = "health/service, 50 instances";
/// The report label for reading the service list.
pub const SERVICE_LIST_LABEL: &str = "catalog/services, 200 services";

const CLIENTS: usize = 64;
/// The number of instances of each service in the service list.
const INSTANCES_PER_SERVICE: u64 = 10;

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
pub fn measure_health_reads(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    register_instances(&subject, "web", 50)?;
    let outcome = run_http_load(LoadPlan::from_options(options, CLIENTS), &subject, |_, request| {
        wire::encode_get(request, format_args!("/v1/health/service/web"));
    })?;
    Ok(outcome.require_no_errors()?.figures(SERVICE_HEALTH_LABEL))
}

/// Measures reads of the service list.
pub fn measure_service_list_reads(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    send_each_once(&subject, CLIENTS, 200 * INSTANCES_PER_SERVICE, |number, request| {
        encode_instance_registration(
            &format!("service-{:03}", number / INSTANCES_PER_SERVICE),
            number % INSTANCES_PER_SERVICE,
            request,
        );
    })?;
    let outcome = run_http_load(LoadPlan::from_options(options, CLIENTS), &subject, |_, request| {
        wire::encode_get(request, format_args!("/v1/catalog/services"));
    })?;
    Ok(outcome.require_no_errors()?.figures(SERVICE_LIST_LABEL))
}
