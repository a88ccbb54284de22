//! Scheduled backups, which the `backup` configuration block sets up.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use real::pool::repeat_for;

use super::named_hosts::Lab;
use crate::authorization::api::{Api, eventually, json_str_or_empty};

#[test]
fn backup_rotation_deletes_only_the_files_of_its_own_cluster() {
    let mut lab = Lab::new();
    let block = format!(r#"-hcl=backup {{ interval = "1s" retain = 2 directory = {:?} }}"#, lab.path("backups"));
    let server = lab.bootstrap("server", &[&block]);
    ["1", "2", "3"].iter().for_each(|value| write_and_await_backup(&server, value));
    let saved = list_archives(&lab, "backups");
    assert_eq!(saved.len(), 2);
    assert_eq!(fs::metadata(&saved[1]).unwrap().permissions().mode() & 0o777, 0o600);

    server.call_ok("PUT kv/k?cas=0 rejected");
    repeat_for(Duration::from_secs(3), || assert_eq!(list_archives(&lab, "backups"), saved));
    eventually("confirmation of the unchanged backup", || read_gauge(&server, "backup.age") < 2.0);

    lab.destroy("server");
    lab.bootstrap("server", &[&block]);
    ["a", "b", "c"].iter().for_each(|value| write_and_await_backup(&server, value));
    lab.run(&server, &format!("snapshot restore {}", saved[1].display()));
    assert_eq!(server.call("GET kv/k?raw").text(), "3");
}

#[test]
fn backups_resume_after_the_backup_command_fails_or_an_archive_is_damaged() {
    let mut lab = Lab::new();
    let block =
        format!(r#"-hcl=backup {{ interval = "1s" command = "cp $LICTOR_BACKUP_FILE {}/" }}"#, lab.path("remote"));
    let server = lab.bootstrap("server", &[&block]);
    eventually("failures", || read_gauge(&server, "backup.failures") >= 3.0);
    assert!(read_gauge(&server, "backup.age") >= 2.0 && read_gauge(&server, "backup.index") < 1.0);

    lab.kill("server");
    fs::create_dir(lab.path("remote")).unwrap();
    lab.bootstrap("server", &[&block]);
    eventually("successful command", || read_gauge(&server, "backup.index") > 0.0);
    lab.run(&server, &format!("snapshot inspect {}", list_archives(&lab, "remote")[0].display()));

    lab.kill("server");
    let damaged = list_archives(&lab, "server/backups").pop().unwrap();
    fs::write(&damaged, "damaged").unwrap();
    lab.bootstrap("server", &[&block]);
    eventually("replacement", || read_gauge(&server, "backup.index") > 0.0);
    assert!(damaged.with_added_extension("damaged").exists());
    for archive in list_archives(&lab, "server/backups") {
        lab.run(&server, &format!("snapshot inspect {}", archive.display()));
        assert!(!archive.to_string_lossy().contains("-000000000000-"), "{archive:?} is empty");
    }
}

#[test]
fn backups_continue_after_the_raft_index_goes_back() {
    let mut lab = Lab::new();
    let block = format!(r#"-hcl=backup {{ interval = "1s" retain = 1 directory = {:?} }}"#, lab.path("backups"));
    lab.bootstrap("server", &[]);
    lab.kill("server");
    assert!(Command::new("cp").args(["-a", &lab.path("server"), &lab.path("old")]).status().unwrap().success());
    let server = lab.bootstrap("server", &[&block]);
    (0..50).for_each(|value| _ = server.call_ok(&format!("PUT kv/k {value}")));
    write_and_await_backup(&server, "lost");
    lab.destroy("server");
    let lost = list_archives(&lab, "backups").pop().unwrap().with_added_extension("before-rollback");

    fs::rename(lab.path("old"), lab.path("server")).unwrap();
    lab.bootstrap("server", &[&block]);
    eventually("backup of the older state", || (1.0..50.0).contains(&read_gauge(&server, "backup.index")));
    write_and_await_backup(&server, "new");
    lab.run(&server, &format!("snapshot restore {}", lost.display()));
    assert_eq!(server.call("GET kv/k?raw").text(), "lost");
}

#[test]
fn invalid_backup_settings_are_rejected() {
    let lab = Lab::new();
    let offline = Api { address: real::address::unique_address(), secret: String::new() };
    let config = r#"data_dir = "x" bind_addr = "127.0.0.1" backup { interval = "0s" retain = -1 }"#;
    fs::write(lab.path("agent.hcl"), config).unwrap();
    let error = lab.try_run(&offline, "validate agent.hcl").unwrap_err();
    assert!(["backup.interval", "backup.retain", "server = true"].iter().all(|part| error.contains(part)), "{error}");
}

fn write_and_await_backup(server: &Api, value: &str) {
    server.call_ok(&format!("PUT kv/k {value}"));
    let index = server.call_ok("GET kv/k")[0]["ModifyIndex"].as_f64().expect("an index");
    eventually("backup", || read_gauge(server, "backup.index") >= index);
}

fn read_gauge(server: &Api, name: &str) -> f64 {
    let metrics = server.call_ok("GET agent/metrics");
    let found = metrics["Gauges"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|gauge| json_str_or_empty(&gauge["Name"]).ends_with(name));
    found.and_then(|gauge| gauge["Value"].as_f64()).expect("the gauge exists")
}

fn list_archives(lab: &Lab, directory: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(lab.path(directory)).expect("the directory exists").flatten().map(|entry| entry.path());
    let mut archives: Vec<_> = files.filter(|path| path.extension().is_some_and(|suffix| suffix == "snap")).collect();
    archives.sort();
    archives
}
