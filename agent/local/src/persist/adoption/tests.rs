//! Tests of the takeover of Consul's data directory.

use agent_core::state::tables::Status;
use agent_node_rules::health::spec::CheckKind;
use agent_node_rules::local::PersistedState;
use tempfile::TempDir;

use super::*;

const SERVICE: &str = r#"
    {"Token":"t","Service":{"ID":"b1","Service":"db","Tags":["x"],"Address":"10.0.0.9",
    "TaggedAddresses":{"lan_ipv4":{"Address":"10.0.0.9","Port":99}},"Meta":{"a":"b"},"Port":99,
    "Weights":{"Passing":1,"Warning":1},"EnableTagOverride":true,"Proxy":{"MeshGateway":{},"Expose":{}},
    "Connect":{},"CreateIndex":0,"ModifyIndex":0},"Source":"remote"}"#;
const CHECK: &str = r#"
    {"Check":{"Node":"vm","CheckID":"service:b1","Name":"Service 'db' check","Status":"critical","Notes":"n",
    "Output":"","ServiceID":"b1","ServiceName":"db","ServiceTags":["x"],"Type":"http","Definition":{},
    "CreateIndex":0,"ModifyIndex":0},"ChkType":{"CheckID":"","Name":"","Status":"","Notes":"",
    "ScriptArgs":null,"HTTP":"http://127.0.0.1:9/","Header":{"X":["y"]},"Method":"","Body":"","TCP":"",
    "Interval":15000000000,"AliasNode":"","AliasService":"","DockerContainerID":"","Shell":"","GRPC":"",
    "GRPCUseTLS":false,"TLSSkipVerify":false,"Timeout":3000000000,"TTL":0,"SuccessBeforePassing":0,
    "FailuresBeforeCritical":0,"ProxyHTTP":"","ProxyGRPC":"","DeregisterCriticalServiceAfter":0,
    "OutputMaxSize":0},"Token":"t","Source":"remote"}"#;
const TTL_STATE: &str = r#"
    {"CheckID":"service:b1","Output":"fine","Status":"passing","Expires":1798108375}"#;
const CONSUL_LOG: &str = "alive: n1 10.0.0.1:8301\nclock: 1\n";

fn directory_with(files: &[(&str, &str)]) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = directory.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    directory
}

fn start(directory: &TempDir) -> io::Result<RecordStore> {
    let own = own_directory(directory.path().into());
    let consul = ConsulDirectory::around(&own).unwrap();
    if consul.earlier_adoption()?.is_none() {
        consul.adopt()?;
    }
    Ok(RecordStore::new(own))
}

#[test]
fn consul_registrations_are_imported_once() {
    let directory = directory_with(&[("services/a", SERVICE), ("checks/b", CHECK), ("checks/state/c", TTL_STATE)]);

    let store = start(&directory).unwrap();

    let PersistedState { services, checks, ttl, .. } = store.load(0);
    let [found] = &services[..] else { panic!("{services:?}") };
    assert_eq!((found.service.name.as_str(), found.service.port, found.token.as_str()), ("db", 99, "t"));
    assert!(found.service.enable_tag_override && found.service.meta["a"] == "b" && found.checks.is_empty());
    let [found] = &checks[..] else { panic!("{checks:?}") };
    assert_eq!((found.id.as_str(), found.service_id.as_str(), found.token.as_str()), ("service:b1", "b1", "t"));
    assert!(matches!(&found.kind, CheckKind::Http { .. }), "{found:?}");
    assert_eq!((ttl["service:b1"].status, ttl["service:b1"].output.as_str()), (Status::Passing, "fine"));
    store.remove_service_record("b1").unwrap();
    assert_eq!(start(&directory).unwrap().load(0).services, []);
    assert_eq!(fs::read_to_string(directory.path().join("services/a")).unwrap(), SERVICE);
}

#[test]
fn a_check_that_lictor_cannot_run_stays_critical() {
    let check = CHECK.replace(r#""HTTP":"http://127.0.0.1:9/""#, r#""Future":"x""#);
    let directory = directory_with(&[("services/a", SERVICE), ("checks/b", &check)]);
    let checks = start(&directory).unwrap().load(0).checks;
    assert!(checks[0].kind == CheckKind::Fixed && checks[0].notes.contains("Future"), "{checks:?}");
}

#[test]
fn a_native_service_of_a_newer_consul_is_imported() {
    let service = SERVICE.replace(r#""Connect":{}"#, r#""Connect":{"Native":true},"PeerName":"","Ports":null"#);
    let [plain, native] = [SERVICE, &service]
        .map(|text| start(&directory_with(&[("services/a", text)])).unwrap().load(0).services.remove(0));
    assert_ne!(plain, native);
}

#[test]
fn only_directories_that_consul_used_last_get_a_subdirectory() {
    let cases: [(&[(&str, &str)], bool); 10] = [
        (&[], false),
        (&[(MEMBER_LOG, "alive: n1 10.0.0.1:8301\n"), ("node-id", "")], false),
        (&[(MEMBER_LOG, CONSUL_LOG)], true),
        (&[("raft/raft.db", ""), ("crash-guard", "")], true),
        (&[("raft/wal/wal-meta.db", "")], true),
        (&[("raft/raft.db", ""), ("raft/raft.redb", "")], false),
        (&[(MEMBER_LOG, CONSUL_LOG), ("services/a.consul", SERVICE), ("node-id.copy", "")], false),
        (&[(MEMBER_LOG, CONSUL_LOG), ("services/a", SERVICE), ("services/b", r#"{"version":1}"#)], false),
        (&[("services/a", SERVICE), ("node-id.copy", "")], true),
        (&[("lictor-data/consul.json", "")], true),
    ];
    for (files, is_nested) in cases {
        assert_eq!(own_directory(directory_with(files).path().into()).ends_with(SUBDIRECTORY), is_nested, "{files:?}");
    }
}

#[test]
fn outdated_data_is_not_used_after_consul_has_run_again() {
    let directory = directory_with(&[(MEMBER_LOG, CONSUL_LOG)]);
    start(&directory).unwrap();
    fs::write(directory.path().join(MEMBER_LOG), CONSUL_LOG.repeat(2)).unwrap();
    assert!(start(&directory).unwrap_err().to_string().contains("To migrate again"));
    fs::remove_file(directory.path().join(MEMBER_LOG)).unwrap();
    start(&directory).unwrap();
}
