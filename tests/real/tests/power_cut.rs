//! The mesh and DNS of an agent that restarts while its servers are down.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use real::address::unique_address;
use real::agent::Agent;
use real::http::Connection;
use real::pool::poll_until;
use real::servers::start_fixed_http_server;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::authorization::api::{Api, ROOT_TOKEN, default_deny_acl_flag, dig, eventually, root_token_flag};

/// The port through which `web` reaches `db`. Each caller of `db` has its own port.
const WEB_PORT: u16 = 9191;
const BATCH_PORT: u16 = 9192;
const GATEWAY_PORT: u16 = 9193;

const SERVICE_RULES: &str = r#"service_prefix "" { policy = "write" } node_prefix "" { policy = "read" }"#;
const DNS_RULES: &str = r#"service_prefix "" { policy = "read" } service "batch" { policy = "deny" }
    node_prefix "" { policy = "read" }"#;

/// A server, and a client agent that runs `db` and its callers. ACLs deny by default.
struct ServerAndClient {
    directory: TempDir,
    server: Option<Agent>,
    client: Option<Agent>,
    root: Api,
    client_address: Ipv4Addr,
    dns_token: String,
    service_token: String,
}

impl ServerAndClient {
    fn start() -> ServerAndClient {
        let root = Api { address: unique_address(), secret: ROOT_TOKEN.to_owned() };
        let directory = tempfile::tempdir().expect("a temporary directory");
        let client_address = unique_address();
        let (dns_token, service_token) = Default::default();
        let mut shop =
            ServerAndClient { directory, server: None, client: None, root, client_address, dns_token, service_token };
        shop.start_server();
        shop.dns_token = shop.root.create_token_with_policy("dns", DNS_RULES).secret;
        shop.service_token = shop.root.create_token_with_policy("services", SERVICE_RULES).secret;
        shop.write_config_entry(&json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}));
        shop.set_intentions("allow");
        shop.restart_client("");
        eventually("registered node", || shop.root.call("GET health/node/till").text().contains("serfHealth"));
        let db = start_fixed_http_server("200 OK", "db");
        shop.register("db", db.port(), &json!({"LocalServiceAddress": db.ip()}));
        for (name, own_port, port) in [("web", 9001, WEB_PORT), ("batch", 9002, BATCH_PORT)] {
            let upstream = json!({"DestinationName": "db", "LocalBindAddress": client_address, "LocalBindPort": port});
            shop.register(name, own_port, &json!({"Upstreams": [upstream]}));
        }
        [WEB_PORT, BATCH_PORT].into_iter().for_each(|port| shop.wait_for_status(port, 200));
        shop
    }

    fn start_server(&mut self) {
        let flags = [
            "-server",
            "-bootstrap",
            &default_deny_acl_flag(""),
            &root_token_flag(),
            "-hcl=connect { enabled = true }",
        ];
        let mut server = Agent::start_member(self.directory.path(), "server", self.root.address, &[], &flags);
        server.wait_for_leadership();
        eventually("management token", || self.root.call_for_status("GET acl/policies") == 200);
        self.server = Some(server);
    }

    fn restart_client(&mut self, acl_settings: &str) {
        self.client.take().into_iter().for_each(Agent::kill);
        let acl = default_deny_acl_flag(&format!(
            "{acl_settings} tokens {{ agent = {ROOT_TOKEN:?} dns = {:?} }}",
            self.dns_token
        ));
        let flags = [&acl, "-hcl=connect { sidecars = true gateways = true }"];
        let mut client =
            Agent::start_member(self.directory.path(), "till", self.client_address, &[self.root.address], &flags);
        client.wait_for_line("agent running!");
        self.client = Some(client);
    }

    /// Kills both agents, and starts only the client agent again.
    fn cut_power(&mut self, acl_settings: &str) {
        self.server.take().into_iter().for_each(Agent::kill);
        self.restart_client(acl_settings);
    }

    fn api_with_service_token(&self) -> Api {
        Api { address: self.client_address, secret: self.service_token.clone() }
    }

    fn register(&self, name: &str, port: u16, proxy: &Value) {
        let sidecar = json!({"Proxy": proxy, "Check": {"TTL": "1h", "Status": "passing"}});
        let service =
            json!({"Name": name, "Address": self.client_address, "Port": port, "Connect": {"SidecarService": sidecar}});
        self.api_with_service_token().call_ok(&format!("PUT agent/service/register {service}"));
    }

    fn write_config_entry(&self, entry: &Value) {
        self.root.call_ok(&format!("PUT config {entry}"));
    }

    fn set_intentions(&self, action_for_batch: &str) {
        let sources = json!([{"Name": "batch", "Action": action_for_batch}, {"Name": "*", "Action": "allow"}]);
        self.write_config_entry(&json!({"Kind": "service-intentions", "Name": "db", "Sources": sources}));
    }

    fn http_status_at_port(&self, port: u16) -> Option<u16> {
        let mut connection = Connection::from_stream(TcpStream::connect((self.client_address, port)).ok()?).ok()?;
        connection.send(b"GET / HTTP/1.1\r\nHost: db\r\n\r\n").ok()?;
        Some(connection.read_response().ok()?.status)
    }

    fn wait_for_status(&self, port: u16, status: u16) {
        eventually(&format!("status {status} at port {port}"), || self.http_status_at_port(port) == Some(status));
    }

    fn look_up(&self, service: &str) -> String {
        dig(self.client.as_ref().expect("a client agent"), &format!("{service}.service.consul"))
    }

    fn saved_files(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.directory.path().join("till/last-known")).into_iter().flatten();
        entries
            .map(|entry| entry.expect("a readable directory").path())
            .filter(|path| path.extension().is_none())
            .collect()
    }

    fn saved_files_contain(&self, text: &str) -> bool {
        let contents = self.saved_files().into_iter().filter_map(|path| fs::read(path).ok());
        contents.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).any(|content| content.contains(text))
    }
}

#[test]
fn proxies_and_gateways_enforce_saved_intentions_until_a_server_is_available_again() {
    let mut shop = ServerAndClient::start();
    let listener = json!({"Port": GATEWAY_PORT, "Protocol": "http", "Services": [{"Name": "db", "Hosts": ["db"]}]});
    shop.write_config_entry(&json!({"Kind": "ingress-gateway", "Name": "edge", "Listeners": [listener]}));
    let gateway = json!({"Name": "edge", "Kind": "ingress-gateway", "Address": shop.client_address});
    shop.api_with_service_token().call_ok(&format!("PUT agent/service/register {gateway}"));
    shop.wait_for_status(GATEWAY_PORT, 200);
    shop.set_intentions("deny");
    shop.wait_for_status(BATCH_PORT, 403);

    shop.cut_power("");

    [WEB_PORT, GATEWAY_PORT].into_iter().for_each(|port| shop.wait_for_status(port, 200));
    assert_eq!(shop.http_status_at_port(BATCH_PORT), Some(403));
    shop.client.as_mut().unwrap().wait_for_line("proxies are using saved data");
    assert!(shop.saved_files_contain("PRIVATE KEY") && !shop.saved_files_contain(&shop.service_token));
    for path in shop.saved_files() {
        assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    shop.start_server();
    // Send a heartbeat, because a TTL check is critical after a restart if it has never received a heartbeat.
    eventually("heartbeat", || {
        shop.api_with_service_token().call_for_status("PUT agent/check/pass/service:db-sidecar-proxy") == 200
    });
    shop.set_intentions("allow");
    shop.wait_for_status(BATCH_PORT, 200);
}

#[test]
fn dns_resolves_local_and_cached_services_subject_to_acls_while_the_servers_are_down() {
    let mut shop = ServerAndClient::start();
    let printer = json!({"Node": "printer", "Address": "192.0.2.7", "Service": {"Service": "ipp"}});
    shop.root.call_ok(&format!("PUT catalog/register {printer}"));
    let accessor =
        Api { secret: shop.dns_token.clone(), ..shop.root }.call_ok("GET acl/token/self")["AccessorID"].take();
    eventually("saved instance", || shop.look_up("ipp") == "192.0.2.7" && shop.saved_files_contain("192.0.2.7"));
    eventually("saved permissions", || shop.saved_files_contain(accessor.as_str().unwrap()));

    shop.cut_power("");

    eventually("local service", || shop.look_up("db") == shop.client_address.to_string());
    assert_eq!(["ipp", "batch", "unknown"].map(|service| shop.look_up(service)), ["192.0.2.7", "", ""]);
}

#[test]
fn dns_resolves_the_services_of_a_failed_node_while_the_servers_are_down() {
    let mut shop = ServerAndClient::start();
    let failure = json!({"CheckID": "serfHealth", "Name": "Serf Health Status", "Status": "critical"});
    let printer = json!({"Node": "printer", "Address": "192.0.2.7", "Service": {"Service": "ipp"}, "Check": failure});
    shop.root.call_ok(&format!("PUT catalog/register {printer}"));
    let accessor =
        Api { secret: shop.dns_token.clone(), ..shop.root }.call_ok("GET acl/token/self")["AccessorID"].take();
    eventually("saved instance", || shop.look_up("ipp").is_empty() && shop.saved_files_contain("192.0.2.7"));
    eventually("saved permissions", || shop.saved_files_contain(accessor.as_str().unwrap()));

    shop.cut_power("");

    eventually("saved service", || shop.look_up("ipp") == "192.0.2.7");
    let look_up_node = |name: &str| dig(shop.client.as_ref().unwrap(), &format!("{name}.consul"));
    assert_eq!(["printer.node.dc1", "printer.node.dc2", "other.node"].map(look_up_node), ["192.0.2.7", "", ""]);
}

#[test]
fn an_agent_resolves_its_own_services_even_if_its_node_is_marked_as_failed() {
    let shop = ServerAndClient::start();
    let address = shop.client_address.to_string();
    let accessor =
        Api { secret: shop.dns_token.clone(), ..shop.root }.call_ok("GET acl/token/self")["AccessorID"].take();
    eventually("saved permissions", || {
        shop.look_up("db") == address && shop.saved_files_contain(accessor.as_str().unwrap())
    });
    let check = json!({"CheckID": "serfHealth", "Name": "Serf Health Status", "Status": "critical"});
    let failure = json!({"Node": "till", "Address": address, "SkipNodeUpdate": true, "Check": check});

    // Mark the node as failed on every attempt, because the leader's next reconciliation clears the failure. All
    // lookups must run while the node is listed as failed.
    eventually("own service during a failure", || {
        shop.root.call_ok(&format!("PUT catalog/register {failure}"));
        let is_failed = || shop.api_with_service_token().call_ok("GET health/service/db?passing") == json!([]);
        is_failed() && ["db", "batch", "db"].map(|name| shop.look_up(name)) == [&address, "", &address] && is_failed()
    });
}

#[test]
fn a_proxy_erases_its_saved_intentions_when_its_token_is_deleted() {
    let shop = ServerAndClient::start();
    assert!(shop.saved_files_contain("service-intentions"));
    shop.root.delete_token(&shop.api_with_service_token());
    eventually("removed intentions", || !shop.saved_files_contain("service-intentions"));
}

#[test]
fn the_agent_erases_its_last_known_mesh_and_dns_data_if_the_acl_down_policy_is_deny() {
    let mut shop = ServerAndClient::start();
    assert!(shop.saved_files_contain("PRIVATE KEY"));
    shop.cut_power(r#"down_policy = "deny""#);
    assert_eq!((shop.saved_files(), shop.look_up("db")), (Vec::new(), String::new()));
}

#[test]
fn after_a_power_cut_a_new_leader_promptly_marks_a_recovered_node_as_healthy() {
    /// How soon the new leader must mark the node as healthy. This is half the interval of the periodic reconciliation,
    /// so a leader that waits for the next reconciliation fails the test.
    const TIME_LIMIT: Duration = Duration::from_secs(15);
    let directory = tempfile::tempdir().unwrap();
    let addresses = [unique_address(), unique_address()];
    let start_servers = || {
        let flags = ["-server", "-bootstrap-expect=2"];
        let mut servers = [("a", addresses[0]), ("b", addresses[1])]
            .map(|(name, address)| Agent::start_member(directory.path(), name, address, &addresses, &flags));
        for server in &mut servers {
            server.wait_for_line("agent running!");
        }
        servers
    };
    let api = Api { address: addresses[0], secret: String::new() };
    let are_both_alive = || api.call("GET health/state/passing?consistent").text().matches("serfHealth").count() == 2;
    let servers = start_servers();
    eventually("two live nodes", are_both_alive);
    let check = json!({"CheckID": "serfHealth", "Name": "Serf Health Status", "Status": "critical"});
    let failure = json!({"Node": "b", "Address": addresses[1], "SkipNodeUpdate": true, "Check": check});
    api.call_ok(&format!("PUT catalog/register {failure}"));

    servers.into_iter().for_each(Agent::kill);
    let _servers = start_servers();
    eventually("leader", || api.call_for_status("GET catalog/nodes?consistent") == 200);

    poll_until(TIME_LIMIT, "corrected health", || are_both_alive().then_some(()));
}
