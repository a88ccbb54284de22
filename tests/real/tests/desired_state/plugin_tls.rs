//! The TLS settings of plugin checks that a hub defines.

use real::guests::write_file;
use real::plugins::{built_component_path, lictor_command};
use real::tls_files::TlsFiles;

use super::*;

#[test]
fn a_check_from_the_hub_can_pin_a_certificate_but_cannot_use_ungranted_tls_files() {
    let lab = Lab::new();
    let files = TlsFiles::generate();
    let verify = format!("ssl_verify_client on; ssl_client_certificate {};", files.path("ca.pem"));
    let device = files.start_nginx("device", &verify);
    let url = format!("https://{}/", device.address);
    let allow = |name: &str| {
        let [certificate, key] = ["pem", "key"].map(|extension| files.path(&format!("{name}.{extension}")));
        format!("urls = [{url:?}] tls_files = [{certificate:?}, {key:?}]")
    };
    let hub = lab.start_hub("hub", "");
    let config = format!("{} fleet {{ plugin_allow {{ {} }} }}", site_config(&[&hub], 1), allow("client"));
    let site = lab.start("site", unique_address(), &[], &config);
    write_file(&lab.path("fleet/files"), "http.wasm", &fs::read(built_component_path("http-json")).expect("a plugin"));
    let apply = |granted: &str, used: &str| {
        let [certificate, key] = ["pem", "key"].map(|extension| files.path(&format!("{used}.{extension}")));
        let allow = allow(granted);
        let pin = files.fingerprint("device");
        let assignment = format!(
            r#"assignment "all" {{
              plugin "http" {{ source = "files/http.wasm" allow {{ {allow} }} limits {{ cpu = "2s" }} }}
              check {{
                name = "ups" plugin = "http" interval = "1s" config = {{ url = {url:?} }}
                tls_pins = [{pin:?}] tls_cert_file = {certificate:?} tls_key_file = {key:?}
              }}
            }}"#
        );
        lab.apply(&hub, &assignment);
    };
    let wait_for_report = |field: &str, part: &str| {
        wait_for_json(&hub, "/v1/site/shop", |site| site["Report"][field].to_string().contains(part));
    };

    apply("client", "client");
    wait_until_converged(&hub, 1);
    wait_for_json(&site, "/v1/agent/checks", |checks| checks["ups"]["Status"] == "passing");
    apply("server", "server");
    wait_for_report("Rejected", "allow.tls_files exceeds");
    apply("client", "server");
    wait_for_report("Problems", "may not use the file");
}

/// Returns an assignment that contains `items` and has placeholder expansion enabled.
fn assignment_with_placeholders(items: &str) -> String {
    format!(r#"assignment "all" {{ expand = true {items} }}"#)
}

#[test]
fn a_check_from_the_hub_can_take_its_certificate_pin_from_a_site_label() {
    let lab = Lab::new();
    let files = TlsFiles::generate();
    let device = files.start_nginx("device", "");
    let url = format!("https://{}/", device.address);
    let hub = lab.start_hub("hub", "");
    let config = format!("{} fleet {{ plugin_allow {{ urls = [{url:?}] }} }}", site_config(&[&hub], 1));
    let site = lab.start("site", unique_address(), &[], &config);
    wait_for_json(&hub, "/v1/site/shop", |site| site["Status"] == "online");
    write_file(&lab.path("fleet/files"), "http.wasm", &fs::read(built_component_path("http-json")).expect("a plugin"));
    let assignment = assignment_with_placeholders(&format!(
        r#"plugin "http" {{ source = "files/http.wasm" allow {{ urls = [{url:?}] }} limits {{ cpu = "2s" }} }}
        check {{
          name = "ups" plugin = "http" interval = "1s" config = {{ url = {url:?} }} tls_pins = ["${{label.ups-pin}}"]
        }}"#
    ));
    let set_label = |pin: &str| hub.run_cli_ok(&["site", "label", "shop", &format!("ups-pin={pin}")]);

    set_label("abcd");
    lab.write("fleet/fleet.hcl", &assignment);
    let (is_accepted, output) = hub.run_cli(&["fleet", "plan", &lab.path("fleet").display().to_string()]);
    assert!(!is_accepted && output.contains("shop") && output.contains("must be a SHA-256 fingerprint"), "{output}");

    set_label(&format!("sha256:{}", files.fingerprint("device")));
    lab.apply(&hub, &assignment);
    wait_for_json(&site, "/v1/agent/checks", |checks| checks["ups"]["Status"] == "passing");
    set_label(&files.fingerprint("server"));
    wait_for_json(&site, "/v1/agent/checks", |checks| checks["ups"]["Output"].to_string().contains("is not pinned"));
}

#[test]
fn fleet_validate_accepts_label_placeholders_in_tls_pins_but_not_malformed_pins() {
    let lab = Lab::new();
    for (pins, is_valid) in [
        (r#"["${label.old}", "sha256:${label.new}"]"#, true),
        (r#"["sha256:abcd"]"#, false),
        (r#"["${label.old}", "sha256:abcd"]"#, false),
        (r#"["ab${label.old}"]"#, false),
    ] {
        let check = format!(r#"check {{ name = "ups" plugin = "http-json" interval = "1s" tls_pins = {pins} }}"#);
        let service = format!(r#"service {{ name = "ups" address = "${{label.ups}}" {check} }}"#);
        for item in [check, service] {
            lab.write("fleet/fleet.hcl", &assignment_with_placeholders(&item));
            let done = lictor_command(&["fleet", "validate"]).arg(lab.path("fleet")).output().expect("the binary runs");
            let errors = String::from_utf8_lossy(&done.stderr);
            assert_eq!(done.status.success(), is_valid, "{item}: {errors}");
            assert_eq!(errors.contains("64 hexadecimal digits"), !is_valid, "{item}: {errors}");
        }
    }
}
