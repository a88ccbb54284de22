//! Tests the time at which a template refetches a secret that has no lease, including when the local clock is wrong.

use std::time::UNIX_EPOCH;

use rcgen::{CertificateParams, IsCa, KeyPair, date_time_ymd};
use serde_json::{Value, json};

use super::vault::MockVault;
use super::*;

const CERTIFICATE_TEMPLATE: &str = r#"{{ with pkiCert "pki/issue/web" }}{{ .Cert }}{{ .Key }}{{ end }}"#;

/// A template that serves as a clock. It reads a secret once per second. The mock Vault returns the number of earlier
/// reads, so the rendered number is roughly the elapsed seconds.
const CLOCK_TEMPLATE: &str = r#"{{ (secret "ticks").Data.count }}"#;

fn clock_secret_response(count: usize) -> Value {
    json!({"lease_duration": 1, "data": {"count": count}})
}

fn wait_for_clock_ticks(folder: &Path, count: u32) {
    let ticks = || fs::read_to_string(folder.join("out")).ok()?.parse::<u32>().ok();
    poll_until(AGENT_TIMEOUT, "reads of the fastest secret", || ticks().filter(|ticks| *ticks >= count));
}

/// Returns Vault's data for a certificate that is valid from the start of one year to the start of another.
fn certificate_data(from_year: i32, until_year: i32) -> Value {
    let key = KeyPair::generate().expect("a key");
    let mut params = CertificateParams::default();
    (params.not_before, params.not_after) = (date_time_ymd(from_year, 1, 1), date_time_ymd(until_year, 1, 1));
    params.is_ca = IsCa::ExplicitNoCa;
    let certificate = params.self_signed(&key).expect("a certificate").pem();
    json!({"certificate": certificate, "private_key": key.serialize_pem(), "expiration": params.not_after.unix_timestamp()})
}

/// Returns a certificate that is far from expiring by the local clock.
fn current_certificate_data() -> Value {
    let year = (date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed().expect("a time after 1970")).year();
    certificate_data(year, year + 5)
}

fn certificate_and_key_pem(data: &Value) -> String {
    ["certificate", "private_key"].map(|field| data[field].as_str().expect("PEM")).concat()
}

#[test]
fn an_approle_secret_id_is_replaced_before_its_ttl_ends() {
    let vault = MockVault::start(|_, count| match count {
        0 => (200, json!({"data": {"secret_id": "first", "secret_id_ttl": 1}})),
        _ => (200, json!({"data": {"secret_id": "second", "secret_id_ttl": 3_600}})),
    });
    let directory = tempfile::tempdir().unwrap();
    let text = r#"{{ (secret "auth/approle/role/app/secret-id" "").Data.secret_id }}"#;
    let _running = RunningCommand::start(vault.lictor_template_command(directory.path(), text, &[]));
    wait_for_file_content(&directory.path().join("out"), "second");
}

#[test]
fn a_secret_with_a_past_or_missing_expiry_is_not_fetched_every_second() {
    let vault = MockVault::start(|path, count| match path {
        "ticks" => (200, clock_secret_response(count)),
        "settings" => (200, json!({"data": {"rotation_period": 3_600}})),
        "overdue" => (200, json!({"data": {"rotation_period": 3_600, "ttl": 0}})),
        _ => (200, json!({"data": certificate_data(2001, 2002)})),
    });
    let directory = tempfile::tempdir().unwrap();
    let others = r#"{{ $a := secret "pki" "" }}{{ $b := secret "settings" }}{{ $c := secret "overdue" }}"#;
    let command = vault.lictor_template_command(directory.path(), &format!("{others}{CLOCK_TEMPLATE}"), &[]);
    let _running = RunningCommand::start(command);
    wait_for_clock_ticks(directory.path(), 6);
    assert_eq!(["PUT pki t0ken {}", "GET settings t0ken"].map(|request| vault.request_count(request)), [1, 1]);
    let overdue = vault.request_count("GET overdue t0ken");
    let ticks = vault.request_count("GET ticks t0ken");
    assert!(overdue > 1 && overdue + 2 <= ticks, "{overdue} reads of the overdue secret, and {ticks} ticks");
}

#[test]
fn a_certificate_is_replaced_when_it_expires_according_to_the_vault_clock() {
    let vault = MockVault::start(|_, _| {
        (200, json!({"date": "Thu, 31 Dec 2099 23:59:58 GMT", "data": certificate_data(2001, 2100)}))
    });
    let directory = tempfile::tempdir().unwrap();
    let text = format!(r#"{CERTIFICATE_TEMPLATE}{{{{ (secret "pki/issue/db" "").Data.certificate }}}}"#);
    let _running = RunningCommand::start(vault.lictor_template_command(directory.path(), &text, &[]));
    for request in ["PUT pki/issue/web t0ken {}", "PUT pki/issue/db t0ken {}"] {
        poll_until(AGENT_TIMEOUT, request, || (vault.request_count(request) > 1).then_some(()));
    }
}

#[test]
fn an_existing_certificate_is_reused_only_if_it_is_valid_according_to_the_vault_clock() {
    for (date, old, is_reused) in [
        ("Mon, 01 Jan 2001 12:00:00 GMT", certificate_data(2001, 2002), true),
        ("Fri, 01 Jan 2100 12:00:00 GMT", current_certificate_data(), false),
    ] {
        let vault = MockVault::start(move |_, _| (200, json!({"date": date, "data": certificate_data(2001, 2200)})));
        let directory = tempfile::tempdir().unwrap();
        let old = certificate_and_key_pem(&old);
        let file = write_config_file(directory.path(), "out", &old);
        let done = vault.lictor_template_command(directory.path(), CERTIFICATE_TEMPLATE, &["-once"]).output().unwrap();
        assert_eq!(exit_code_and_stderr(&done), (Some(0), String::new()));
        assert_eq!(fs::read_to_string(file).unwrap() == old, is_reused, "on {date}");
    }
}

#[test]
fn a_failed_read_of_the_vault_clock_is_retried() {
    let new = certificate_data(2100, 2200);
    let expected = certificate_and_key_pem(&new);
    let vault = MockVault::start(move |path, count| match (path, count) {
        // 0 is an invalid HTTP status code, so this request fails.
        ("sys/health", 0) => (0, Value::Null),
        _ => (200, json!({"date": "Fri, 01 Jan 2100 12:00:00 GMT", "data": new})),
    });
    let directory = tempfile::tempdir().unwrap();
    write_config_file(directory.path(), "out", &certificate_and_key_pem(&current_certificate_data()));
    let words = ["-vault-default-lease-duration=1s", "-vault-renew-token=false"];
    let _running = RunningCommand::start(vault.lictor_template_command(directory.path(), CERTIFICATE_TEMPLATE, &words));
    wait_for_file_content(&directory.path().join("out"), &expected);
    assert_eq!(vault.request_count("GET sys/health"), 2);
}
