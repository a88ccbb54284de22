//! Tests that invalid plugins are rejected with a clear error.

use crate::fixture::Fixture;
use agent_wasm::{CompileTarget, Grants, Host, Limits, LoadError, WitWorld};
use proptest::prelude::*;
use real::guests::guest_component;

#[tokio::test]
async fn a_loaded_plugin_exposes_its_description() {
    let fixture = Fixture::new();
    let plugin = fixture.load("hostile").await;
    let said = plugin.description();
    assert_eq!(
        (said.name.as_str(), said.version.as_str(), plugin.world()),
        ("hostile", "1.2.3", WitWorld::HealthCheck)
    );
    let wrong = said.schema.check(&serde_json::json!({"do": 1})).unwrap_err();
    assert_eq!(wrong.messages, ["/do: must be a string, not an integer"]);
    assert_eq!(said.wants.directories, ["/"]);
}

/// Replaces a name in a component with another name of the same length.
fn replace_name_in_component(component: &[u8], from: &str, to: &str) -> Vec<u8> {
    assert_eq!(from.len(), to.len());
    let mut bytes = component.to_vec();
    let found: Vec<usize> =
        (0..bytes.len() - from.len()).filter(|at| bytes[*at..].starts_with(from.as_bytes())).collect();
    assert!(!found.is_empty(), "{from} is in the component");
    for at in found {
        bytes[at..at + from.len()].copy_from_slice(to.as_bytes());
    }
    bytes
}

async fn load_error_message(component: Vec<u8>) -> String {
    let fixture = Fixture::with_settings(None, 64 << 20, rustls::RootCertStore::empty());
    let error = fixture.host.load(component).await.unwrap_err();
    fixture.assert_host_unharmed().await;
    error.to_string()
}

#[tokio::test]
async fn a_file_that_is_not_a_valid_component_is_rejected_with_the_reason() {
    let whole = guest_component("trivial");
    for (bytes, words) in [
        (vec![], "the file is empty"),
        (b"#!/bin/sh\nexit 0\n".to_vec(), "does not start with the WebAssembly header"),
        (b"\0asm\x01\0\0\0".to_vec(), "the module is not a program"),
        (b"\0asm\x0d\0\x01\0".to_vec(), "This plugin exports nothing"),
        (whole[..6].to_vec(), "is truncated"),
        (whole[..whole.len() / 2].to_vec(), "damaged, truncated"),
        (whole[..whole.len() - 1].to_vec(), "damaged, truncated"),
        (vec![0; (64 << 20) + 1], "size limit of 64 MiB"),
    ] {
        let text = load_error_message(bytes).await;
        assert!(text.contains(words), "{text:?} does not say {words:?}");
    }
}

#[tokio::test]
async fn loading_fails_with_an_error_that_names_the_unsupported_interface_or_version() {
    let trivial = guest_component("trivial");
    let text = load_error_message(replace_name_in_component(
        &trivial,
        "lictor:plugin/check@1.3.0",
        "lictor:plugin/chuck@1.3.0",
    ))
    .await;
    assert!(text.contains("a check, notifier, discoverer or renderer"), "{text}");
    assert!(text.contains("lictor:plugin/chuck@1.3.0"), "{text}");
    for version in ["1.4.0", "2.0.0"] {
        let newer = format!("lictor:plugin/check@{version}");
        let text = load_error_message(replace_name_in_component(&trivial, "lictor:plugin/check@1.3.0", &newer)).await;
        assert!(
            text.contains(&format!("requires {newer}, but this agent provides lictor:plugin@1.3.0: upgrade")),
            "{text}"
        );
    }
    let text =
        load_error_message(replace_name_in_component(&trivial, "wasi:cli/environment@", "wasi:cli/surrounding@")).await;
    assert!(text.contains("imports wasi:cli/surrounding@") && text.contains("provides only"), "{text}");
}

/// The SDK of lictor 0.10 imported these interfaces under the version 1.2.0.
#[tokio::test]
async fn a_plugin_that_imports_the_extensions_of_0_10_loads() {
    let component = replace_name_in_component(&guest_component("extended"), "@1.3.0", "@1.2.0");
    let plugin = Fixture::new().host.load(component).await.unwrap();
    let ran = plugin.check(&Grants { system: true, ..Grants::default() }, &Limits::default(), "", "{}").await;
    assert_eq!(ran.result.unwrap().output, "up");
}

#[tokio::test]
async fn an_unknown_import_is_accepted_only_if_it_has_nothing_but_types() {
    // Each declares the type 0 in an instance, and exports it as `kind`: as a type, or as a function of that type.
    let with_type = b"\x01\x6d\x01\x01a\x04\x00\x04kind\x03\x00\x00";
    let with_function = b"\x01\x40\x00\x01\x00\x04\x00\x04kind\x01\x00";
    let component = |declarations: &[u8]| {
        let mut component = guest_component("trivial");
        let index = wasmparser::Validator::new().validate_all(&component).unwrap().as_ref().component_type_count();
        let instance_type = [b"\x01\x42\x02", declarations].concat();
        let import = [&b"\x01\x00\x0ftool:init/types\x05"[..], &[0x80 | index as u8, (index >> 7) as u8]].concat();
        for (section, content) in [(7, instance_type), (10, import)] {
            component.extend([section, content.len() as u8]);
            component.extend(content);
        }
        component
    };

    Fixture::new().host.load(component(with_type)).await.unwrap();
    let refusal = load_error_message(component(with_function)).await;
    assert!(refusal.contains("the plugin imports tool:init/types"), "{refusal}");
}

#[tokio::test]
async fn a_plugin_can_want_files_serial_ports_and_pings() {
    let wants = Fixture::new().load("extended").await.description().wants.clone();
    assert_eq!([wants.files, wants.serial, wants.icmp], [["/run/alarm"], ["/dev/ttyUSB0"], ["the router"]]);
}

#[tokio::test]
async fn loading_fails_if_the_describe_function_traps() {
    let text = load_error_message(guest_component("trapping")).await;
    assert!(text.contains("describe function failed: the plugin crashed"), "{text}");
}

#[tokio::test]
async fn precompiled_code_runs_only_on_its_target_architecture() {
    let fixture = Fixture::new();
    let trivial = guest_component("trivial");
    let (here, elsewhere) = match cfg!(target_arch = "aarch64") {
        true => (CompileTarget::Aarch64, CompileTarget::X86_64),
        false => (CompileTarget::X86_64, CompileTarget::Aarch64),
    };
    for target in [here, CompileTarget::Portable] {
        let compiled = Host::compile(&trivial, target).unwrap();
        assert_eq!(fixture.host.load(compiled.clone()).await.unwrap_err(), LoadError::Precompiled);
        let plugin = fixture.host.load_trusted_file(compiled).await.unwrap();
        let ran = plugin.check(&Grants::default(), &Limits::default(), "", "{}").await;
        assert_eq!(ran.result.unwrap().output, "ok");
    }
    let compiled = Host::compile(&trivial, elsewhere).unwrap();
    let error = fixture.host.load_trusted_file(compiled).await.unwrap_err().to_string();
    assert!(error.contains("incompatible with this agent") && error.contains("lictor plugin compile"), "{error}");
    fixture.assert_host_unharmed().await;
}

#[tokio::test]
async fn the_cpu_limit_also_applies_to_interpreted_plugins() {
    let fixture = Fixture::new();
    let compiled = Host::compile(&guest_component("hostile"), CompileTarget::Portable).unwrap();
    let plugin = fixture.host.load_trusted_file(compiled).await.unwrap();
    let limits = Limits { portable_cpu: std::time::Duration::from_millis(300), ..Limits::default() };
    let ran = plugin.check(&Grants::default(), &limits, "", r#"{"do": "spin"}"#).await;
    crate::fixture::assert_report_contains(&ran, &["used its 300 ms of CPU time"]);
    fixture.assert_host_unharmed().await;
}

/// Random corruption is either rejected or harmless, and never causes a panic.
#[test]
fn damaged_components_never_panic() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let fixture = Fixture::with_settings(None, 64 << 20, rustls::RootCertStore::empty());
    let whole = guest_component("trivial");
    let damage = (0..whole.len(), prop::collection::vec((0..whole.len(), any::<u8>()), 1..4), any::<bool>());
    let config = ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() };
    let rng = proptest::test_runner::TestRng::deterministic_rng(proptest::test_runner::RngAlgorithm::ChaCha);
    let mut runner = proptest::test_runner::TestRunner::new_with_rng(config, rng);
    let ran = runner.run(&damage, |(end, bytes, cut)| {
        let mut damaged = whole.clone();
        bytes.iter().for_each(|(at, byte)| damaged[*at] = *byte);
        damaged.truncate(if cut { end } else { whole.len() });
        if let Err(error) = runtime.block_on(fixture.host.load(damaged)) {
            prop_assert!(!error.to_string().is_empty());
        }
        prop_assert_eq!(fixture.host.memory_in_use(), 0);
        Ok(())
    });
    ran.unwrap();
}
