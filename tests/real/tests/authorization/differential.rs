//! lictor allows nothing that Consul 1.8.7 denies, and returns no record that Consul filters out.

use std::collections::BTreeSet;

use real::agent::Binary;
use real::http::Response;

use super::case::{AgentPair, Case, seeds};

/// Returns whether a response is an ACL denial. Transactions report a denial with 409, and some Consul endpoints with
/// 500.
fn is_denied(response: &Response) -> bool {
    response.status == 403 || response.text().contains("Permission denied")
}

/// The markers or key names in a response.
fn returned_markers(case: &Case, response: &Response) -> BTreeSet<String> {
    if case.request.contains("?keys") {
        return serde_json::from_slice(&response.body).unwrap_or_default();
    }
    let body = response.text();
    case.markers.iter().map(|marker| marker.number.clone()).filter(|number| body.contains(number)).collect()
}

#[test]
fn lictor_allows_nothing_that_consul_denies() {
    let [lictor, consul] = [Binary::Lictor, Binary::Consul].map(AgentPair::start);
    let (mut differences, mut both_deny, mut both_allow, mut stricter) = (Vec::new(), 0, 0, 0);
    let seeds = seeds(400);
    for case in seeds.clone().map(Case::new) {
        let (_, caller, request) = lictor.prepare(&case);
        let ours = caller.call(&request);
        let (root, caller, request) = consul.prepare(&case);
        // Send the request to Consul's `catalog/node-services` endpoint instead, which matches service rules against
        // service names. In Consul 1.8.7, `catalog/node` matches the rules against service IDs.
        let request = request.replace("catalog/node/", "catalog/node-services/");
        let theirs = caller.call(&request);
        // If Consul omits a record even for a management token, the omission is not caused by ACLs.
        let extra = &returned_markers(&case, &ours) - &returned_markers(&case, &theirs);
        let is_filtered = theirs.status < 405
            && !extra.is_empty()
            && !extra.is_disjoint(&returned_markers(&case, &root.call(&request)));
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
    let (count, looser) = (seeds.count(), differences.len());
    println!(
        "{count} cases: both allow {both_allow}, both deny {both_deny}, only lictor denies {stricter}, only Consul denies {looser}"
    );
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
    assert!(both_allow.min(both_deny) >= count / 10, "the cases are too one-sided for the run to mean anything");
}
