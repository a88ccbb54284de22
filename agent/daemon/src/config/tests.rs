//! End-to-end tests that load files and flags, and check the configuration or Consul's error message.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_compat::goflag;
use agent_core::state::tables::AutopilotConfig;
use agent_runtime::env::ListenAddress;
use agent_runtime::telemetry::Level;

use super::*;

fn testdata(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/config/testdata").join(name)
}

fn load_with_flags(words: &[&str]) -> Result<LoadedConfig, ConfigError> {
    let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
    load(&goflag::parse(&agent_flags(), &words).expect("the flags of the test are right"))
}

fn load_testdata_file(name: &str) -> LoadedConfig {
    let file = testdata(name);
    load_with_flags(&["-config-file", &file.display().to_string()]).expect("an accepted file")
}

fn rejection_message(hcl: &str) -> String {
    let text = format!("data_dir = \"/x\" bind_addr = \"127.0.0.1\" {hcl}");
    let refused = decode("case.hcl", &text, Format::Hcl).and_then(|document| {
        build_loaded_config(&document, false, &interfaces_with_addresses(&["10.1.2.3"]), Vec::new())
    });
    refused.expect_err(hcl).to_string()
}

#[test]
fn invalid_configs_are_rejected_with_consuls_messages() {
    let cases = include_str!("testdata/refused.txt");
    let mut wrong = Vec::new();
    let (_explanation, cases) = cases.split_once("\n").expect("the first line explains");
    for case in cases.split("\n==\n") {
        let (hcl, message) = case.split_once("\n--\n").expect("a case has two parts");
        let said = rejection_message(hcl);
        if said.trim_end() != message.trim_end() {
            wrong.push((hcl, message, said));
        }
    }
    assert_eq!(wrong, Vec::new());
}

#[test]
fn a_server_config_file_is_loaded() {
    let LoadedConfig { config, warnings, definitions, .. } = load_testdata_file("accepted/server.hcl");
    assert_eq!(warnings, vec!["bootstrap = true: do not enable unless necessary"]);
    assert_eq!((config.identity.node_name.as_str(), config.identity.datacenter.as_str()), ("attic", "office-1"));
    assert_eq!((config.server.enabled, config.server.bootstrap, config.server.raft_multiplier), (true, true, 5));
    let local = SocketAddr::from((Ipv4Addr::LOCALHOST, 8500));
    let socket = ListenAddress::Unix("/run/lictor.sock".into());
    assert_eq!(config.network.http, vec![socket, ListenAddress::Tcp(local)]);
    assert_eq!(config.network.dns.len(), 2);
    assert_eq!((config.dns.node_ttl_s, config.dns.service_ttl_s("web"), config.dns.service_ttl_s("x")), (30, 60, 5));
    assert_eq!((config.dns.soa.min_ttl_s, config.dns.soa.refresh_s, config.dns.recursors.len()), (7, 3600, 2));
    assert_eq!((config.limits.http_conns_per_client_max, config.limits.kv_value_bytes_max), (50, 1 << 20));
    assert_eq!(config.telemetry.block, vec!["consul.raft"]);
    assert_eq!((config.leave.on_terminate, config.leave.skip_on_interrupt), (false, true));
    assert_eq!((definitions.services.len(), definitions.checks.len()), (1, 1));
}

#[test]
fn a_discover_block_is_loaded() {
    let lan = &load_testdata_file("accepted/discover.hcl").config.discover["lan"];
    assert_eq!((lan.config.as_str(), lan.policy.checks.len()), (r#"{"services":[{"type":"_ipp._tcp"}]}"#, 1));
}

#[test]
fn config_files_from_consul_client_test_suites_are_accepted() {
    for name in ["accepted/go_client.json", "accepted/python_client.json", "accepted/nested_lists.json"] {
        let loaded = load_testdata_file(name);
        assert!(loaded.config.network.bind.is_loopback(), "{name}");
    }
}

#[test]
fn an_ignored_key_causes_a_warning_unless_it_has_its_default_value() {
    let text = r#"data_dir = "/x" bind_addr = "127.0.0.1" protocol = 2 raft_protocol = 3
        retry_join_wan = [] autopilot { redundancy_zone_tag = "rack" }"#;
    let document = decode("case.hcl", text, Format::Hcl).expect("known keys");
    let loaded = build_loaded_config(&document, false, &[], Vec::new()).expect("valid values");
    let warning = |key: &str| format!("key {key:?} is accepted but not implemented yet: ignored");
    assert_eq!(loaded.warnings, [warning("autopilot.redundancy_zone_tag")]);
}

#[test]
fn unimplemented_settings_are_reported_as_ignored() {
    for (hcl, key) in [
        ("enable_debug = true", "enable_debug"),
        ("ports { grpc = 8502 }", "ports.grpc"),
        ("dns_config { allow_stale = false }", "dns_config.allow_stale"),
        ("dns_config { max_stale = \"5s\" }", "dns_config.max_stale"),
    ] {
        assert_eq!(decode("case.hcl", hcl, Format::Hcl).expect("known keys").ignored_keys(), [key], "{hcl}");
    }
    let harmless = r#"ports { grpc = -1 } dns_config { allow_stale = true max_stale = "87600h" }
        telemetry { prometheus_retention_time = "60s" }"#;
    assert_eq!(decode("case.hcl", harmless, Format::Hcl).expect("known keys").ignored_keys(), Vec::<String>::new());
}

#[test]
fn autopilot_settings_are_parsed_and_validated() {
    let autopilot = |inside: &str| {
        let text = format!(r#"data_dir = "/x" bind_addr = "127.0.0.1" autopilot {{ {inside} }}"#);
        let document = decode("case.hcl", &text, Format::Hcl).expect("known keys");
        build_loaded_config(&document, false, &[], Vec::new())
            .map(|loaded| loaded.config.autopilot)
            .map_err(|error| error.to_string())
    };
    let all = r#"cleanup_dead_servers = false last_contact_threshold = "300ms" max_trailing_logs = 7 min_quorum = 3
        server_stabilization_time = "20s" redundancy_zone_tag = "z" disable_upgrade_migration = true upgrade_version_tag = "v""#;
    let expected = AutopilotConfig {
        cleanup_dead_servers: false,
        last_contact_threshold_ns: 300_000_000,
        max_trailing_logs: 7,
        min_quorum: 3,
        server_stabilization_time_ns: 20_000_000_000,
        redundancy_zone_tag: "z".to_owned(),
        disable_upgrade_migration: true,
        upgrade_version_tag: "v".to_owned(),
        ..AutopilotConfig::default()
    };
    assert_eq!(autopilot(all), Ok(expected));
    assert_eq!(autopilot(""), Ok(AutopilotConfig::default()));
    for (inside, reason) in [
        ("min_quorum = -1", "autopilot.min_quorum cannot be -1"),
        ("max_trailing_logs = -1", "autopilot.max_trailing_logs cannot be -1"),
        (r#"last_contact_threshold = "x""#, "autopilot.last_contact_threshold: invalid duration"),
    ] {
        assert!(autopilot(inside).expect_err(inside).contains(reason), "{inside}");
    }
}

/// Saves `text` in a file called `name` in three ways: as UTF-8 with a BOM, as UTF-16, and with CR line endings.
/// Asserts that all three load as the same configuration, and returns that configuration.
fn load_in_all_encodings(name: &str, text: &str) -> LoadedConfig {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let file = folder.path().join(name);
    let marked = format!("\u{feff}{text}");
    let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let mut loaded = Vec::new();
    for bytes in [marked.into_bytes(), utf16, text.replace('\n', "\r").into_bytes()] {
        std::fs::write(&file, bytes).expect("a new file");
        loaded.push(load_with_flags(&["-config-file", &file.display().to_string()]).expect(text));
    }
    assert!(loaded.windows(2).all(|pair| pair[0] == pair[1]), "they say the same");
    loaded.remove(0)
}

#[test]
fn config_files_load_in_every_supported_encoding_and_line_ending_style() {
    let hcl = "# a comment\nnode_name = \"Küche\"\ndata_dir = \"/x\"\nbind_addr = \"127.0.0.1\"\n";
    let json = "{\"node_name\": \"Küche\",\n\"data_dir\": \"/x\", \"bind_addr\": \"127.0.0.1\"}\n";
    for (name, text) in [("a.hcl", hcl), ("a.json", json), ("A.HCL", hcl), ("A.Json", json)] {
        assert_eq!(load_in_all_encodings(name, text).config.identity.node_name, "Küche", "{name}");
    }
}

#[test]
fn an_unsupported_encoding_is_rejected_with_line_and_column() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let file = folder.path().join("a.hcl");
    std::fs::write(&file, b"data_dir = \"/x\"\nnode_name = \"K\xfcche\"\n").expect("a new file");
    let refusal =
        load_with_flags(&["-config-file", &file.display().to_string()]).expect_err("Windows-1252").to_string();
    let place = "line 2, column 15: byte 0xFC is not UTF-8; save the text as UTF-8";
    assert_eq!(refusal, format!("failed to parse {}: {place}", file.display()));
}

#[test]
fn a_duration_without_a_unit_is_rejected_with_a_hint() {
    for (hcl, key) in [
        ("retry_interval = 30", "retry_interval"),
        ("performance { rpc_hold_timeout = 30 }", "performance.rpc_hold_timeout"),
    ] {
        let expected = format!(
            "'{key}' expected type 'string', got unconvertible type 'int': write it with its unit, such as \"30s\""
        );
        assert!(rejection_message(hcl).contains(&expected), "{}", rejection_message(hcl));
    }
}

#[test]
fn an_invalid_replicate_block_is_rejected_with_its_index() {
    for (rule, why) in [
        (r#"datacenter = "dc2" source = "a" exclude = "b""#, "exclude: invalid type: string \"b\", expected a list"),
        (r#"datacenter = "dc2" sorce = "b""#, "unknown field `sorce`, expected one of `datacenter`, `source`,"),
        (r#"datacenter = "dc1" source = "a""#, "must name the source datacenter, which cannot be the local one"),
    ] {
        let refusal = rejection_message(&format!("replicate {{ {rule} }}"));
        assert!(refusal.contains("replicate[0]") && refusal.contains(why), "{refusal}");
    }
}

#[test]
fn an_invalid_sidecar_causes_a_warning_and_all_services_still_load() {
    let text = r#"data_dir = "/x" bind_addr = "127.0.0.1" service { name = "db" }
        service { name = "web" connect { sidecar_service { id = "x" } } check { ttl = 30 } }"#;
    let document = decode("case.hcl", text, Format::Hcl).expect("known keys");
    let loaded = build_loaded_config(&document, false, &[], Vec::new()).expect("valid values");
    assert_eq!(loaded.definitions.services.len(), 2);
    let [proxy, duration] = &loaded.warnings[..] else { panic!("two warnings, not {:?}", loaded.warnings) };
    assert!(proxy.contains(r#"without a sidecar proxy because their sidecar_service is invalid: "web""#), "{proxy}");
    assert!(duration.contains(r#""web": ttl = 30 has no time unit"#), "{duration}");
}

/// Returns interfaces with these addresses.
fn interfaces_with_addresses(addresses: &[&str]) -> Vec<Interface> {
    let interface = |address: &&str| Interface {
        name: "eth0".to_owned(),
        address: address.parse().expect(address),
        prefix: 24,
        flags: 1,
        default_route: false,
        only_guests: false,
    };
    addresses.iter().map(interface).collect()
}

/// Builds a configuration on a host with these addresses, and returns it with the warnings.
fn build_config_on_host(hcl: &str, addresses: &[&str]) -> (Config, Vec<String>) {
    let document = decode("case.hcl", &format!("data_dir = \"/x\" {hcl}"), Format::Hcl).expect("known keys");
    let mut warnings = Vec::new();
    let config = build::build_config(&document, false, &interfaces_with_addresses(addresses), &mut warnings)
        .expect("valid values");
    (config, warnings)
}

#[test]
fn an_agent_starts_on_a_host_without_a_network() {
    for (host, address) in [(["127.0.0.1", "::1"], "127.0.0.1"), (["127.0.0.1", "169.254.7.7"], "169.254.7.7")] {
        let (config, warnings) = build_config_on_host("", &host);
        assert_eq!((config.network.advertise.to_string().as_str(), config.network.is_fallback), (address, true));
        assert!(warnings.iter().any(|warning| warning.contains(address) && warning.contains("advertise_addr")));
    }
    let (config, warnings) = build_config_on_host("", &["127.0.0.1", "10.1.2.3"]);
    assert_eq!((config.network.advertise.to_string().as_str(), config.network.is_fallback), ("10.1.2.3", false));
    assert_eq!(warnings, Vec::<String>::new());
}

#[test]
fn the_agent_uses_a_fallback_address_if_the_host_lacks_the_configured_address() {
    let bound = |hcl: &str, addresses: &[&str]| {
        let (config, warnings) = build_config_on_host(hcl, addresses);
        let network = config.network;
        let http: Vec<String> = network.http.iter().map(ToString::to_string).collect();
        assert_eq!(network.is_fallback, !warnings.is_empty(), "{warnings:?}");
        (network.bind.to_string(), network.advertise.to_string(), http.join(" "), network.is_fallback)
    };
    let expected = |bind: &str, advertise: &str, http: &str, is_fallback| {
        (bind.to_owned(), advertise.to_owned(), http.to_owned(), is_fallback)
    };
    let offline = ["127.0.0.1"];
    let online = ["127.0.0.1", "10.1.2.3"];
    let written = r#"bind_addr = "10.1.2.3" client_addr = "127.0.0.1 10.1.2.3""#;
    assert_eq!(bound(written, &offline), expected("127.0.0.1", "127.0.0.1", "127.0.0.1:8500", true));
    assert_eq!(bound(written, &online), expected("10.1.2.3", "10.1.2.3", "127.0.0.1:8500 10.1.2.3:8500", false));
    let found = r#"bind_addr = "{{ GetPrivateIP }}" client_addr = "{{ GetPrivateIP }}""#;
    assert_eq!(bound(found, &offline), expected("127.0.0.1", "127.0.0.1", "127.0.0.1:8500", true));
    assert_eq!(bound(found, &online), expected("10.1.2.3", "10.1.2.3", "10.1.2.3:8500", false));
    let behind_a_router = r#"advertise_addr = "8.8.4.4" client_addr = "127.0.0.2""#;
    assert_eq!(bound(behind_a_router, &offline), expected("0.0.0.0", "8.8.4.4", "127.0.0.2:8500", false));
    let gossip = build_config_on_host(r#"bind_addr = "127.0.0.1" serf_lan = "10.1.2.3""#, &offline).0;
    assert_eq!((gossip.gossip.bind, gossip.network.is_fallback), (Some(IpAddr::from([127, 0, 0, 1])), true));
    let advertised = r#"advertise_addr = "{{ GetInterfaceIP \"eth0\" }}" client_addr = "127.0.0.1""#;
    assert_eq!(bound(advertised, &["169.254.7.7"]).1, "169.254.7.7");
}

#[test]
fn http_and_dns_listen_on_ipv6_loopback_too_unless_their_address_is_configured() {
    let v4 = ["127.0.0.1"];
    let v6 = ["127.0.0.1", "::1"];
    let besides = |hcl: &str, host: &[&str]| {
        let network = build_config_on_host(hcl, host).0.network;
        (
            network.http_extra_loopback.map(|found| found.to_string()),
            network.dns_extra_loopback.map(|found| found.to_string()),
        )
    };
    let http = Some("[::1]:8500".to_owned());
    let dns = Some("[::1]:8600".to_owned());
    assert_eq!(besides("", &v6), (http.clone(), dns.clone()));
    assert_eq!(besides("", &v4), (None, None));
    assert_eq!(besides("client_addr = \"127.0.0.1\"", &v6), (None, None));
    assert_eq!(besides("addresses { dns = \"127.0.0.1\" }", &v6), (http, None));
    assert_eq!(besides("ports { http = -1 }", &v6), (None, dns));
    let writers = |list: &str| besides(&format!("http_config {{ allow_write_http_from = [{list}] }}"), &v6).0;
    assert_eq!(writers(r#""127.0.0.0/8""#), None, "who may write by one address must by the other");
    assert!(writers(r#""127.0.0.0/8", "::1/128""#).is_some());
}

#[test]
fn a_config_directory_is_read_in_order_and_merged() {
    let folder = testdata("folder").display().to_string();
    let loaded = load_with_flags(&["-config-dir", &folder, "-recursor", "3.3.3.3"]).expect("a good folder");
    assert_eq!(loaded.config.identity.node_name, "second");
    assert_eq!(loaded.config.identity.node_meta.values().collect::<Vec<_>>(), ["1", "2"]);
    let recursors: Vec<String> = loaded.config.dns.recursors.iter().map(ToString::to_string).collect();
    assert_eq!(recursors, ["1.1.1.1:53", "2.2.2.2:53", "3.3.3.3:53"]);
    assert_eq!(loaded.definitions.services.len(), 2);
    let reason = "extension must be .hcl or .json, or config format must be set";
    assert_eq!(loaded.warnings, vec![format!("skipping file {folder}/30-notes.txt, {reason}")]);
}

#[test]
fn a_named_file_with_an_unknown_extension_is_skipped_only_if_it_restricts_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("agent.conf");
    for (text, is_skipped) in [
        ("acl { enabled = true }", false),
        (r#"{"verify_incoming": true}"#, false),
        ("ports { http = -1 }", false),
        ("acl { enabled = true", false),
        ("log_level = \"debug\" # acl", true),
        ("Ask before you change the acl settings.", true),
    ] {
        std::fs::write(&file, text).unwrap();
        assert_eq!(load_with_flags(&["-dev", "-config-file", file.to_str().unwrap()]).is_ok(), is_skipped, "{text}");
        assert!(load_with_flags(&["-dev", "-config-dir", directory.path().to_str().unwrap()]).is_ok());
    }
}

#[test]
fn tokens_and_the_gossip_key_can_come_from_secret_files() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("key");
    let key = format!("{}=", "A".repeat(43));
    let load = |value: &str| {
        let tokens = format!("acl {{ tokens {{ agent = {value:?} initial_management = {value:?} }} }}");
        load_with_flags(&["-dev", "-hcl", &format!("secret \"k\" {{ file = {file:?} }} encrypt = {value:?} {tokens}")])
    };
    let error = |value| load(value).unwrap_err().to_string();
    assert!(error("${secret:k}").starts_with("acl.tokens.agent: could not read"));
    std::fs::write(&file, " \n").unwrap();
    assert!(error("${secret:k}").ends_with("the file is empty"));
    std::fs::write(&file, format!("\u{feff}{key}\r\n")).unwrap();
    assert_eq!(load("${secret:k}").unwrap().config, load(&key).unwrap().config);
    assert!(error("${secret:other}").contains("not declared") && error("a${secret:k}").contains("whole value"));
}

#[test]
fn flags_override_files_and_hcl_fragments_override_flags() {
    let file = testdata("accepted/server.hcl").display().to_string();
    let words = ["-config-file", &file, "-node=flag", "-datacenter=flag", "-hcl", "datacenter = \"fragment\""];
    let config = load_with_flags(&words).expect("valid").config;
    assert_eq!((config.identity.node_name.as_str(), config.identity.datacenter.as_str()), ("flag", "fragment"));
}

#[test]
fn development_mode_needs_no_files() {
    let config = load_with_flags(&["-dev", "-http-port=18500", "-node-meta", "a:b:c"]).expect("valid").config;
    assert_eq!((config.dev, config.server.enabled, config.data_dir), (true, true, None));
    assert_eq!((config.log.level, config.server.raft_multiplier), (Level::Debug, 1));
    assert_eq!(
        (config.network.bind, config.network.advertise),
        (IpAddr::from([127, 0, 0, 1]), IpAddr::from([127, 0, 0, 1]))
    );
    assert_eq!(config.network.http, vec![ListenAddress::Tcp(SocketAddr::from((Ipv4Addr::LOCALHOST, 18500)))]);
    assert_eq!(config.identity.node_meta.get("a").map(String::as_str), Some("b:c"));
    assert_eq!(config.limits.session_ttl_min, Duration::from_secs(10));
}

#[test]
fn command_line_errors_match_consuls_messages() {
    for (words, expected) in [
        (&["-config-format=yaml"][..], "-config-format must be either 'hcl' or 'json'"),
        (&[], "data_dir cannot be empty"),
        (&["-data-dir=/x", "extra"], "Unexpected extra arguments: [extra]"),
        (
            &["-data-dir=/x", "-hcl=foo=1"],
            "failed to parse flags-0.hcl: 1 error occurred:\n\t* invalid config key foo\n\n",
        ),
        (&["-dev", "-bootstrap-expect=3"], "'bootstrap_expect > 0' not allowed in dev mode"),
        (
            &["-data-dir=/x", "-node-id=foo"],
            "failed to setup node ID: specified NodeID is invalid: uuid string is wrong length",
        ),
        (
            &["-http-port=abc"],
            "error parsing flags: invalid value \"abc\" for flag -http-port: strconv.Atoi: parsing \"abc\": invalid syntax",
        ),
        (
            &["-config-file=/nonexistent"],
            "config: Open failed on /nonexistent. open /nonexistent: no such file or directory",
        ),
    ] {
        assert_eq!(
            load_with_flags(words).map(|_| ()).map_err(|error| error.to_string()),
            Err(expected.to_owned()),
            "{words:?}"
        );
    }
}

#[test]
fn a_config_directory_can_be_validated_without_flags() {
    let warnings = validate(&[testdata("folder")], None).expect("a good folder").warnings;
    assert_eq!(warnings.len(), 1);
    let text = validate(&[testdata("folder/30-notes.txt")], Some(Format::Hcl)).expect_err("not HCL").to_string();
    assert!(text.starts_with("failed to parse ") && text.contains("key 'not' expected start of object"), "{text}");
}

#[test]
fn harmless_settings_that_consul_starts_with_are_accepted() {
    for (flags, warning) in [
        (["-bootstrap", "-bootstrap-expect=1"], "same as Bootstrap mode"),
        (
            ["-hcl=telemetry { disable_compat_1.9 = true }", r#"-hcl=telemetry { statsd_address = "{{x}:1" }"#],
            "no metrics are sent",
        ),
    ] {
        let warnings = load_with_flags(&["-dev", flags[0], flags[1]]).unwrap().warnings;
        assert!(warnings.concat().contains(warning), "{warnings:?}");
    }
}

#[test]
fn a_harmless_dotted_name_is_ignored_with_a_warning() {
    let hcl = "-hcl=ports.http = 1 ui_config.enabled = true acl.enabled = false dns_config { soa.retry = 1 }";
    let LoadedConfig { config, warnings, .. } = load_with_flags(&["-dev", hcl]).unwrap();
    assert_eq!(config.network.ports.http, Some(8500));
    assert!(warnings.concat().contains("write `dns_config { soa { retry = ... } }`"), "{warnings:?}");
}

#[test]
fn a_wan_address_without_certificates_is_a_warning() {
    let warnings = load_with_flags(&["-dev", "-retry-join-wan=127.0.0.2"]).unwrap().warnings;
    assert!(warnings.concat().contains("cannot join other datacenters"), "{warnings:?}");
}

#[test]
fn a_dotted_restriction_is_rejected_instead_of_being_ignored() {
    for hcl in [
        "acl.enabled = true",
        "tls.defaults { verify_incoming = true }",
        "ports.http = -1",
        "ui_config.enabled = false",
        "limits.rpc_rate = 1",
        "telemetry.unknown = 1",
    ] {
        assert!(rejection_message(hcl).contains("invalid config key"), "{hcl}");
    }
}

#[test]
fn a_tls_handshake_for_rpc_may_take_30_seconds_unless_a_limit_is_set() {
    for (limits, seconds) in [("", 30), ("rpc_handshake_timeout = \"5s\"", 5)] {
        let loaded = load_with_flags(&["-dev", &format!("-hcl=limits {{ {limits} }}")]).unwrap();
        assert_eq!(loaded.config.agent_tls.limits.tls_timeout().as_secs(), seconds);
    }
}
