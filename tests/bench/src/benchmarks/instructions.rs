//! Counts the instructions of a request with callgrind. Unlike rates, the counts repeat on a busy machine.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use real::address::unique_address;

use super::{catalog, key, mesh_http};
use crate::http::{RequestId, send_each_once};
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest, Role, data_folder};
use crate::report::{Figure, Metric};
use crate::wire;

/// The instructions that all of the agent's threads execute in user space, per request.
pub const INSTRUCTIONS: Metric = Metric { name: "instructions", unit: "each" };
/// The report label for the health of a small service.
pub const SMALL_SERVICE_HEALTH_LABEL: &str = "health/service, 3 instances";

const REQUESTS: u64 = 4_000;
const WARM_UP_REQUESTS: u64 = 1_000;

/// Measures four kinds of requests from one client. Keeps each profile for `callgrind_annotate`.
pub fn measure_instructions(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    if Command::new("valgrind").arg("--version").output().is_err() {
        eprintln!("bench: install valgrind to count instructions");
        return Ok(Vec::new());
    }
    let profile = data_folder()?.join(if options.is_baseline { "callgrind.baseline" } else { "callgrind.lictor" });
    let output = format!("--callgrind-out-file={}", profile.display());
    let wrapper = ["valgrind", "--quiet", "--tool=callgrind", &output];
    let role = Role::AloneWithArgs(vec!["-hcl=connect { sidecars = true }".to_owned()]);
    let address = unique_address();
    let mode = LaunchMode::Durable;
    let mut agent = ProcessUnderTest::start_with_address_and_role(address, role, &wrapper, options, kind, mode)?;
    agent.wait_for_leadership()?;
    key::populate_keys_to_read(&mut agent)?;
    catalog::register_instances(&agent, "till", 3)?;

    let mut counter = InstructionCounter { process: agent.id(), profile: &profile, figures: Vec::new() };
    counter.measure(key::KV_GET_LABEL, &agent, key::encode_key_read)?;
    counter.measure(SMALL_SERVICE_HEALTH_LABEL, &agent, |_, request| {
        wire::encode_get(request, format_args!("/v1/health/service/till"));
    })?;
    counter.measure(key::SINGLE_CLIENT_PUT_LABEL, &agent, |turn, request| {
        key::encode_key_write(turn, WARM_UP_REQUESTS, request);
    })?;
    let proxies = mesh_http::start_proxies(&mut agent)?;
    counter.measure(mesh_http::ROUTED_HTTP_LABEL, &proxies, mesh_http::encode_routed_request)?;
    Ok(counter.figures)
}

struct InstructionCounter<'a> {
    process: u32,
    profile: &'a Path,
    figures: Vec<Figure>,
}

impl InstructionCounter<'_> {
    fn measure(
        &mut self,
        line: &'static str,
        target: &impl LoadTarget,
        encode: fn(RequestId, &mut Vec<u8>),
    ) -> io::Result<()> {
        let send = |first: u64, count: u64| {
            send_each_once(target, 1, count, move |number, request| {
                encode(RequestId { client: 0, turn: first + number }, request);
            })
        };
        send(0, WARM_UP_REQUESTS)?;
        self.control("zero")?;
        send(WARM_UP_REQUESTS, REQUESTS)?;
        self.control("dump")?;
        // callgrind numbers its dumps from 1.
        let path = format!("{}.{}", self.profile.display(), self.figures.len() + 1);
        let total: Option<f64> =
            fs::read_to_string(&path)?.lines().find_map(|line| line.strip_prefix("totals: ")?.parse().ok());
        let total = total.ok_or_else(|| io::Error::other(format!("{path} has no total")))?;
        self.figures.push(Figure { line, metric: INSTRUCTIONS, value: total / REQUESTS as f64 });
        Ok(())
    }

    /// Runs a callgrind command.
    fn control(&self, command: &str) -> io::Result<()> {
        let process = format!("--pid={}", self.process);
        let output = Command::new("vgdb").args([&process, command]).output()?;
        match output.status.success() {
            true => Ok(()),
            false => Err(io::Error::other(format!("vgdb {command}: {}", String::from_utf8_lossy(&output.stderr)))),
        }
    }
}
