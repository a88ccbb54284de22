//! Enabling ACLs on a server that has data.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;

use real::address::unique_address;
use real::agent::Agent;
use real::http::request;
use tempfile::TempDir;

use super::api::{Api, ROOT_TOKEN, default_deny_acl_flag, eventually, root_token_flag};

/// The data directory and address of a stopped server. Its KV store contains the key `a`.
struct StoppedServer(TempDir, Ipv4Addr);

impl StoppedServer {
    fn with_data() -> StoppedServer {
        let stopped = StoppedServer(tempfile::tempdir().expect("a temporary directory"), unique_address());
        let (_agent, anonymous) = stopped.start(&[]);
        anonymous.call_ok("PUT kv/a 1");
        stopped
    }

    fn with_raised_feature_level(self) -> StoppedServer {
        let (_agent, anonymous) = self.start(&[]);
        anonymous.call_ok(r#"POST query {"Name": "q", "Service": {"Service": "web"}}"#);
        self
    }

    /// Removes the empty files, as some tools do when they copy a directory.
    fn without_empty_files(self) -> StoppedServer {
        for entry in fs::read_dir(self.0.path().join("s1")).unwrap().flatten() {
            if entry.metadata().is_ok_and(|found| found.is_file() && found.len() == 0) {
                fs::remove_file(entry.path()).unwrap();
            }
        }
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
    for stopped in [StoppedServer::with_data(), StoppedServer::with_data().with_raised_feature_level()] {
        let stopped = stopped.without_empty_files();
        for _ in 0..2 {
            let (_agent, anonymous) = stopped.start(&[&default_deny_acl_flag("")]);
            assert_eq!(["GET kv/a", "PUT kv/b", "GET snapshot"].map(|line| anonymous.call_for_status(line)), [403; 3]);
        }
    }
}

#[test]
fn a_configured_management_token_closes_the_bootstrap() {
    let stopped = StoppedServer::with_data();
    let (agent, anonymous) = stopped.start(&[&default_deny_acl_flag(""), &root_token_flag()]);
    assert_eq!(anonymous.call_for_status("GET kv/a"), 403);
    let response = anonymous.call("PUT acl/bootstrap");
    assert!(response.status == 403 && !response.text().contains(ROOT_TOKEN), "{}", response.text());
    Api::of(&agent, ROOT_TOKEN).call_ok("GET kv/a");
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
