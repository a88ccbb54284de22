//! The mesh CA over time: renewal of leaf certificates, and expiry of the root.

use std::fs;
use std::process::Command;

use real::agent::{Agent, Binary};
use real::http::{Response, get, request};
use real::tools::faketime_library;
use serde_json::{Value, json};
use tempfile::TempDir;

const LEAF_PATH: &str = "/v1/agent/connect/ca/leaf/web";
const ROOTS_PATH: &str = "/v1/connect/ca/roots";

#[test]
fn a_leaf_with_the_minimum_ttl_is_renewed_only_after_half_its_lifetime() {
    let server = Server::start(r#"leaf_cert_ttl = "1h""#);
    let first = server.get(LEAF_PATH);
    let next = || server.get(&format!("{LEAF_PATH}?index={}&wait=100ms", first["ModifyIndex"]));
    assert_eq!(next(), first);
    server.set_clock("+31m");
    assert_ne!(next(), first);
}

#[test]
fn a_generated_root_is_renewed_when_nearly_or_already_expired() {
    let server = Server::start(r#"root_cert_ttl = "2400h""#);
    assert_eq!(server.get(ROOTS_PATH)["Roots"][0]["SerialNumber"], 1);
    for (offset, serial, trusted_roots) in [("+10d", 1, 1), ("+90d", 2, 2), ("+900d", 3, 1)] {
        server.set_clock(offset);
        let leaf = server.get(LEAF_PATH);
        let roots = &server.get(ROOTS_PATH)["Roots"];
        assert_eq!((&roots[0]["SerialNumber"], roots.as_array().map(Vec::len)), (&json!(serial), Some(trusted_roots)));
        assert!(leaf["ValidBefore"].as_str() < roots[0]["NotAfter"].as_str());
    }
}

#[test]
fn a_user_supplied_root_causes_a_warning_near_expiry_and_request_failures_after_expiry() {
    let server = Server::start("");
    let root = server.create_root(&["ecparam", "-genkey", "-name", "prime256v1", "-noout"], "/CN=own");
    assert_eq!(server.set_ca_config(&root).status, 200);
    assert!(server.agent.run_cli(&["doctor"]).1.contains("The root certificate of the mesh CA expires in"));
    assert!(!server.get("/v1/connect/ca/configuration").to_string().contains("PRIVATE KEY"));

    server.set_clock("+11d");

    for response in [request(server.agent.address, "GET", LEAF_PATH, b""), server.set_ca_config(&root)] {
        assert!(response.status == 500 && response.text().contains("expired at"), "{}", response.text());
    }
}

#[test]
fn root_rotation_works_with_non_pkcs8_keys_and_repeated_subject_attributes() {
    let server = Server::start("");
    for (key, subject, key_type, bits) in [
        (&["genrsa", "-traditional", "2048"][..], "/DC=com/DC=example/OU=a/OU=b/CN=rsa", "rsa", 2048),
        (&["ecparam", "-genkey", "-name", "secp384r1"], "/DC=com/DC=example/CN=ec", "ec", 384),
    ] {
        server.write_pem_file("previous.pem", &server.get(ROOTS_PATH)["Roots"][0]["RootCert"]);
        let response = server.set_ca_config(&server.create_root(key, subject));
        assert_eq!(response.status, 200, "{}", response.text());
        let current = server.get(ROOTS_PATH)["Roots"][0].take();
        assert!(current["PrivateKeyType"] == key_type && current["PrivateKeyBits"] == bits, "{current}");
        server.write_pem_file("current.pem", &current["RootCert"]);
        server.write_pem_file("leaf.pem", &server.get(LEAF_PATH)["CertPEM"]);
        for root in ["current.pem", "previous.pem"] {
            server.run_openssl(&["verify", "-CAfile", root, "-untrusted", "leaf.pem", "leaf.pem"]);
        }
    }
}

#[test]
fn a_root_without_a_final_newline_gets_one() {
    let server = Server::start("");
    let mut config = server.create_root(&["ecparam", "-genkey", "-name", "prime256v1"], "/CN=ec");
    config["root_cert"] = config["root_cert"].as_str().unwrap().trim().into();
    assert_eq!(server.set_ca_config(&config).status, 200);
    assert!(server.get(ROOTS_PATH)["Roots"][0]["RootCert"].as_str().unwrap().ends_with("-\n"));
    let bundle = crate::authorization::api::Api::of(&server.agent, "").call("GET connect/ca/roots?pem=true");
    assert!(bundle.text().ends_with("-\n") && !bundle.text().contains("------"), "{}", bundle.text());
}

/// A server whose wall clock the test controls.
struct Server {
    agent: Agent,
    directory: TempDir,
}

impl Server {
    fn start(ca_config: &str) -> Server {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let clock = directory.path().join("clock");
        fs::write(&clock, "+0").expect("the directory is writable");
        let variables = [
            ("LD_PRELOAD", faketime_library()),
            ("FAKETIME_TIMESTAMP_FILE", clock.display().to_string()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
            ("FAKETIME_NO_CACHE", "1".to_owned()),
        ];
        let config = format!("-hcl=connect {{ ca_config {{ {ca_config} }} }}");
        let mut agent = Agent::start_with_env(Binary::Lictor, &variables, &["-dev", "-node=n1", &config]);
        agent.wait_for_leadership();
        Server { agent, directory }
    }

    fn set_clock(&self, offset: &str) {
        let [staged, clock] = ["staged", "clock"].map(|name| self.directory.path().join(name));
        fs::write(&staged, offset).and_then(|()| fs::rename(staged, clock)).expect("the directory is writable");
    }

    fn get(&self, path: &str) -> Value {
        get(self.agent.address, path)
    }

    fn set_ca_config(&self, config: &Value) -> Response {
        let body = json!({"Config": config}).to_string();
        request(self.agent.address, "PUT", "/v1/connect/ca/configuration", body.as_bytes())
    }

    /// Generates a root that is valid for 10 days, and returns a CA configuration with that root.
    fn create_root(&self, key_command: &[&str], subject: &str) -> Value {
        let key = self.run_openssl(key_command);
        self.write_pem_file("key.pem", &key);
        let certificate = self.run_openssl(&["req", "-x509", "-key", "key.pem", "-days", "10", "-subj", subject]);
        json!({"root_cert": certificate, "private_key": key})
    }

    fn write_pem_file(&self, name: &str, pem: &Value) {
        fs::write(self.directory.path().join(name), pem.as_str().expect("PEM")).expect("the directory is writable");
    }

    fn run_openssl(&self, arguments: &[&str]) -> Value {
        let output =
            Command::new("openssl").args(arguments).current_dir(&self.directory).output().expect("openssl runs");
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into()
    }
}
