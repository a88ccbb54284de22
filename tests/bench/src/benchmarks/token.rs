//! Compares reads that use ACL tokens with the same reads with ACLs disabled.

use std::io;

use super::key::{KEYS_TO_READ, encode_key_read};
use crate::http::{RequestId, run_http_load};
use crate::load::LoadPlan;
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, ProcessUnderTest};
use crate::report::Figure;

/// The report label for reads with ACLs disabled.
pub const ACLS_DISABLED_LABEL: &str = "KV GET, access open";
/// The report label for reads with ACLs enabled. The requests are spread over many different tokens.
pub const READS_WITH_TOKENS_LABEL: &str = "KV GET by a token";

const CLIENTS: usize = 64;
/// The number of tokens in use.
const TOKENS: u64 = 1_000;

/// The secret of the bootstrap token.
const BOOTSTRAP_TOKEN: &str = "5d1f6f60-0000-4000-8000-000000000000";

/// Reads keys with authorized tokens, then restarts the agent with ACLs disabled and reads the same keys.
pub fn measure_reads_with_tokens(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    let settings = format!(
        "primary_datacenter = \"dc1\"\nacl {{\n enabled = true\n default_policy = \"deny\"\n tokens {{\n  master = \"{BOOTSTRAP_TOKEN}\"\n  agent = \"{BOOTSTRAP_TOKEN}\"\n }}\n}}\n"
    );
    subject.configure(options, &settings)?;
    subject.wait_for_response(&format!("/v1/acl/tokens?token={BOOTSTRAP_TOKEN}"), |_| true)?;
    let mut put =
        |path: String, body: &str| subject.caller.put(&format!("{path}?token={BOOTSTRAP_TOKEN}"), body.as_bytes());
    for number in 0..KEYS_TO_READ {
        put(format!("/v1/kv/bench/read/{number:04}"), &"v".repeat(100))?;
    }
    let rules = r#"{"Name": "bench", "Rules": "key_prefix \"bench/\" { policy = \"read\" }"}"#;
    put("/v1/acl/policy".to_owned(), rules)?;
    for number in 0..TOKENS {
        let secret = token_secret(number);
        put("/v1/acl/token".to_owned(), &format!(r#"{{"SecretID": "{secret}", "Policies": [{{"Name": "bench"}}]}}"#))?;
    }
    // Restart the agent, so that this measurement starts on a fresh process, like the later one with ACLs disabled.
    subject.configure(options, &settings)?;
    // Precompute the headers, because the load generator competes with the agent for CPU.
    let headers = (0..TOKENS).map(|number| format!("X-Consul-Token: {}\r\n\r\n", token_secret(number)).into_bytes());
    let headers: &'static [Vec<u8>] = headers.collect::<Vec<_>>().leak();
    let by_token = |turn: RequestId, request: &mut Vec<u8>| {
        encode_key_read(turn, request);
        // Append the token after the other headers.
        request.truncate(request.len() - 2);
        request.extend_from_slice(&headers[turn.pick_index_below(TOKENS) as usize]);
    };
    let mut figures = run_http_load(LoadPlan::from_options(options, CLIENTS), &subject, by_token)?
        .require_no_errors()?
        .figures(READS_WITH_TOKENS_LABEL);
    subject.configure(options, "")?;
    figures.extend(
        run_http_load(LoadPlan::from_options(options, CLIENTS), &subject, encode_key_read)?
            .require_no_errors()?
            .figures(ACLS_DISABLED_LABEL),
    );
    Ok(figures)
}

/// Returns a token's secret. The secrets have different prefixes, as random secrets would.
fn token_secret(number: u64) -> String {
    format!("{:08x}-0000-4000-8000-000000000000", (number + 1).wrapping_mul(0x9e37_79b1) & 0xffff_ffff)
}
