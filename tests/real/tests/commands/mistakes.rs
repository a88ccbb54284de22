//! Tests the errors that follow a user's mistake.

use std::process::Command;

use real::agent::Binary;

use super::Shell;

#[test]
fn an_unknown_setting_is_reported_with_its_line_and_the_closest_spelling() {
    let shell = Shell::without_agent();
    shell.write("base.hcl", "data_dir = \"data\"\nbind_addr = \"127.0.0.1\"");
    for (file, text, hint) in [
        (
            "a.hcl",
            "server = true\ndatacentre = \"a\"",
            "a.hcl:2: `datacentre` is not a known setting. Did you mean `datacenter`?",
        ),
        (
            "b.hcl",
            "acl {\n  tokens {\n    agnet = \"x\"\n  }\n}",
            "b.hcl:3: `agnet` is not a known setting. Did you mean `agent`?",
        ),
        (
            "c.json",
            "{\n\"server\": true,\n\"prots\": {}\n}",
            "c.json:3: `prots` is not a known setting. Did you mean `ports`?",
        ),
        (
            "d.hcl",
            "service {\n  name = \"a\"\n  check {\n    intervall = \"1s\"\n  }\n}",
            "d.hcl:4: `intervall` is not a known setting. Did you mean `interval`?",
        ),
        (
            "f.hcl",
            "plugin \"redis\" {\n  allow {\n    netwrk = []\n  }\n}",
            "f.hcl:3: `netwrk` is not a known setting. Did you mean `network`?",
        ),
        ("e.hcl", "\n\ncompletely_unknown = 1", "e.hcl:3: `completely_unknown` is not a known setting. Remove it"),
    ] {
        shell.write(file, text);
        shell.assert_fails(&format!("validate base.hcl {file}"), hint);
    }
}

#[test]
fn an_unknown_command_or_flag_is_reported_with_the_closest_spelling() {
    let shell = Shell::without_agent();
    shell.assert_fails("membrs", "Unknown command `membrs`. Did you mean `members`?");
    shell.assert_fails("acl token craete", "Unknown command `acl token craete`. Did you mean `acl token create`?");
    shell.assert_fails("kv get -recruse a", "Unknown flag `-recruse`. Did you mean `-recurse`?");
}

#[test]
fn the_cli_prints_the_server_error_when_a_read_is_rejected() {
    let mut shell = Shell::with_agent(r#"acl { enabled = true default_policy = "deny" }"#);
    shell.token = "unknown".to_owned();
    for command in ["kv get a", "kv get -recurse a", "kv get -keys a", "kv export a"] {
        shell.assert_fails(command, "403 (ACL not found");
    }
}

#[test]
fn a_secret_reference_in_an_unsupported_field_causes_a_warning() {
    let shell = Shell::without_agent();
    shell.write("base.hcl", "data_dir = \"data\"\nbind_addr = \"127.0.0.1\"\nsecret \"host\" { file = \"/dev/null\" }");
    for field in ["tcp", "udp", "grpc", "h2ping", "http"] {
        let check = format!("check {{ name = \"a\" interval = \"5s\" {field} = \"${{secret:host}}:80\" }}");
        for text in [format!("service {{ name = \"a\" {check} }}"), check] {
            shell.write("a.hcl", &text);
            let (is_valid, output) = validate(&shell, "a.hcl");
            let warning = format!("\"a\": ${{secret:NAME}} is not replaced in {field}. Write the value itself");
            assert_eq!((is_valid, output.contains(&warning)), (true, field != "http"), "{text}: {output}");
        }
    }
}

/// Validates `base.hcl` and a file. Returns whether they are valid, and the errors and warnings.
fn validate(shell: &Shell, file: &str) -> (bool, String) {
    let mut command = Command::new(Binary::Lictor.path());
    let output = command.args(["validate", "base.hcl", file]).current_dir(&shell.directory).output();
    let output = output.expect("the binary starts");
    (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// One valid key from each configuration block, written as a dotted path such as `acl.tokens.agent`.
///
/// - `checks[]` means that JSON writes the `checks` block as a list.
/// - `kind=service-router` sets the kind of a config entry. It does not open a block.
const SAMPLE_CONFIG_KEYS: &str = "\
    acl.enabled acl.tokens.agent addresses.https audit.enabled audit.sink.a.rotate_bytes auto_config.enabled \
    auto_encrypt.allow_tls autopilot.min_quorum backup.retain cache.entry_fetch_rate config_entries.bootstrap \
    connect.enabled connect.ca_config.LeafCertTTL containers.socket dns_config.node_ttl dns_config.soa.expire \
    fleet.allow_proxies fleet.plugin_allow.network gossip_lan.gossip_nodes gossip_wan.gossip_nodes \
    http_config.block_endpoints limits.memory limits.request_limits.read_rate locality.region peering.enabled \
    performance.raft_multiplier ports.server raft_boltdb.nofreelistsync raft_logstore.backend \
    raft_logstore.wal.segment_size_mb raft_logstore.boltdb.no_freelist_sync raft_logstore.verification.enabled \
    remote_write.username rpc.enable_streaming telemetry.metrics_prefix tls.defaults tls.defaults.ca_file \
    tls.internal_rpc.ca_file tls.https.ca_file tls.grpc.ca_file ui_config.enabled ui_config.metrics_proxy.base_url \
    unix_sockets.group wan.keep_alive xds.update_max_per_second \
    plugin.a.digest plugins[].a.digest plugin.a.allow.network plugin.a.limits.memory notify.a.filter secret.a.usable_by \
    discover.a.interval discover.a.allow.services discover.a.check.interval replicate[].source watches[].prefix \
    watches[].http_handler_config.method check.interval checks[].interval service.address services[].address \
    service.check.interval service.checks[].interval service.weights.passing service.ports[].default \
    service.tagged_addresses.a.address service.locality.region service.connect.native \
    service.connect.sidecar_service.address service.connect.sidecar_service.proxy.upstreams[].datacenter \
    service.proxy.upstreams service.proxy.mesh_gateway.mode service.proxy.upstreams[].mesh_gateway.mode \
    service.proxy.expose.checks service.proxy.expose.paths[].protocol \
    template[].destination templates[].destination template.exec.command template.exec.env.custom \
    template.wait.enabled template_group.a.reload exec.command exec.env.custom wait.enabled vault.address \
    vault.ssl.verify vault.retry.attempts consul.address consul.auth.username consul.ssl.verify consul.retry.attempts \
    config_entries.bootstrap[].kind=service-defaults.Protocol \
    config_entries.bootstrap[].kind=service-router.routes[].match.http.PathPrefix \
    config_entries.bootstrap[].kind=service-resolver.subsets.a.Filter";

/// Returns an HCL document and a JSON document. In both, `key` is nested inside `blocks`. Each block opens on its own
/// line, and the key is on the line after the innermost opening line.
fn nest_in_blocks(blocks: &[&str], key: &str) -> [String; 2] {
    let innermost = [format!("{key} = \"x\""), format!("\"{key}\": \"x\"")];
    let [hcl, json] = blocks.iter().rev().fold(innermost, |[hcl, json], block| {
        match (block.strip_prefix("kind="), block.strip_suffix("[]")) {
            (Some(kind), _) => [format!("kind = \"{kind}\"\n{hcl}"), format!("\"kind\": \"{kind}\",\n{json}")],
            (_, Some(list)) => [format!("{list} {{\n{hcl}\n}}"), format!("\"{list}\": [{{\n{json}\n}}]")],
            _ => [format!("{block} {{\n{hcl}\n}}"), format!("\"{block}\": {{\n{json}\n}}")],
        }
    });
    [hcl, format!("{{{json}}}")]
}

#[test]
fn a_misspelled_key_in_any_block_is_reported_with_its_location_and_a_suggestion() {
    let shell = Shell::without_agent();
    shell.write("base.hcl", "data_dir = \"data\"\nbind_addr = \"127.0.0.1\"");
    let mut failures = Vec::new();
    for path in SAMPLE_CONFIG_KEYS.split(' ') {
        let (blocks, key) = path.rsplit_once('.').unwrap();
        let blocks = blocks.split('.').collect::<Vec<_>>();
        let wrong = format!("{key}q");
        for (file, text) in ["a.hcl", "a.json"].into_iter().zip(nest_in_blocks(&blocks, &wrong)) {
            shell.write(file, &text);
            let hint = format!("{file}:{}: `{wrong}` is not a known setting. Did you mean `{key}`?", blocks.len() + 1);
            let (_, output) = validate(&shell, file);
            if !output.contains(&hint) {
                failures.push(format!("{path} in {file}: {output}"));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.concat());
}
