//! Tests notifiers, discoverers, components that implement several plugin kinds at once, and components built for
//! earlier versions of lictor.

use agent_node_rules::plugin::notification::Notification;
use agent_wasm::{CompileTarget, Grants, Host, Limits, WitWorld};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::fixture::{Fixture, assert_report_contains, network_grants};

#[tokio::test]
async fn one_component_can_act_as_check_and_notifier_and_discoverer() {
    let fixture = Fixture::new();
    let plugin = fixture.load("devices").await;
    assert_eq!(WitWorld::ALL.map(|world| plugin.supports(world)), [true, false, true, true]);
    let grants = Grants::default();
    let limits = Limits::default();

    let sample = Notification::sample("dc1", "n1", 1);
    plugin.notify(&grants, &limits, "ops", "{}", &sample).await.result.unwrap();
    let failure = plugin.notify(&grants, &limits, "ops", r#"{"fail": 1}"#, &sample).await.result.unwrap_err();
    assert_eq!(failure.to_string(), format!("rejected {}", sample.title));

    let found = plugin.discover(&grants, &limits, "lan", r#"{"count": 2}"#).await.result.unwrap();
    assert_eq!((found.len(), found[1].id.as_str(), found[1].port), (2, "printer-1", 631));
    let failure = plugin.discover(&grants, &limits, "lan", r#"{"count": 1025}"#).await.result.unwrap_err();
    assert!(failure.to_string().contains("the limit is 1024"), "{failure}");

    let failure = fixture.load("trivial").await.discover(&grants, &limits, "lan", "{}").await.result.unwrap_err();
    assert_eq!(failure.to_string(), "the plugin trivial is a health check and cannot run as a discoverer");
}

#[tokio::test]
async fn a_plugin_built_for_version_0_6_runs_unchanged() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            while stream.read(&mut [0; 100]).await.is_ok_and(|length| length > 0) {
                stream.write_all(b"+PONG\r\n").await.unwrap();
            }
        }
    });
    let component = include_bytes!("../../../../tests/cases/data/redis-0.6.wasm").to_vec();
    let fixture = Fixture::new();
    for file in [Host::compile(&component, CompileTarget::Portable).unwrap(), component] {
        let plugin = fixture.host.load_trusted_file(file).await.unwrap();
        let config = serde_json::json!({"address": address}).to_string();
        assert_report_contains(
            &plugin.check(&network_grants(&[&address]), &Limits::default(), "", &config).await,
            &["Passing"],
        );
    }
}

#[tokio::test]
async fn a_plugin_built_for_version_0_7_runs_unchanged() {
    run_devices_plugin(include_bytes!("../../../../tests/cases/data/devices-0.7.wasm")).await;
}

/// An `edge` binary cannot compile its plugins again, so an update of wasmtime must keep the layout of their code.
#[tokio::test]
async fn a_plugin_precompiled_by_version_0_9_runs_unchanged() {
    run_devices_plugin(include_bytes!("../../../../tests/cases/data/devices-0.9.cwasm")).await;
}

#[tokio::test]
async fn only_code_of_the_previous_engine_is_outdated() {
    let fixture = Fixture::new();
    let component = include_bytes!("../../../../tests/cases/data/devices-0.7.wasm");
    let current = Host::compile(component, CompileTarget::Portable).unwrap();
    assert!(!Host::is_outdated(component) && !Host::is_outdated(&current));
    assert!(!fixture.host.load_trusted_file(current).await.unwrap().is_outdated());
    let previous = include_bytes!("../../../../tests/cases/data/devices-0.9.cwasm");
    assert_eq!(agent_wasm::check_precompiled(previous), Ok(()));
    assert!(Host::is_outdated(previous));
    assert!(fixture.host.load_trusted_file(previous.to_vec()).await.unwrap().is_outdated());
}

async fn run_devices_plugin(file: &[u8]) {
    let device = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = device.local_addr().unwrap().to_string();
    tokio::spawn(async move { device.send_to(b"here", device.recv_from(&mut [0; 100]).await.unwrap().1).await });
    let fixture = Fixture::new();
    let plugin = fixture.host.load_trusted_file(file.to_vec()).await.unwrap();
    let grants = network_grants(&[&address]);
    let limits = Limits::default();

    let config = serde_json::json!({"use": "udp", "with": address}).to_string();
    assert_report_contains(&plugin.check(&grants, &limits, "", &config).await, &["Passing: here"]);
    let sample = Notification::sample("dc1", "n1", 1);
    plugin.notify(&grants, &limits, "ops", "{}", &sample).await.result.unwrap();
    let failure = plugin.notify(&grants, &limits, "ops", r#"{"fail": 1}"#, &sample).await.result.unwrap_err();
    assert_eq!(failure.to_string(), format!("rejected {}", sample.title));
    assert_eq!(plugin.discover(&grants, &limits, "lan", r#"{"count": 2}"#).await.result.unwrap().len(), 2);
}

/// The adapter in Go's components takes an empty read for the end of the file.
#[tokio::test]
async fn a_read_that_does_not_block_returns_the_data_of_a_file() {
    let fixture = Fixture::new();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "disk 2 has failed").unwrap();
    let grants = Grants { files: vec![file.path().into()], ..Grants::default() };
    let ran = fixture.load("extended").await.check(&grants, &Limits::default(), "", "{}").await;
    assert_eq!(ran.result.unwrap().output, "disk 2 has failed");
}
