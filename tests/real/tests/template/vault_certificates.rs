//! `pkiCert` after a restart, with the certificate, the key and the CAs in separate files.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use serde_json::{Value, json};

use super::vault::MockVault;
use super::*;

const SPLIT_INTO_FILES_TEMPLATE: &str =
    r#"{{ .Cert }}{{ .Key | writeToFile "key" "" "" "0600" }}{{ .CA | writeToFile "ca" "" "" "0644" }}"#;

/// Returns Vault's response data for a leaf certificate that is signed by an intermediate CA.
fn issue_certificate(from_year: i32, until_year: i32) -> Value {
    let params = |name: &str, is_ca| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        (params.not_before, params.not_after) = (date_time_ymd(from_year, 1, 1), date_time_ymd(until_year, 1, 1));
        params.is_ca = if is_ca { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::ExplicitNoCa };
        params
    };
    let [root_key, issuer_key, key] = [(); 3].map(|()| KeyPair::generate().expect("a key"));
    let root = CertifiedIssuer::self_signed(params("root", true), root_key).expect("a CA");
    let issuer = CertifiedIssuer::signed_by(params("issuer", true), issuer_key, &root).expect("a CA");
    let leaf = params("web", false).signed_by(&key, &issuer).expect("a certificate");
    json!({"certificate": leaf.pem(), "private_key": key.serialize_pem(), "ca_chain": [issuer.pem(), root.pem()]})
}

fn vault_with_certificate_validity(from_year: i32, until_year: i32) -> MockVault {
    MockVault::start(move |_, _| (200, json!({"data": issue_certificate(from_year, until_year)})))
}

/// Starts a mock Vault whose certificates are valid and are not due for replacement for years.
fn vault_with_recent_certificates() -> MockVault {
    let days = UNIX_EPOCH.elapsed().expect("the clock is set").as_secs() / 86_400;
    let past_year = 1970 + i32::try_from(days / 366).expect("a year");
    vault_with_certificate_validity(past_year, past_year + 10)
}

/// Starts a mock Vault that responds with an invalid HTTP status code, so that every request fails.
fn unreachable_vault() -> MockVault {
    MockVault::start(|_, _| (0, Value::Null))
}

fn pki_template_command(vault: &MockVault, folder: &Path, name: &str, body: &str) -> Command {
    let text = format!(r#"{{{{ with pkiCert "pki/issue/web" "common_name={name}" }}}}{body}{{{{ end }}}}"#);
    write_config_file(folder, "t", &text);
    let mut command = template_command(folder, unique_address(), &["-template=t:out:echo >>runs"]);
    command.env("VAULT_ADDR", &vault.url).env("VAULT_TOKEN", "t0ken").arg("-vault-renew-token=false");
    command
}

fn run_once(vault: &MockVault, folder: &Path, name: &str, body: &str) -> Option<i32> {
    let mut command = pki_template_command(vault, folder, name, body);
    command.args(["-once", "-vault-retry=false"]).status().expect("the binary can be started").code()
}

/// Returns the contents of every file except the template.
fn read_output_files(folder: &Path) -> BTreeMap<String, String> {
    let names = fs::read_dir(folder).expect("a directory").flatten().flat_map(|entry| entry.file_name().into_string());
    let read = |name: String| Some((name.clone(), fs::read_to_string(folder.join(name)).ok()?));
    names.filter(|name| name != "t").filter_map(read).collect()
}

#[test]
fn a_restart_with_a_valid_certificate_rewrites_no_files_and_runs_no_commands() {
    let online = vault_with_recent_certificates();
    let offline = unreachable_vault();
    for body in [
        SPLIT_INTO_FILES_TEMPLATE,
        r#"{{ .Cert }}{{ if .Key }}{{ .Key | writeToFile (printf "%s.pem" "key") "" "" "0600" }}{{ end }}"#,
        r#"{{ .Cert | writeToFile "cert" "" "" "0644" }}{{ .Key | writeToFile "key" "" "" "0600" }}"#,
        r#"{{ .Cert }}{{ .Key }}{{ .CA | writeToFile "all" "" "" "0644" }}{{ .Cert | writeToFile "all" "" "" "0644" "append" }}"#,
        r#"{{ .Cert }}{{ .Key }}{{ .CA }}{{ range .CAChain }}{{ . }}{{ end }}"#,
        r#"{{ .Cert }}{{ .Key }}{{ .CA }}{{ .CAChain | join "" | writeToFile "chain" "" "" "0644" }}"#,
    ] {
        let directory = tempfile::tempdir().unwrap();
        let folder = directory.path();
        assert_eq!(run_once(&online, folder, "web", body), Some(0), "{body}");
        let first = read_output_files(folder);
        assert!(first["runs"] == "\n" && first.values().any(|text| text.contains("PRIVATE KEY")), "{body}");
        for vault in [&online, &offline] {
            assert_eq!((run_once(vault, folder, "web", body), &read_output_files(folder)), (Some(0), &first), "{body}");
        }
    }
}

#[test]
fn unusable_certificate_files_stay_unchanged_until_vault_issues_a_new_certificate() {
    let online = vault_with_recent_certificates();
    let offline = unreachable_vault();
    let other_key = KeyPair::generate().unwrap().serialize_pem();
    for (name, file, text) in
        [("web", "key", ""), ("web", "key", &*other_key), ("web", "ca", ""), ("web", "out", ""), ("db", "unused", "")]
    {
        let directory = tempfile::tempdir().unwrap();
        let folder = directory.path();
        assert_eq!(run_once(&online, folder, "web", SPLIT_INTO_FILES_TEMPLATE), Some(0));
        fs::write(folder.join(file), text).unwrap();
        let before = read_output_files(folder);
        assert_eq!(
            (run_once(&offline, folder, name, SPLIT_INTO_FILES_TEMPLATE), &read_output_files(folder)),
            (Some(14), &before),
            "{file}"
        );
        assert_eq!(run_once(&online, folder, name, SPLIT_INTO_FILES_TEMPLATE), Some(0));
        let after = read_output_files(folder);
        assert!(["out", "key", "ca"].iter().all(|part| after[*part] != before[*part]), "{file}");
    }
}

#[test]
fn exec_mode_starts_its_child_with_the_saved_certificate_during_a_vault_outage() {
    for (from_year, until_year) in [(2001, 2200), (2150, 2200)] {
        let directory = tempfile::tempdir().unwrap();
        let folder = directory.path();
        assert_eq!(
            run_once(&vault_with_certificate_validity(from_year, until_year), folder, "web", SPLIT_INTO_FILES_TEMPLATE),
            Some(0)
        );
        let mut expected = read_output_files(folder);
        expected.insert("started".to_owned(), String::new());
        let settings = tempfile::tempdir().unwrap();
        let config = write_config_file(settings.path(), "c.hcl", "vault { lease_renewal_threshold = 0.01 }");
        let mut restart = pki_template_command(&unreachable_vault(), folder, "web", SPLIT_INTO_FILES_TEMPLATE);
        restart.args([&format!("-config={config}"), "-exec=touch started"]);
        assert_eq!(
            (RunningCommand::start(restart).wait_for_exit_code(), read_output_files(folder)),
            (Some(0), expected)
        );
    }
}

#[test]
fn the_key_file_is_kept_if_the_certificate_cannot_be_written() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    fs::write(folder.join("key"), "previous").unwrap();
    fs::create_dir(folder.join("out")).unwrap();
    assert_eq!(
        run_once(&vault_with_certificate_validity(2001, 2200), folder, "web", SPLIT_INTO_FILES_TEMPLATE),
        Some(14)
    );
    assert_eq!(read_output_files(folder), [("key".to_owned(), "previous".to_owned())].into());
}
