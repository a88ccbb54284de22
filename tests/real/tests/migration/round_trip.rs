//! Migrates a secured cluster with a dead client and running templates, and returns to Consul.

use std::collections::BTreeMap;
use std::fs;
use std::process::{Child, Command, Stdio};

use real::agent::{AGENT_TIMEOUT, Binary};
use real::pool::poll_until;
use real::servers::start_fixed_http_server;
use real::tools::{expect_success, installed_tool_command};
use serde_json::{Value, json};

use super::{create_lock, tls_flag};
use crate::authorization::api::{Api, ROOT_TOKEN, default_deny_acl_flag, eventually, root_token_flag};
use crate::backup::named_hosts::Lab;

const SERVERS: [&str; 3] = ["s1", "s2", "s3"];
const TIMEOUT: std::time::Duration = AGENT_TIMEOUT.saturating_mul(3);

struct Cluster {
    lab: Lab,
    apis: BTreeMap<&'static str, Api>,
    server_tls: String,
    client_tls: String,
}

impl Cluster {
    fn start(&mut self, binary: Binary, name: &'static str) {
        let mut flags = vec![
            default_deny_acl_flag("enable_token_persistence = true"),
            root_token_flag(),
            "-hcl=performance { raft_multiplier = 2 }".to_owned(),
        ];
        match SERVERS.contains(&name) {
            true => flags.extend(["-server".to_owned(), "-bootstrap-expect=3".to_owned(), self.server_tls.clone()]),
            false => flags.push(self.client_tls.clone()),
        }
        // After the first start, the gossip key is only in the data directory.
        flags.extend((!self.apis.contains_key(name)).then(|| format!("-encrypt={}=", "A".repeat(43))));
        flags.extend(self.apis.get("s1").map(|first| format!("-retry-join={}", first.address)));
        let api = self.lab.start_binary(binary, name, &Vec::from_iter(flags.iter().map(String::as_str)));
        self.apis.insert(name, api);
    }

    /// Starts Consul. `web` is healthy on `s1` and `c1`, in maintenance on `s2`, and also on a dead host.
    fn of_consul() -> Cluster {
        let lab = Lab::new();
        let [server_tls, client_tls] = ["server", "client"].map(|role| tls_flag(&lab, "dc1", role));
        let mut cluster = Cluster { lab, apis: BTreeMap::new(), server_tls, client_tls };
        ["s1", "s2", "s3", "c1", "dead"].into_iter().for_each(|name| cluster.start(Binary::Consul, name));
        let root = cluster.apis["s1"].clone();
        wait("ACLs", || root.call_for_status("PUT acl/token {}") == 200);
        let rules = r#"node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#;
        let reader = root.create_token_with_policy("reader", rules);
        let check = json!({"HTTP": format!("http://{}/", start_fixed_http_server("200 OK", "")), "Interval": "1s"});
        let register = format!("PUT agent/service/register {}", json!({"Name": "web", "Port": 80, "Check": check}));
        for api in ["s1", "s2", "c1", "dead"].map(|name| &cluster.apis[name]) {
            wait("registration", || api.call_for_status(&register) == 200);
            api.set_agent_token("default", &reader);
        }
        wait("healthy instances", || root.list("health/state/passing").len() == 9);
        wait("synced nodes", || root.list("catalog/nodes?node-meta=consul-network-segment:").len() == 5);
        cluster.apis["s2"].call_ok("PUT agent/maintenance?enable=true&reason=disk");
        root.call_ok("PUT kv/app/color?flags=7 blue");
        create_lock(&cluster.apis["c1"], "app/leader", r#"{"Behavior": "delete"}"#);
        cluster.lab.kill("dead");
        // Consul's DNS answers and stale reads can lag behind.
        for api in SERVERS.map(|name| &cluster.apis[name]) {
            wait("failed host", || api.list("health/service/web?passing&stale").len() == 2);
        }
        cluster
    }

    /// The catalog, keys and DNS, as the agent `name` answers.
    fn observe(&self, name: &str) -> Value {
        let api = &self.apis[name];
        let fields = |path: &str, names: &str| {
            let records: Vec<Value> =
                serde_json::from_slice(&api.call(&format!("GET {path}")).body).unwrap_or_default();
            let rows = records.iter().map(|record| Value::from_iter(names.split(' ').map(|name| record[name].clone())));
            sorted(rows.map(|row| row.to_string()))
        };
        json!({
            "nodes": fields("catalog/nodes", "ID Node Address TaggedAddresses"),
            "services": fields("catalog/service/web", "Node ServiceID ServicePort"),
            "checks": fields("health/state/any", "Node CheckID ServiceID Status"),
            "keys": fields("kv/?recurse", "Key Value Flags Session"),
            "dns": sorted(dig(api, "+short").lines().map(str::to_owned)),
        })
    }

    fn wait_for_observation(&self, name: &str, expected: &Value) {
        let mut last = expected.clone();
        wait("equal data", || {
            let seen = self.observe(name);
            if seen != last {
                eprintln!("{name} answers {seen}\nexpected   {expected}");
            }
            last = seen;
            last == *expected
        });
    }

    /// The digests of Consul's files in the data directory of `name`.
    fn consul_files(&self, name: &str) -> String {
        let script = "find . -name lictor-data -prune -o -type f -exec sha256sum {} + | sort";
        expect_success(Command::new("sh").args(["-c", script]).current_dir(self.lab.path(name)).output().expect("sh"))
    }
}

fn wait(what: &str, mut holds: impl FnMut() -> bool) {
    poll_until(TIMEOUT, what, || holds().then_some(()));
}

fn sorted(items: impl Iterator<Item = String>) -> Vec<String> {
    let mut items = Vec::from_iter(items);
    items.sort();
    items
}

fn dig(api: &Api, option: &str) -> String {
    let arguments = [&format!("@{}", api.address), "-p", "8600", "+time=10", option, "web.service.consul"];
    String::from_utf8_lossy(&installed_tool_command("dig").args(arguments).output().expect("dig").stdout).into_owned()
}

/// A `template` command that appends each rendering to a file.
struct Template {
    process: Child,
    history: String,
}

impl Template {
    fn start(cluster: &Cluster, name: &str) -> Template {
        let [source, output, history] =
            ["in", "out", "history"].map(|file| cluster.lab.path(&format!("{name}.{file}")));
        let text = "{{ keyOrDefault \"app/color\" \"none\" }}{{ range service \"web\" }} {{ .Node }}{{ end }}\n";
        fs::write(&source, text).expect("a writable directory");
        let mut command = Command::new(Binary::Lictor.path());
        command.args([
            "template",
            "-consul-retry-attempts=0",
            "-consul-retry-max-backoff=250ms",
            "-consul-token",
            ROOT_TOKEN,
        ]);
        command.arg(format!("-consul-addr={}:8500", cluster.apis[name].address));
        command.arg(format!("-template={source}:{output}:cat {output} >>{history}"));
        Template {
            process: command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("the binary starts"),
            history,
        }
    }

    fn renderings(&self) -> String {
        fs::read_to_string(&self.history).unwrap_or_default()
    }
}

impl Drop for Template {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

#[test]
fn a_secured_cluster_is_migrated_without_a_wrong_answer_and_returns_to_consul() {
    let mut cluster = Cluster::of_consul();
    let root = cluster.apis["s1"].clone();
    let before = cluster.observe("s1");
    let counts = ["nodes", "services", "checks", "keys", "dns"].map(|part| before[part].as_array().unwrap().len());
    assert_eq!(counts, [5, 4, 10, 2, 2], "{before}");
    let templates = ["s1", "c1"].map(|name| Template::start(&cluster, name));
    eventually("first rendering", || templates.iter().all(|template| !template.renderings().is_empty()));

    cluster.lab.run(&root, "snapshot save consul.snap");
    SERVERS.into_iter().for_each(|name| cluster.lab.stop(name));
    let server_files = cluster.consul_files("s1");
    SERVERS.into_iter().for_each(|name| cluster.start(Binary::Lictor, name));
    for request in ["GET health/service/web?stale", "GET kv/?recurse", "PUT kv/early v"] {
        wait("leader", || root.call_for_status(request) != 500);
        assert_eq!(root.call_for_status(request), 503, "{request}");
    }
    assert!(dig(&root, "+comments").contains("SERVFAIL"));
    assert!(root.call("GET agent/doctor").text().contains("import-consul"));
    cluster.lab.run(&root, "import-consul consul.snap");

    assert_eq!(cluster.observe("s1"), before);
    assert!(root.call("GET agent/doctor").text().contains("snapshot: c1, dead."));
    cluster.lab.stop("c1");
    let client_files = cluster.consul_files("c1");
    cluster.start(Binary::Lictor, "c1");
    wait("migrated client", || root.call("GET agent/doctor").text().contains("snapshot: dead."));
    assert!(cluster.apis["s2"].call_ok("GET agent/checks")["_node_maintenance"]["Notes"] == "disk");
    assert_eq!(root.call_ok("GET agent/self")["Stats"]["serf_lan"]["encrypted"], "true");
    for name in ["s1", "s2", "c1"] {
        assert_eq!(cluster.apis[name].list("agent/services").len(), 1);
        cluster.wait_for_observation(name, &before);
    }
    root.call_ok("PUT kv/app/color green");
    cluster.lab.run(&root, "import-consul consul.snap");
    assert_eq!(root.call("GET kv/app/color?raw").text(), "green");
    for template in templates {
        wait("new rendering", || template.renderings().contains("green"));
        assert_eq!(template.renderings(), "blue c1 s1\ngreen c1 s1\n");
    }

    let all = ["s1", "s2", "s3", "c1"];
    all.into_iter().for_each(|name| cluster.lab.kill(name));
    assert_eq!([cluster.consul_files("s1"), cluster.consul_files("c1")], [server_files, client_files]);
    all.into_iter().for_each(|name| cluster.start(Binary::Consul, name));
    // A restarted Consul forgets a failed host.
    wait("Consul's answers", || {
        cluster.observe("c1")["dns"] == before["dns"]
            && cluster.apis["c1"].call("GET kv/app/color?raw").text() == "blue"
    });
    assert_eq!(cluster.apis["c1"].list("agent/services").len(), 1);
}
