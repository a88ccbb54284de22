//! Checks that every key that the schema marks as `Used` changes the loaded configuration, as `settings.txt` describes
//! it. `tests/real/tests/settings.rs` and the tests of each feature check what the agent then does.

use agent_core::ca::invitation::Invitation;
use agent_core::digest::Digest;
use serde_json::{Value, json};

use super::schema::{self, KeySupport, ValueKind};
use super::*;

/// Loads a base configuration plus one setting. `key` holds the setting's dotted path and its value. Discards warnings.
/// Returns `None` if the value is rejected.
fn load_config_with_setting(
    key: Option<(&str, &Value)>,
) -> Option<(Config, Definitions, Vec<Watch>, Option<agent_template::Settings>)> {
    let mut base = json!({"data_dir": "/x", "bind_addr": "127.0.0.1", "server": true, "ports": {"https": 8501},
        "enable_syslog": true, "connect": {"enabled": true, "gateways": true}, "plugin": {"base": {}},
        "acl": {"enabled": false}, "audit": {"enabled": true}, "remote_write": {"url": "https://base"}});
    // The base configuration may already set the key under test. Clear that value, so that a caller can pass null to
    // get the key's real default.
    if let Some(preset) = key.and_then(|(path, _)| base.pointer_mut(&format!("/{}", path.replace('.', "/")))) {
        *preset = Value::Null;
    }
    let mut document = ConfigDocument::decode("base", base).expect("the keys are known");
    if let Some((path, value)) = key {
        let nested = path.rsplit('.').fold(value.clone(), |inner, name| json!({ name: inner }));
        document.merge(ConfigDocument::decode("key", nested).ok()?);
    }
    let host = Interface {
        name: "eth0".to_owned(),
        address: "10.1.2.3".parse().expect("an address"),
        prefix: 24,
        flags: 1,
        default_route: false,
        only_guests: false,
    };
    let loaded = build_loaded_config(&document, false, &[host], Vec::new()).ok()?;
    Some((loaded.config, loaded.definitions, loaded.watches, loaded.templates))
}

/// Returns sample values of the type `kind`. The samples must include a valid, non-default value for each `Used` key of
/// that type.
fn sample_values(kind: ValueKind) -> Vec<Value> {
    const SAMPLE_KEY: &str = "q83vEjRWeJCrze8SNFZ4kKvN7xI0VniQq83vEjRWeJA=";
    const ID: &str = "6e3d94e1-9c4c-4f0f-9a0b-5b1d3f8b6d11";
    const SUITE: &str = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256";
    let invitation = Invitation {
        datacenter: "hub".into(),
        servers: Vec::new(),
        authority: Digest::of(b""),
        id: 1,
        secret: [0; 16],
        is_site: true,
        addresses: vec!["hub".into()],
        membership: None,
    };
    match kind {
        ValueKind::Text => [
            "x",
            &invitation.to_string(),
            "/x",
            "10.1.2.3",
            "fd00::7",
            "77m",
            "warn",
            "random",
            "daemon",
            "edge",
            "deny",
            "TLSv1_3",
            "7s",
            "enforcing",
            "https://x",
            SAMPLE_KEY,
            ID,
            SUITE,
            r#"operator = "read""#,
            concat!(env!("CARGO_MANIFEST_DIR"), "/src/config/testdata/ca.pem"),
        ]
        .map(Value::from)
        .to_vec(),
        ValueKind::Bool => vec![json!(true), json!(false)],
        ValueKind::Int => vec![json!(7), json!(30_000)],
        ValueKind::Float => vec![json!(0.7)],
        ValueKind::Size => vec![json!("77MiB")],
        ValueKind::List => {
            vec![
                json!(["x"]),
                json!(["-x"]),
                json!(["x:22"]),
                json!(["10.0.0.0/8"]),
                json!(["10.1.2.4"]),
                json!([SAMPLE_KEY]),
                json!(["/x"]),
                json!([7]),
            ]
        }
        ValueKind::Map => vec![json!({"x": "7s"})],
        ValueKind::Any => vec![
            json!([{"name": "x", "ttl": "7s"}]),
            json!([{"name": "x"}]),
            json!([{"x": {"path": "/x"}}]),
            json!([{"type": "key", "key": "x", "args": ["x"]}]),
            json!([{"contents": "x"}]),
            json!([{"leaf_cert_ttl": "7h"}]),
            json!([{"kind": "service-defaults", "name": "x"}]),
            json!([{"datacenter": "x", "source": "x"}]),
            json!([{"x": {"plugin": "base"}}]),
            json!([{"state": true}]),
            json!([{"x": {"file": "/x"}}]),
        ],
    }
}

#[test]
fn every_supported_config_key_affects_the_loaded_config() {
    let before = load_config_with_setting(None).expect("a valid configuration");
    let changes = |path: &str, kind| {
        sample_values(kind)
            .iter()
            .any(|value| load_config_with_setting(Some((path, value))).is_some_and(|after| after != before))
    };
    let used = schema::all().filter(|(_, key)| key.tier == KeySupport::Used);
    let idle: Vec<&str> = used.filter(|(path, key)| !changes(path, key.kind)).map(|(path, _)| path).collect();
    assert_eq!(idle, Vec::<&str>::new(), "these change nothing: call them ignored, or add a value they take");
}

/// Each key of `settings.txt` with its kind, default and reloadability.
fn settings() -> impl Iterator<Item = (&'static str, ValueKind, &'static str, &'static str)> {
    let rows = SETTING_DESCRIPTIONS.lines().skip(1).filter(|line| !line.is_empty() && !line.starts_with("# "));
    rows.flat_map(|row| {
        let mut cells = row.splitn(4, '|').map(str::trim);
        let [names, default, reloadable, about] = std::array::from_fn(|_| cells.next().unwrap_or_default());
        assert!(about.ends_with('.'), "{names} has no description");
        names.split(' ').map(move |name| {
            let key = schema::find_key(name).filter(|key| key.tier != KeySupport::Ignored);
            (name, key.unwrap_or_else(|| panic!("{name} is not a working setting")).kind, default, reloadable)
        })
    })
}

#[test]
fn specifying_the_documented_default_is_equivalent_to_omitting_the_setting() {
    for (name, kind, default, _) in settings() {
        let Some(literal) = default.strip_prefix('`').and_then(|rest| rest.strip_suffix('`')) else { continue };
        let value = match kind {
            ValueKind::Text | ValueKind::Size => Value::from(literal),
            _ => serde_json::from_str(literal).unwrap(),
        };
        let mut unset = load_config_with_setting(Some((name, &Value::Null))).unwrap();
        // Stating the WAN port also opens it.
        unset.0.wan.is_port_set |= name == "ports.serf_wan";
        // A stated keepalive interval also applies to paths without NAT.
        unset.0.wan.is_keep_alive_set |= name == "wan.keep_alive";
        assert!(
            load_config_with_setting(Some((name, &value))) == Some(unset),
            "the default of {name} is not {literal}"
        );
    }
}

#[test]
fn a_reload_applies_exactly_the_reloadable_settings() {
    let old = load_config_with_setting(None).unwrap().0;
    for (name, kind, _, reloadable) in settings() {
        let mut changed =
            sample_values(kind).into_iter().filter_map(|value| load_config_with_setting(Some((name, &value))));
        let needs_restart = changed.any(|(new, ..)| config_after_reload(&old, &new) != new);
        assert_eq!(reloadable, if needs_restart { "no" } else { "yes" }, "{name}");
    }
}
