//! Enabling ACLs on a server that has data, and upgrading a server on which version 0.6 left ACLs unenforced.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;

use real::address::unique_address;
use real::agent::Agent;
use real::http::request;
use tempfile::TempDir;

use super::api::{Api, ROOT_TOKEN, default_deny_acl_flag, eventually, json_str_or_empty, root_token_flag};

/// The data directory and address of a stopped server. Its KV store contains the key `a`.
struct StoppedServer(TempDir, Ipv4Addr);

impl StoppedServer {
    fn with_data() -> StoppedServer {
        let stopped = StoppedServer(tempfile::tempdir().expect("a temporary directory"), unique_address());
        let (_agent, anonymous) = stopped.start(&[]);
        anonymous.call_ok("PUT kv/a 1");
        stopped
    }

    /// Returns a stopped server that looks as if version 0.6 had left its ACLs unenforced. That happened when ACLs were
    /// enabled on a server that already had data.
    ///
    /// The server has a raised feature level, no token and no `acl-upgrade-done` file.
    fn with_unenforced_acls() -> StoppedServer {
        StoppedServer::with_data().with_raised_feature_level().remove_acl_upgrade_marker()
    }

    fn with_raised_feature_level(self) -> StoppedServer {
        let (_agent, anonymous) = self.start(&[]);
        anonymous.call_ok(r#"POST query {"Name": "q", "Service": {"Service": "web"}}"#);
        self
    }

    fn remove_acl_upgrade_marker(self) -> StoppedServer {
        fs::remove_file(self.0.path().join("s1/acl-upgrade-done")).expect("every start writes it");
        self
    }

    fn start(&self, flags: &[&str]) -> (Agent, Api) {
        let mut agent =
            Agent::start_member(self.0.path(), "s1", self.1, &[], &[&["-server", "-bootstrap"], flags].concat());
        agent.wait_for_leadership();
        let anonymous = Api::of(&agent, "");
        (agent, anonymous)
    }
}

#[test]
fn acls_are_enforced_as_soon_as_they_are_enabled() {
    for stopped in
        [StoppedServer::with_data().with_raised_feature_level(), StoppedServer::with_data().remove_acl_upgrade_marker()]
    {
        for _ in 0..2 {
            let (_agent, anonymous) = stopped.start(&[&default_deny_acl_flag("")]);
            assert_eq!(["GET kv/a", "PUT kv/b", "GET snapshot"].map(|line| anonymous.call_for_status(line)), [403; 3]);
        }
    }
}

#[test]
fn acls_become_enforced_once_a_management_token_is_configured() {
    let stopped = StoppedServer::with_unenforced_acls();
    let (agent, anonymous) = stopped.start(&[&default_deny_acl_flag(""), &root_token_flag()]);
    assert_eq!(anonymous.call_for_status("GET kv/a"), 403);
    let response = anonymous.call("PUT acl/bootstrap");
    assert!(response.status == 403 && !response.text().contains(ROOT_TOKEN), "{}", response.text());
    Api::of(&agent, ROOT_TOKEN).call_ok("GET kv/a");
}

#[test]
fn a_server_logs_an_error_while_its_acls_are_unenforced() {
    let stopped = StoppedServer::with_unenforced_acls();
    for _ in 0..2 {
        let (mut agent, anonymous) = stopped.start(&[&default_deny_acl_flag("")]);
        anonymous.call_ok("GET kv/a");
        eventually("error", || {
            agent.output_lines().iter().any(|line| line.contains("ERROR") && line.contains("NOT enforced"))
        });
    }
    let (agent, anonymous) = stopped.start(&[&default_deny_acl_flag("")]);
    let root = Api::of(&agent, json_str_or_empty(&anonymous.call_ok("PUT acl/bootstrap")["SecretID"]));
    assert_eq!([anonymous.call_for_status("GET kv/a"), root.call_for_status("GET kv/a")], [403, 200]);
}

#[test]
fn restoring_a_snapshot_without_tokens_keeps_acls_enforced() {
    let stopped = StoppedServer::with_data();
    let snapshot = stopped.start(&[]).1.call("GET snapshot").body;
    let (agent, anonymous) = stopped.start(&[&default_deny_acl_flag(""), &root_token_flag()]);
    let root = Api::of(&agent, ROOT_TOKEN);
    eventually("management token", || root.call_for_status("GET kv/a") == 200);
    assert_eq!(request(agent.address, "PUT", &format!("/v1/snapshot?token={ROOT_TOKEN}"), &snapshot).status, 200);
    assert_eq!(anonymous.call_for_status("GET kv/a"), 403);
    eventually("reinstalled token", || root.call_for_status("GET kv/a") == 200);
}

#[test]
fn files_with_tokens_are_readable_only_by_their_owner() {
    let stopped = StoppedServer::with_data();
    stopped.start(&[]).1.call_ok(r#"PUT agent/service/register {"Name": "web"}"#);
    let data = stopped.0.path().join("s1");
    let service = fs::read_dir(data.join("services")).unwrap().next().unwrap().unwrap().path();
    assert_eq!([data.join("raft"), service].map(|path| path.metadata().unwrap().mode() & 0o077), [0, 0]);
}
