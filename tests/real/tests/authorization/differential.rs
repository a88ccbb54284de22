//! lictor allows nothing that Consul 1.8.7 denies, and returns no record that Consul filters out.

use std::collections::BTreeSet;

use real::agent::Binary;
use real::http::Response;

use super::case::{AgentPair, Case, seeds_to_run};

/// Returns whether a response is an ACL denial. Transactions report a denial with 409, and some Consul endpoints with
/// 500.
fn is_denied(response: &Response) -> bool {
    response.status == 403 || response.text().contains("Permission denied")
}

/// Identifies the records in a response by the unique numbers embedded in them. For a `?keys` request, returns the key
/// names instead.
fn markers_in_response(case: &Case, response: &Response) -> BTreeSet<String> {
    if case.request.contains("?keys") {
        return serde_json::from_slice(&response.body).unwrap_or_default();
    }
    let body = response.text();
    case.markers.iter().map(|marker| marker.number.clone()).filter(|number| body.contains(number)).collect()
}

#[test]
fn lictor_allows_nothing_that_consul_denies() {
    let [lictor, consul] = [Binary::Lictor, Binary::Consul].map(AgentPair::start);
    let mut differences = Vec::new();
    let mut both_deny = 0;
    let mut both_allow = 0;
    let mut stricter = 0;
    let seeds = seeds_to_run(400);
    for case in seeds.clone().map(Case::new) {
        let (_, caller, request) = lictor.set_up_case(&case);
        let ours = caller.call(&request);
        let (root, caller, request) = consul.set_up_case(&case);
        // Send the request to Consul's `catalog/node-services` endpoint instead, which matches service rules against
        // service names. In Consul 1.8.7, `catalog/node` matches the rules against service IDs.
        let request = request.replace("catalog/node/", "catalog/node-services/");
        let theirs = caller.call(&request);
        // `extra` holds the records that only lictor returned. Consul may have omitted them for a reason other than
        // ACLs. To find out, repeat the request to Consul with a management token.
        let extra = &markers_in_response(&case, &ours) - &markers_in_response(&case, &theirs);
        let is_filtered = theirs.status < 405
            && !extra.is_empty()
            && !extra.is_disjoint(&markers_in_response(&case, &root.call(&request)));
        if ours.status == 200 && is_denied(&theirs) || is_filtered {
            differences.push(format!(
                "{case}\nlictor: {} {}\nConsul: {} {}",
                ours.status,
                ours.text(),
                theirs.status,
                theirs.text()
            ));
        }
        both_deny += usize::from(is_denied(&ours) && is_denied(&theirs));
        both_allow += usize::from(ours.status == 200 && theirs.status == 200);
        stricter += usize::from(is_denied(&ours) && theirs.status == 200);
    }
    let count = seeds.count();
    let looser = differences.len();
    println!(
        "{count} cases: both allow {both_allow}, both deny {both_deny}, only lictor denies {stricter}, only Consul denies {looser}"
    );
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
    assert!(both_allow.min(both_deny) >= count / 10, "the cases are too one-sided for the run to mean anything");
}
