//! Tests certificates created with OpenSSL, the TLS settings and `auto_encrypt`. Also tests that certificates are
//! verified before a cluster has a leader.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Stdio};

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::{get, request};
use real::pool::poll_until;
use tempfile::TempDir;

use crate::authorization::api::{Api, ROOT_TOKEN, default_deny_acl_flag, eventually, root_token_flag};

const EC_KEY_OPTIONS: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
const MUTUAL_TLS_CONFIG: &str = "verify_incoming_rpc = true\nverify_outgoing = true\n";
const VERIFY_HOSTNAME_CONFIG: &str =
    "verify_incoming_rpc = true\nverify_outgoing = true\nverify_server_hostname = true\n";
const SINGLE_SERVER_CONFIG: &str = "server = true\nbootstrap = true\n";
const HTTPS_PORT_CONFIG: &str = "ports { https = 8501 }\n";
const SERVER_SAN_EXTENSION: &str = "subjectAltName=DNS:server.dc1.consul";

#[test]
fn a_client_reaches_its_server_with_each_kind_of_certificate() {
    let site = CertificateDirectory::new();
    site.issue("host", "ca", "subjectAltName=DNS:web1.example.test");
    site.issue("wildcard", "ca", "subjectAltName=DNS:*.dc1.consul");
    site.issue("v1", "ca", "");
    site.self_sign("shared", &format!("-addext {SERVER_SAN_EXTENSION}"));
    site.self_sign("leaf", &format!("-addext {SERVER_SAN_EXTENSION} -addext basicConstraints=CA:FALSE"));
    for (ca, of_server, of_client, verify) in [
        ("ca", "server", "host", VERIFY_HOSTNAME_CONFIG),
        ("ca", "wildcard", "wildcard", VERIFY_HOSTNAME_CONFIG),
        ("ca", "v1", "v1", MUTUAL_TLS_CONFIG),
        ("shared", "shared", "shared", VERIFY_HOSTNAME_CONFIG),
        ("leaf", "leaf", "leaf", VERIFY_HOSTNAME_CONFIG),
    ] {
        let server = site.start(
            &format!("s-{of_server}"),
            &[],
            &[SINGLE_SERVER_CONFIG, verify, &site.tls_file_settings(ca, of_server)],
        );
        let client =
            site.start(&format!("c-{of_client}"), &[server.address], &[verify, &site.tls_file_settings(ca, of_client)]);
        wait_until_writable(&client);
    }
}

#[test]
fn an_x509_v1_client_certificate_is_accepted_only_if_a_ca_signed_it() {
    let site = CertificateDirectory::new();
    // The impostor has the same subject as the CA, because `self_sign` gives every certificate the same subject.
    site.self_sign("impostor", "");
    site.self_sign("leaf", "-addext basicConstraints=CA:FALSE");
    site.write("trusted.pem", &(site.read("ca.pem") + &site.read("leaf.pem")));
    let server = site.start(
        "server",
        &[],
        &[
            SINGLE_SERVER_CONFIG,
            HTTPS_PORT_CONFIG,
            "verify_incoming = true",
            &site.tls_file_settings("trusted", "server"),
        ],
    );
    for issuer in ["ca", "impostor", "leaf"] {
        site.issue("v1", issuer, "");
        for version in ["--tls-max 1.2", "--tlsv1.3"] {
            let is_served = site.curl_succeeds(&server, &format!("-k {version} --cert v1.pem --key v1.key"));
            assert_eq!(is_served, issuer == "ca", "{issuer} {version}");
        }
    }
}

#[test]
fn tls_cert_create_accepts_a_non_pkcs8_ca_key_and_repeated_ca_subject_attributes() {
    for generate in ["genrsa -traditional -out old.key 2048", "ecparam -genkey -name secp384r1 -out old.key"] {
        let site = CertificateDirectory::new();
        site.openssl(generate);
        site.openssl("req -x509 -key old.key -out old.pem -subj /DC=test/DC=example/OU=a/OU=b+O=c/CN=ca");
        let (succeeded, said) = site.run(&Binary::Lictor.path(), "tls cert create -server -ca=old.pem -key=old.key");
        assert!(succeeded, "{generate}: {said}");
        site.openssl("verify -CAfile old.pem dc1-server-consul-0.pem");
    }
}

#[test]
fn the_error_for_an_unusable_certificate_includes_the_remedy() {
    let site = CertificateDirectory::new();
    site.issue("v1", "ca", "");
    site.issue("marked", "ca", &format!("{SERVER_SAN_EXTENSION}\nbasicConstraints=CA:TRUE"));
    site.openssl("req -x509 -newkey rsa:1024 -nodes -keyout weak.key -out weak.pem -subj /CN=weak");
    site.self_sign("other", "");
    site.issue("foreign", "other", SERVER_SAN_EXTENSION);
    let server = site.start(
        "server",
        &[],
        &[SINGLE_SERVER_CONFIG, VERIFY_HOSTNAME_CONFIG, &site.tls_file_settings("ca", "server")],
    );
    for (name, is_valid, remedy) in [
        ("v1", false, SERVER_SAN_EXTENSION),
        ("marked", false, "CA:FALSE"),
        ("weak", false, "RSA with 2048"),
        ("foreign", true, "add its CA to ca_file"),
    ] {
        site.write_agent_config(
            "server",
            &[
                SINGLE_SERVER_CONFIG,
                VERIFY_HOSTNAME_CONFIG,
                &site.tls_file_settings("ca", name),
                "data_dir = \"data\" bind_addr = \"127.0.0.1\"",
            ],
        );
        let (succeeded, said) = site.run(&Binary::Lictor.path(), "validate server.hcl");
        assert!(succeeded == is_valid && said.contains(remedy), "{name}: {said}");
        let (succeeded, said) = server.run_cli(&["reload"]);
        assert!(!succeeded && said.contains(remedy), "{name}: {said}");
    }
}

#[test]
fn only_the_configured_cipher_suites_are_negotiated() {
    let site = CertificateDirectory::new();
    let suites =
        r#"tls_cipher_suites = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384" ports { https = 8501, dns_tls = 8853 }"#;
    let server = site.start("server", &[], &[SINGLE_SERVER_CONFIG, suites, &site.tls_file_settings("ca", "server")]);
    for port in [8300, 8501, 8853] {
        for (suite, is_allowed) in [("ECDHE-ECDSA-AES256-GCM-SHA384", true), ("ECDHE-ECDSA-AES128-GCM-SHA256", false)] {
            let words = format!("s_client -tls1_2 -cipher {suite} -connect {}:{port}", server.address);
            let (_, said) = site.run(Path::new("openssl"), &words);
            assert_eq!(said.contains(&format!("Cipher is {suite}")), is_allowed, "{port}: {said}");
        }
    }
}

#[test]
fn a_check_uses_the_agent_certificate_only_if_enable_agent_tls_for_checks_is_set() {
    let site = CertificateDirectory::new();
    let files = site.tls_file_settings("ca", "server");
    let target =
        site.start("target", &[], &[SINGLE_SERVER_CONFIG, HTTPS_PORT_CONFIG, "verify_incoming = true", &files]);
    let check = format!(
        r#"check {{ name = "c", interval = "1s", http = "https://{}:8501/v1/status/leader" }}"#,
        target.address
    );
    let agent = site.start("agent", &[], &[&files, &check]);
    let wait_for_output = |text: &str| {
        poll_until(AGENT_TIMEOUT, text, || {
            get(agent.address, "/v1/agent/checks")["c"]["Output"].as_str()?.contains(text).then_some(())
        });
    };
    wait_for_output("unknown authority");
    site.write_agent_config(
        "agent",
        &[&files, &check, r#"enable_agent_tls_for_checks = true server_name = "server.dc1.consul""#],
    );
    assert!(agent.run_cli(&["reload"]).0);
    wait_for_output("200 OK");
}

#[test]
fn an_auto_encrypt_client_serves_https_with_its_issued_certificate_across_restarts() {
    let site = CertificateDirectory::new();
    let secret = "7c1f0f3e-5a54-4c1b-9d55-0d1f6f0a3b21";
    let acl = |token: &str| {
        format!(r#"acl {{ enabled = true, default_policy = "deny", tokens {{ {token} = "{secret}" }} }}"#)
    };
    let issuing = r#"auto_encrypt { allow_tls = true } connect { enabled = true }"#;
    let mut server = site.start(
        "server",
        &[],
        &[
            SINGLE_SERVER_CONFIG,
            VERIFY_HOSTNAME_CONFIG,
            issuing,
            &acl("initial_management"),
            &site.tls_file_settings("ca", "server"),
        ],
    );
    let address = unique_address();
    let requesting = format!(
        r#"ca_file = "{}/ca.pem" auto_encrypt {{ tls = true, ip_san = ["{address}", "{}"], dns_san = ["*.example.test", "server.lan"] }}"#,
        site.0.path().display(),
        server.address
    );
    let seeds = [server.address];
    let start = || {
        site.start_at(
            address,
            "client",
            &seeds,
            &[VERIFY_HOSTNAME_CONFIG, HTTPS_PORT_CONFIG, &requesting, &acl("agent")],
        )
    };
    // Start the client twice. Each start requests a certificate: first without a stored certificate, then with the one
    // from the first start.
    for _ in 0..2 {
        let client = start();
        server.wait_for_line("issued a certificate");
        site.write("roots.pem", &request(server.address, "GET", "/v1/connect/ca/roots?pem=true", b"").text());
        poll_until(AGENT_TIMEOUT, "HTTPS by ip_san", || {
            site.curl_succeeds(&client, "--cacert roots.pem").then_some(())
        });
        let is_valid_for = |name: &str| {
            site.run(
                Path::new("curl"),
                &format!("--noproxy * --cacert roots.pem --connect-to ::{address}: https://{name}:8501/"),
            )
            .0
        };
        assert_eq!(["web.example.test", "server.lan", &seeds[0].to_string()].map(is_valid_for), [true, false, false]);
    }

    server.kill();
    let _client = start();
    let by_name =
        format!("--cacert roots.pem --resolve web.example.test:8501:{address} https://web.example.test:8501/");
    poll_until(AGENT_TIMEOUT, "HTTPS by dns_san without a server", || {
        site.run(Path::new("curl"), &format!("--noproxy * {by_name}")).0.then_some(())
    });
}

const GOSSIP_KEY_CONFIG: &str = r#"encrypt = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=""#;

/// Starts a server with certificate files, `auto_encrypt`, a gossip key and default deny.
fn start_auto_encrypt_server(site: &CertificateDirectory) -> (Agent, Api) {
    let files = site.tls_file_settings("ca", "server");
    let issuing = "auto_encrypt { allow_tls = true } connect { enabled = true }";
    let settings = [SINGLE_SERVER_CONFIG, VERIFY_HOSTNAME_CONFIG, GOSSIP_KEY_CONFIG, issuing, &files];
    let config = format!("-config-file={}", site.write_agent_config("server", &settings));
    let flags = [&config[..], &default_deny_acl_flag(""), &root_token_flag()];
    let mut server = Agent::start_member(site.0.path(), "server", unique_address(), &[], &flags);
    let root = Api::of(&server, ROOT_TOKEN);
    server.wait_for_leadership();
    eventually("management token", || root.call_for_status("PUT kv/a 1") == 200);
    (server, root)
}

/// Returns the settings of an `auto_encrypt` client whose token has `node:write` only on `nodes`.
fn auto_encrypt_client_settings(site: &CertificateDirectory, root: &Api, nodes: &[&str], names: &str) -> String {
    let rules: Vec<_> = nodes.iter().map(|node| format!(r#"node "{node}" {{ policy = "write" }}"#)).collect();
    let token = root.create_token_with_policy(nodes[0], &rules.join("\n")).secret;
    format!(
        r#"{VERIFY_HOSTNAME_CONFIG} {GOSSIP_KEY_CONFIG} ca_file = "{}/ca.pem" auto_encrypt {{ tls = true {names} }}
        acl {{ enabled = true tokens {{ agent = "{token}" }} }} retry_interval = "1s""#,
        site.0.path().display()
    )
}

fn wait_until_connected(root: &Api, client: &Agent) {
    eventually("a connected client", || root.for_agent(client).call_for_status("PUT kv/a 1") == 200);
}

#[test]
fn an_auto_encrypt_client_gets_only_the_https_names_that_its_token_covers() {
    let site = CertificateDirectory::new();
    let (server, root) = start_auto_encrypt_server(&site);
    let other = site.start("db", &[server.address], &[&auto_encrypt_client_settings(&site, &root, &["db"], "")]);
    wait_until_connected(&root, &other);
    let address = unique_address();
    let names = format!(
        r#"dns_san = ["web.example.test", "shop.example.test", "consul.example.test", "db.example.test"]
        ip_san = ["{address}", "{}"]"#,
        other.address
    );
    let settings = auto_encrypt_client_settings(&site, &root, &["web", "shop.example.test"], &names);

    let client = site.start_at(address, "web", &[server.address], &[HTTPS_PORT_CONFIG, &settings]);

    wait_until_connected(&root, &client);
    site.write("roots.pem", &root.call("GET connect/ca/roots?pem=true").text());
    eventually("HTTPS", || site.curl_succeeds(&client, "--cacert roots.pem"));
    let is_valid_for = |name: &str| {
        let options = format!("--noproxy * --cacert roots.pem --connect-to ::{address}: https://{name}:8501/");
        site.run(Path::new("curl"), &options).0
    };
    assert_eq!(["web.example.test", "shop.example.test"].map(is_valid_for), [true; 2]);
    assert_eq!(["consul.example.test", "db.example.test", &other.address.to_string()].map(is_valid_for), [false; 3]);
}

#[test]
fn auto_encrypt_clients_with_the_former_gossip_key_join_after_a_revocation() {
    let site = CertificateDirectory::new();
    let (server, root) = start_auto_encrypt_server(&site);
    let [absent, stolen, new] = ["absent", "stolen", "new"].map(|name| {
        let settings = auto_encrypt_client_settings(&site, &root, &[name], "");
        let address = unique_address();
        let site = &site;
        move || site.start_at(address, name, &[root.address], &[&settings])
    });
    let thief = stolen();
    wait_until_connected(&root, &thief);
    wait_until_connected(&root, &absent());

    server.run_cli_ok(&["revoke", &format!("-token={ROOT_TOKEN}"), "stolen"]);

    let keyring_of = |name: &str| site.read(&format!("{name}/serf/local.keyring"));
    for (name, client) in [("absent", absent()), ("new", new())] {
        eventually("the new key", || keyring_of(name) == keyring_of("server"));
        wait_until_connected(&root, &client);
    }
    assert_ne!(keyring_of("stolen"), keyring_of("server"));
}

#[test]
fn revoking_a_node_with_a_certificate_file_fails_with_the_remedy() {
    let site = CertificateDirectory::new();
    let files = site.tls_file_settings("ca", "server");
    let server = site.start("server", &[], &[SINGLE_SERVER_CONFIG, VERIFY_HOSTNAME_CONFIG, &files]);
    let client = site.start("client", &[server.address], &[VERIFY_HOSTNAME_CONFIG, &files]);
    wait_until_writable(&client);

    let (succeeded, output) = server.run_cli(&["revoke", "client"]);

    assert!(!succeeded && output.contains("install a new CA in ca_file"), "{output}");
}

#[test]
fn every_certificate_has_an_expiry_metric() {
    let site = CertificateDirectory::new();
    let more = "verify_incoming = true connect { enabled = true } telemetry { disable_hostname = true }";
    let server = site.start(
        "server",
        &[],
        &[SINGLE_SERVER_CONFIG, HTTPS_PORT_CONFIG, more, &site.tls_file_settings("ca", "server")],
    );
    wait_until_writable(&server);
    get(server.address, "/v1/agent/connect/ca/leaf/web");
    let metrics = request(server.address, "GET", "/v1/agent/metrics?format=prometheus", b"").text();
    for (name, days) in [
        ("agent_tls_cert", 9.0),
        ("agent_tls_ca", 30.0),
        ("agent_https_cert", 9.0),
        ("agent_https_ca", 30.0),
        ("mesh_active_root_ca", 3650.0),
        ("mesh_active_signing_ca", 3650.0),
        ("leaf_certs_cert", 3.0),
    ] {
        let line = metrics.lines().find(|line| line.starts_with(&format!("consul_{name}_expiry")));
        let seconds = line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        assert_eq!(seconds.map(|seconds| (seconds / 86_400.0).round()), Some(days), "{name}: {metrics}");
    }
}

#[test]
fn a_server_requires_agent_certificates_even_before_a_leader_is_elected() {
    let site = CertificateDirectory::new();
    for (name, files) in [("files", site.tls_file_settings("ca", "server")), ("built-in", String::new())] {
        let mut server = site.start(name, &[], &["server = true bootstrap_expect = 2", VERIFY_HOSTNAME_CONFIG, &files]);
        let _plain = site.start(&format!("plain-{name}"), &[server.address], &[]);
        poll_until(AGENT_TIMEOUT, "rejection", || {
            server.output_lines().iter().any(|line| line.contains("presented no certificate")).then_some(())
        });
        if files.is_empty() {
            poll_until(AGENT_TIMEOUT, "remedy", || {
                server.output_lines().iter().any(|line| line.contains("lictor invite -server")).then_some(())
            });
        }
    }
}

#[test]
fn a_leader_is_elected_if_all_servers_crash_during_a_switch_to_the_built_in_ca() {
    let site = CertificateDirectory::new();
    let names = ["one", "two", "three"];
    let addresses = [unique_address(), unique_address(), unique_address()];
    let role = "server = true bootstrap_expect = 3";
    let start = |verify: &str| {
        [0, 1, 2].map(|place| site.start_at(addresses[place], names[place], &addresses, &[role, verify]))
    };
    let servers = start("");
    servers.iter().for_each(wait_until_writable);
    for (name, server) in names.iter().zip(&servers) {
        site.write_agent_config(name, &[role, VERIFY_HOSTNAME_CONFIG]);
        let (succeeded, said) = server.run_cli(&["reload"]);
        assert!(succeeded, "{said}");
    }
    drop(servers);

    let servers = start(VERIFY_HOSTNAME_CONFIG);
    servers.iter().for_each(wait_until_writable);
    let mut plain = site.start("plain", &addresses, &[]);
    poll_until(AGENT_TIMEOUT, "rejection", || {
        plain.output_lines().iter().any(|line| line.contains("presented no certificate")).then_some(())
    });
}

fn wait_until_writable(agent: &Agent) {
    poll_until(AGENT_TIMEOUT, "successful write", || {
        (request(agent.address, "PUT", "/v1/kv/a", b"1").status == 200).then_some(())
    });
}

/// A directory with the CA `ca`, the certificate `server`, and the files of the agents.
struct CertificateDirectory(TempDir);

impl CertificateDirectory {
    fn new() -> CertificateDirectory {
        let site = CertificateDirectory(tempfile::tempdir().expect("a temporary directory"));
        site.self_sign("ca", "");
        site.issue("server", "ca", SERVER_SAN_EXTENSION);
        site
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).expect("the file exists")
    }

    fn write(&self, name: &str, text: &str) -> String {
        write_config_file(self.0.path(), name, text)
    }

    fn run(&self, program: &Path, words: &str) -> (bool, String) {
        let ran =
            Command::new(program).args(words.split_whitespace()).current_dir(&self.0).stdin(Stdio::null()).output();
        let ran = ran.expect("the program can be started");
        (ran.status.success(), String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned())
    }

    fn openssl(&self, words: &str) {
        let (succeeded, said) = self.run(Path::new("openssl"), words);
        assert!(succeeded, "openssl {words}: {said}");
    }

    fn curl_succeeds(&self, agent: &Agent, options: &str) -> bool {
        self.run(Path::new("curl"), &format!("--noproxy * {options} https://{}:8501/", agent.address)).0
    }

    fn self_sign(&self, name: &str, options: &str) {
        self.openssl(&format!(
            "req -x509 {EC_KEY_OPTIONS} -keyout {name}.key -out {name}.pem -days 30 -subj /CN=root {options}"
        ));
    }

    /// Issues the certificate `name` from the CA `ca`. Without extensions, the certificate is X.509 version 1.
    fn issue(&self, name: &str, ca: &str, extensions: &str) {
        self.write("extensions", extensions);
        let options = if extensions.is_empty() { "" } else { "-extfile extensions" };
        self.openssl(&format!("req {EC_KEY_OPTIONS} -keyout {name}.key -out request -subj /CN={name}"));
        self.openssl(&format!("x509 -req -in request -CA {ca}.pem -CAkey {ca}.key -days 9 -out {name}.pem {options}"));
    }

    fn tls_file_settings(&self, ca: &str, name: &str) -> String {
        let path = self.0.path().display();
        format!(r#"ca_file = "{path}/{ca}.pem" cert_file = "{path}/{name}.pem" key_file = "{path}/{name}.key""#)
    }

    fn write_agent_config(&self, name: &str, settings: &[&str]) -> String {
        self.write(&format!("{name}.hcl"), &settings.join("\n"))
    }

    fn start(&self, name: &str, seeds: &[Ipv4Addr], settings: &[&str]) -> Agent {
        self.start_at(unique_address(), name, seeds, settings)
    }

    fn start_at(&self, address: Ipv4Addr, name: &str, seeds: &[Ipv4Addr], settings: &[&str]) -> Agent {
        let config = format!("-config-file={}", self.write_agent_config(name, settings));
        let mut agent = Agent::start_member(self.0.path(), name, address, seeds, &[&config]);
        agent.wait_for_line("agent running!");
        agent
    }
}
