//! Runs the `postgres` check against a real server, with each authentication method.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use real::agent::AGENT_TIMEOUT;
use real::plugins::{PluginAgent, assert_plugin_results, precompiled_component_path};
use real::pool::poll_until;
use real::servers::Server;
use real::tls_files::TlsFiles;
use real::tools::{expect_success, installed_tool_command};
use serde_json::json;

/// The UID of Debian's `nobody` user. PostgreSQL refuses to run as root.
const NOBODY_UID: u32 = 65_534;

#[track_caller]
fn assert_authenticates_with(method: &str) {
    let server = start_postgres(method, None);
    let ask = |password: &str, query: Option<&str>| {
        let address = server.address.to_string();
        let mut config = json!({"address": address, "user": "monitor", "database": "postgres", "password": password});
        if let Some(query) = query {
            config["query"] = query.into();
            config["warning_above"] = 5.into();
        }
        config
    };
    let mut cases = vec![
        (ask("secret", None), "passing", "let monitor in"),
        (ask("secret", Some("select 7")), "warning", "is 7, above 5"),
        (ask("secret", Some("select nonsense")), "critical", "column \"nonsense\" does not exist"),
    ];
    if method != "trust" {
        cases.push((ask("wrong", None), "critical", "password authentication failed"));
    }
    assert_plugin_results("postgres", &format!("network = [\"{}\"]", server.address), &cases);
}

#[test]
fn the_postgres_check_logs_in_to_a_server_that_requires_no_password() {
    assert_authenticates_with("trust");
}

#[test]
fn the_postgres_check_logs_in_with_a_cleartext_password() {
    assert_authenticates_with("password");
}

#[test]
fn the_postgres_check_logs_in_with_md5() {
    assert_authenticates_with("md5");
}

#[test]
fn the_postgres_check_logs_in_with_scram() {
    assert_authenticates_with("scram-sha-256");
}

#[test]
fn the_postgres_check_negotiates_tls_and_never_falls_back_to_plain_text() {
    let files = TlsFiles::generate();
    let secure = start_postgres("scram-sha-256", Some(&files));
    let plain = start_postgres("trust", None);
    let ask = |server: &Server, tls: bool, pinned: &str| {
        let config = json!({
            "address": server.address, "tls": tls, "user": "monitor", "database": "postgres", "password": "secret",
            "query": "select ssl from pg_stat_ssl where pid = pg_backend_pid()", "equals": "t",
        });
        json!({"Config": config, "TLSPins": [files.fingerprint(pinned)]})
    };
    let cases = [
        (ask(&secure, true, "device"), "passing", "is t"),
        (ask(&secure, true, "server"), "critical", "is not pinned"),
        (ask(&secure, false, "device"), "critical", "without TLS"),
        (json!({"Config": ask(&secure, false, "device")["Config"]}), "critical", "no encryption"),
        (ask(&plain, true, "device"), "critical", "does not offer TLS"),
    ];
    let allow = format!("network = [\"{}\", \"{}\"]", secure.address, plain.address);
    let agent = PluginAgent::start(&[("postgres", &precompiled_component_path("postgres"), &allow)]);
    agent.assert_results_with_check_fields("postgres", &cases);
}

/// Installs `device.pem` as the server certificate of a database cluster, and makes the cluster reject unencrypted
/// connections.
fn require_tls(data: &Path, files: &TlsFiles) {
    for (from, to) in [("device.pem", "server.crt"), ("device.key", "server.key")] {
        fs::copy(files.path(from), data.join(to)).expect("a copy");
        fs::set_permissions(data.join(to), fs::Permissions::from_mode(0o600)).expect("a private file");
        if rustix::process::geteuid().is_root() {
            chown(data.join(to), Some(NOBODY_UID), Some(NOBODY_UID)).expect("a file of nobody's");
        }
    }
    fs::write(data.join("pg_hba.conf"), "hostssl all all 127.0.0.0/8 scram-sha-256\n").expect("a file");
}

/// Returns a command that runs as a user other than root.
fn non_root_command(name: &str) -> Command {
    if !rustix::process::geteuid().is_root() {
        return installed_tool_command(name);
    }
    let mut command = installed_tool_command("setpriv");
    command.args([format!("--reuid={NOBODY_UID}"), format!("--regid={NOBODY_UID}")]).arg("--clear-groups");
    // PostgreSQL may be unpacked in root's home directory, which the user `nobody` can read only with the capability
    // `dac_read_search`. `no_setuid_fixup` makes that capability apply to access(2) too.
    command.args(["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search", "--securebits=+no_setuid_fixup"]);
    command.arg(name).current_dir("/");
    command
}

fn start_postgres(method: &str, tls: Option<&TlsFiles>) -> Server {
    let at =
        |address: SocketAddr| ["-h".to_owned(), address.ip().to_string(), "-p".to_owned(), address.port().to_string()];
    let server = Server::start(|folder, address| {
        let data = init_database_cluster(folder, method);
        let mut command = non_root_command("postgres");
        if let Some(files) = tls {
            require_tls(&data, files);
            command.arg("-l");
        }
        command.arg("-D").arg(data).args(at(address)).args(["-F", "-k", ""]);
        command
    });
    // PostgreSQL listens before it is ready, and rejects all clients until then.
    poll_until(AGENT_TIMEOUT, "PostgreSQL that lets clients in", || {
        let asked = installed_tool_command("pg_isready").arg("-q").args(at(server.address)).status();
        asked.expect("pg_isready runs").success().then_some(())
    });
    server
}

/// Creates a database cluster whose superuser `monitor` has the password `secret` and uses this authentication method.
fn init_database_cluster(folder: &Path, method: &str) -> PathBuf {
    let data = folder.join("data");
    let secret = folder.join("secret");
    fs::write(&secret, "secret\n").expect("a file");
    if rustix::process::geteuid().is_root() {
        chown(folder, Some(NOBODY_UID), Some(NOBODY_UID)).expect("a folder of nobody's");
        chown(&secret, Some(NOBODY_UID), Some(NOBODY_UID)).expect("a file of nobody's");
    }
    let mut make = non_root_command("initdb");
    // The locale of the user running the tests may not be installed.
    make.env("LC_ALL", "C").env_remove("LANG").args(["-N", "-U", "monitor", "-A", method]);
    let made = make.arg("--pwfile").arg(secret).arg("-D").arg(&data).output().expect("initdb runs");
    expect_success(made);
    data
}
