//! The TLS settings of plugin checks from a hub.

use real::guests::write_file;
use real::plugins::built_component_path;
use real::tls_files::TlsFiles;

use super::*;

#[test]
fn a_hubs_check_can_pin_a_certificate_but_uses_only_the_key_files_that_the_site_grants() {
    let (lab, files) = (Lab::new(), TlsFiles::generate());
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
        let (allow, pin) = (allow(granted), files.fingerprint("device"));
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
