//! CAs that are about to expire.

use std::process::Command;

use real::pool::{Pool, PoolOptions};
use real::tools::expect_success;

use super::*;

#[test]
fn the_ca_of_the_https_certificate_is_checked_although_no_client_is_verified() {
    let directory = tempfile::tempdir().unwrap();
    let openssl = |line: &str| {
        expect_success(Command::new("openssl").args(line.split(' ')).current_dir(&directory).output().unwrap())
    };
    let issue = |ca_days: u32, own_days: u32| {
        let key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
        openssl(&format!("req -x509 {key} -subj /CN=ca -days {ca_days} -keyout ca.key -out ca.pem"));
        openssl(&format!("req {key} -subj /CN=agent -keyout own.key -out own.csr"));
        openssl(&format!("x509 -req -in own.csr -CA ca.pem -CAkey ca.key -set_serial 2 -days {own_days} -out own.pem"));
    };
    issue(10, 100);
    let files = directory.path().display();
    let agent = start_dev(&[&format!(
        r#"-hcl=ports {{ https = 8501 }}
        tls {{ https {{ ca_file = "{files}/ca.pem" cert_file = "{files}/own.pem" key_file = "{files}/own.key" }} }}"#
    )]);
    expect_problem("certificates", "CA that issued the HTTPS certificate expires in 10 days", || doctor(&agent));

    issue(100, 5);
    agent.run_cli_ok(&["reload"]);
    expect_problem("certificates", "The HTTPS certificate expires in 5 days", || doctor(&agent));

    issue(100, 100);
    agent.run_cli_ok(&["reload"]);
    expect_no_problem("certificates", || doctor(&agent));
}

#[test]
fn a_rotation_ends_the_problem_of_an_expiring_built_in_ca() {
    let config = "tls { internal_rpc { verify_incoming = true verify_outgoing = true verify_server_hostname = true } }";
    let pool = Pool::start(&PoolOptions { servers: 1, clients: 0, clocks: true, config, ..PoolOptions::default() });
    let report = || pool.get_json(0, "/v1/agent/doctor").unwrap_or_default();
    let run = |words: &[&str]| {
        let mut command = pool.host(0).command(&Binary::Lictor.path());
        command.env("CONSUL_HTTP_ADDR", format!("{}:8500", pool.host(0).address)).args(words).output().unwrap()
    };
    poll_until(TIMEOUT, "CA", || run(&["operator", "ca", "list"]).status.success().then_some(()));
    pool.set_clock(0, "+7290d");
    assert!(expect_problem("certificates", "The built-in CA expires in", report).contains("lictor operator ca rotate"));

    expect_success(run(&["operator", "ca", "rotate"]));
    expect_no_problem("certificates", report);
}
