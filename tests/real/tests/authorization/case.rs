//! Generates test cases from a seed, and sets them up on an agent. Each case consists of a policy, an initial state and
//! a request.
//!
//! Every record of the state carries a unique number, its marker, so that the record can be found in any response.

use std::ops::Range;
use std::{env, fmt};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use real::agent::{Agent, Binary};
use serde_json::{Value, json};

use super::api::{Api, json_str_or_empty, start_default_deny_server};
use super::policy::{KEY_PREFIXES, KEYS, NODES, Policy, SERVICES, pick};

const SERVICE_IDS: &[&str] = &["s1", "s2", "s3", "web"];
const CHECK_IDS: &[&str] = &["c1", "c2", "c3", "c4"];

/// Returns the seeds to run. The environment variable `CASES` is their count, and `SEED` is the first seed.
pub fn seeds_to_run(default_count: u64) -> Range<u64> {
    let number = |name| env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let first = number("SEED").unwrap_or(0);
    first..first + number("CASES").unwrap_or(default_count)
}

/// The part of the API that a case uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ApiFamily {
    Catalog,
    Agent,
    Keys,
    Queries,
    Mesh,
    Other,
}

/// A unique number embedded in a record, so that a test can detect the record in any response. `kind` and `name`
/// identify the ACL resource that controls read access to the record.
pub struct UniqueMarker {
    pub number: String,
    pub kind: &'static str,
    pub name: &'static str,
}

pub struct Case {
    seed: u64,
    random: StdRng,
    pub family: ApiFamily,
    pub default_allow: bool,
    pub policy: Policy,
    /// The setup requests, which create the records that exist before the request under test.
    state: Vec<String>,
    pub markers: Vec<UniqueMarker>,
    /// The request under test. `$ID` is replaced by the ID in the response to the last setup request.
    pub request: String,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Case { seed, default_allow, policy, state, request, .. } = self;
        write!(
            f,
            "SEED={seed} CASES=1, default allow: {default_allow}\n{}{}\n>>> {request}",
            policy.text,
            state.join("\n")
        )
    }
}

impl Case {
    pub fn new(seed: u64) -> Case {
        use ApiFamily::{Agent, Catalog, Keys, Mesh, Other, Queries};
        let mut random = StdRng::seed_from_u64(seed);
        let family =
            pick(&mut random, &[&[Catalog; 8][..], &[Agent; 4], &[Keys; 3], &[Queries, Mesh, Mesh, Other]].concat());
        let policy = Policy::random(&mut random);
        let default_allow = random.random_bool(0.25);
        let mut case = Case {
            seed,
            random,
            family,
            default_allow,
            policy,
            state: Vec::new(),
            markers: Vec::new(),
            request: String::new(),
        };
        let requests = match family {
            Catalog => case.generate_catalog_requests(),
            Agent => case.generate_agent_requests(),
            Keys => case.generate_kv_requests(),
            Queries => case.generate_prepared_query_requests(),
            Mesh => case.generate_mesh_requests(),
            Other => case.generate_miscellaneous_requests(),
        };
        case.request = requests[case.random.random_range(..requests.len())].clone();
        case
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        pick(&mut self.random, items)
    }

    fn new_unique_marker(&mut self, kind: &'static str, name: &'static str) -> String {
        let number = format!("77{:08}{:02}", self.seed % 100_000_000, self.markers.len());
        self.markers.push(UniqueMarker { number: number.clone(), kind, name });
        number
    }

    /// Generates a service, which is sometimes a proxy. The service's name goes into the field `name_field`, because
    /// the catalog API and the agent API use different fields for the name.
    fn generate_service(&mut self, name_field: &str, id: &str, name: &'static str) -> Value {
        let mut service =
            json!({"ID": id, name_field: name, "Port": 80, "Tags": [self.new_unique_marker("service", name)]});
        if self.random.random_bool(0.5) {
            service["Kind"] = "connect-proxy".into();
            service["Proxy"] = json!({"DestinationServiceName": self.pick(SERVICES)});
        }
        service
    }

    fn random_service(&mut self, name_field: &str) -> Value {
        let id = self.pick(&[SERVICE_IDS, &[""]].concat());
        let name = self.pick(SERVICES);
        self.generate_service(name_field, id, name)
    }

    fn random_check(&mut self, node: &str) -> Value {
        let id = self.pick(CHECK_IDS);
        let service = self.pick(&["", "s1", "s2", "s3"]);
        // Always set `ServiceName`. In a transaction, Consul 1.8.7 authorizes a check only by this field, and treats a
        // missing value as "".
        json!({"Node": node, "CheckID": self.pick(&[id, id, ""]), "Name": id, "ServiceID": service,
            "ServiceName": self.pick(SERVICES), "Status": "critical"})
    }

    fn random_node(&mut self) -> Value {
        let id = self.pick(&[None, Some("n1"), Some("n2"), Some("n3")]).map(node_id).unwrap_or_default();
        json!({"Node": self.pick(NODES), "ID": id, "Address": "10.0.0.9"})
    }

    fn generate_catalog_requests(&mut self) -> Vec<String> {
        for node in ["n1", "n2"] {
            let meta = json!({"m": self.new_unique_marker("node", node)});
            let own = json!({"CheckID": "c3", "Name": "c3", "Status": "passing", "Notes": self.new_unique_marker("node", node)});
            for (id, check) in [("s1", "c1"), ("s2", "c2")] {
                let name = self.pick(SERVICES);
                let check = json!({"CheckID": check, "Name": check, "ServiceID": id, "Status": "passing", "Notes": self.new_unique_marker("service", name)});
                let service = self.generate_service("Service", id, name);
                let body = json!({"Node": node, "ID": node_id(node), "Address": "10.0.0.1", "NodeMeta": meta,
                    "Service": service, "Checks": [check, own]});
                self.state.push(format!("PUT catalog/register {body}"));
            }
        }
        let session =
            json!({"Node": "n2", "Name": self.new_unique_marker("session", "n2"), "Checks": [], "NodeChecks": []});
        self.state.push(format!("PUT session/create {session}"));
        match self.random.random_range(0..10) {
            0..3 => self.generate_catalog_reads(),
            3..6 => vec![self.random_registration()],
            6..8 => {
                let ops: Value = (0..self.pick(&[1, 1, 2, 3])).map(|_| self.random_catalog_txn_operation()).collect();
                vec![format!("PUT txn {ops}")]
            }
            _ => {
                let node = self.pick(NODES);
                let service = self.pick(&["", "", "s1", "s3"]);
                let check = self.pick(&["", "c2", "c3", "c4"]);
                let removal =
                    format!("PUT catalog/deregister {}", json!({"Node": node, "ServiceID": service, "CheckID": check}));
                let create = format!("PUT session/create {}", json!({"Node": node, "Checks": [], "NodeChecks": []}));
                [vec![removal; 4], vec![create, "PUT session/destroy/$ID".into(), "PUT session/renew/$ID".into()]]
                    .concat()
            }
        }
    }

    fn generate_catalog_reads(&mut self) -> Vec<String> {
        let node = self.pick(NODES);
        let service = self.pick(SERVICES);
        let lists = [
            "catalog/nodes",
            "catalog/services",
            "health/state/any",
            "session/list",
            "session/info/$ID",
            "internal/ui/overview",
        ];
        let of_node = ["catalog/node", "catalog/node-services", "health/node", "session/node"];
        let of_service = [
            "catalog/service",
            "catalog/connect",
            "health/service",
            "health/connect",
            "health/checks",
            "internal/ui/service",
        ];
        let mut reads = lists.map(|path| format!("GET {path}")).to_vec();
        reads.extend(of_node.map(|path| format!("GET {path}/{node}")));
        reads.extend(of_service.map(|path| format!("GET {path}/{service}")));
        reads.push(format!("GET catalog/node/{}", node_id(node)));
        reads
    }

    fn random_registration(&mut self) -> String {
        let mut body = self.random_node();
        body["SkipNodeUpdate"] = self.random.random_bool(0.75).into();
        if self.random.random_bool(0.6) {
            body["Service"] = self.random_service("Service");
        }
        if self.random.random_bool(0.5) {
            body["Check"] = self.random_check(json_str_or_empty(&body["Node"]));
        }
        format!("PUT catalog/register {body}")
    }

    fn random_catalog_txn_operation(&mut self) -> Value {
        let verb = self.pick(&["set", "set", "delete", "get", "cas"]);
        let node = self.pick(NODES);
        match self.random.random_range(0..5) {
            0 => json!({"Node": {"Verb": verb, "Node": self.random_node()}}),
            1 | 2 => json!({"Service": {"Verb": verb, "Node": node, "Service": self.random_service("Service")}}),
            _ => json!({"Check": {"Verb": verb, "Check": self.random_check(node)}}),
        }
    }

    fn generate_agent_requests(&mut self) -> Vec<String> {
        for (id, check) in [("s1", "c1"), ("s2", "c2")] {
            let name = self.pick(SERVICES);
            let mut service = self.generate_service("Name", id, name);
            service["Check"] = json!({"CheckID": check, "TTL": "1h", "Status": "passing", "Notes": self.new_unique_marker("service", name)});
            self.state.push(format!("PUT agent/service/register {service}"));
        }
        let own =
            json!({"Name": "c3", "TTL": "1h", "Status": "passing", "Notes": self.new_unique_marker("node", "agent")});
        self.state.push(format!("PUT agent/check/register {own}"));
        let id = self.pick(SERVICE_IDS);
        let check = self.pick(CHECK_IDS);
        let mut service = self.random_service("Name");
        if self.random.random_bool(0.5) {
            service["Check"] = json!({"CheckID": check, "TTL": "1h"});
        }
        let new_check = json!({"Name": check, "TTL": "1h", "ServiceID": self.pick(&["", "s1", "s2"])});
        let others = vec![
            format!("PUT agent/service/deregister/{id}"),
            format!("PUT agent/service/maintenance/{id}?enable=true"),
            format!("PUT agent/check/deregister/{check}"),
            format!("PUT agent/check/fail/{check}"),
            "PUT agent/maintenance?enable=true".to_owned(),
            "GET agent/services".to_owned(),
            "GET agent/checks".to_owned(),
            format!("GET agent/service/{id}"),
            format!("GET agent/health/service/id/{id}"),
            format!("GET agent/health/service/name/{}", self.pick(SERVICES)),
        ];
        [
            vec![format!("PUT agent/service/register {service}"); 6],
            vec![format!("PUT agent/check/register {new_check}"); 3],
            others,
        ]
        .concat()
    }

    fn generate_kv_requests(&mut self) -> Vec<String> {
        for key in KEYS {
            if self.random.random_bool(0.8) {
                let marker = self.new_unique_marker("key", key);
                self.state.push(format!("PUT kv/{key}?flags={marker} {marker}"));
            }
        }
        let key = self.pick(KEYS);
        let prefix = self.pick(KEY_PREFIXES);
        let verbs = ["set", "cas", "get", "get-tree", "delete", "delete-tree", "check-not-exists"];
        let ops = [key, self.pick(KEYS)].map(|key| json!({"KV": {"Verb": self.pick(&verbs), "Key": key}}));
        vec![
            format!("GET kv/{key}{}", self.pick(&["", "?raw"])),
            format!("GET kv/{prefix}?recurse"),
            format!("GET kv/{prefix}?keys"),
            format!("GET kv/{prefix}?keys&separator=/"),
            format!("PUT kv/{key}{} new", self.pick(&["", "?cas=0"])),
            format!("DELETE kv/{key}"),
            format!("DELETE kv/{prefix}?recurse"),
            format!("PUT txn {}", json!(ops)),
        ]
    }

    fn generate_prepared_query_requests(&mut self) -> Vec<String> {
        let names = [self.pick(SERVICES), self.pick(SERVICES)];
        let [old, new] =
            names.map(|name| json!({"Name": name, "Service": {"Service": self.new_unique_marker("query", name)}}));
        self.state.push(format!("POST query {old}"));
        let fixed = ["GET query", "GET query/$ID", "GET query/$ID/explain", "DELETE query/$ID"].map(str::to_owned);
        [&fixed[..], &[format!("POST query {new}"), format!("PUT query/$ID {new}")]].concat()
    }

    fn generate_mesh_requests(&mut self) -> Vec<String> {
        let names = [self.pick(SERVICES), self.pick(SERVICES)];
        let [old_entry, entry] = names.map(
            |name| json!({"Kind": "service-defaults", "Name": name, "ExternalSNI": self.new_unique_marker("service", name)}),
        );
        // A token can read an intention through its permissions on either the source or the destination. Use the same
        // service name for both, to keep the model simple.
        let [old, new] = names.map(|name| {
            let marker = self.new_unique_marker("intention", name);
            json!({"SourceName": name, "DestinationName": name, "Action": "deny", "Description": marker})
        });
        self.state.extend([format!("PUT config {old_entry}"), format!("POST connect/intentions {old}")]);
        let name = names[1];
        vec![
            format!("PUT config {entry}"),
            format!("{} config/service-defaults/{name}", self.pick(&["GET", "DELETE"])),
            "GET config/service-defaults".to_owned(),
            format!("POST connect/intentions {new}"),
            format!("PUT connect/intentions/$ID {new}"),
            format!("{} connect/intentions/$ID", self.pick(&["GET", "DELETE"])),
            "GET connect/intentions".to_owned(),
            format!("GET connect/intentions/match?by=destination&name={name}"),
            format!("GET connect/intentions/check?source=web&destination={name}"),
            format!("GET discovery-chain/{name}"),
        ]
    }

    fn generate_miscellaneous_requests(&mut self) -> Vec<String> {
        let reads = [
            "agent/self",
            "agent/metrics",
            "acl/policies",
            "operator/raft/configuration",
            "connect/ca/configuration",
            "snapshot",
        ];
        let mut requests = reads.map(|path| format!("GET {path}")).to_vec();
        requests.extend([
            format!("PUT event/fire/{}", self.pick(SERVICES)),
            "PUT acl/token {}".to_owned(),
            r#"PUT config {"Kind": "proxy-defaults", "Name": "global"}"#.to_owned(),
        ]);
        requests
    }
}

fn node_id(node: &str) -> String {
    format!("11111111-2222-3333-4444-55555555555{}", &node[1..])
}

/// The two agents that test cases run against: one with the default ACL policy `deny`, and one with `allow`. Both are
/// lictor, or both are Consul.
pub struct AgentPair([(Agent, Api, Api); 2]);

impl AgentPair {
    pub fn start(binary: Binary) -> AgentPair {
        AgentPair(["deny", "allow"].map(|default| {
            let (agent, root) =
                start_default_deny_server(binary, &[&format!("-hcl=acl {{ default_policy = {default:?} }}")]);
            let caller = root.create_token_with_policy("case", "");
            (agent, root, caller)
        }))
    }

    /// Installs the policy and state of a case. Returns the management API, the caller's API and the request.
    pub fn set_up_case(&self, case: &Case) -> (&Api, &Api, String) {
        let (_, root, caller) = &self.0[usize::from(case.default_allow)];
        root.set_rules("case", &case.policy.text);
        delete_records_of_api_family(root, case.family);
        let ids: Vec<Value> = case.state.iter().map(|line| root.call_ok(line)["ID"].clone()).collect();
        (root, caller, case.request.replace("$ID", ids.last().map_or("", json_str_or_empty)))
    }
}

/// Removes the records that earlier cases left in one part of the API.
fn delete_records_of_api_family(root: &Api, family: ApiFamily) {
    let remove = |list: &str, field: &str, request: &str| {
        root.list(list)
            .iter()
            .for_each(|record| drop(root.call_ok(&format!("{request}/{}", json_str_or_empty(&record[field])))));
    };
    match family {
        ApiFamily::Catalog => ["n1", "n2", "n3"]
            .iter()
            .for_each(|node| drop(root.call_ok(&format!("PUT catalog/deregister {}", json!({"Node": node}))))),
        ApiFamily::Agent => {
            remove("agent/services", "ID", "PUT agent/service/deregister");
            remove("agent/checks", "CheckID", "PUT agent/check/deregister");
        }
        ApiFamily::Keys => drop(root.call_ok("DELETE kv/?recurse")),
        ApiFamily::Queries => remove("query", "ID", "DELETE query"),
        ApiFamily::Mesh => {
            remove("connect/intentions", "ID", "DELETE connect/intentions");
            remove("config/service-defaults", "Name", "DELETE config/service-defaults");
        }
        ApiFamily::Other => {}
    }
}
