//! Sprig's functions for keys and certificates. OpenSSL verifies their output.

use real::tools::expect_success;

use super::*;

const TEMPLATE: &str = r#"
{{- $ips := sprig_list "10.0.0.1" }}{{ $names := sprig_list "web.test" }}
{{- $ca := sprig_genCA "ca" 2 }}
{{- $rsa := sprig_genCAWithKey "rsa" 2 (file "rsa.key") }}
{{- $rsa = sprig_buildCustomCert (sprig_b64enc $rsa.Cert) (sprig_b64enc $rsa.Key) }}
{{- $all := sprig_dict "ca" $ca "rsa-ca" $rsa
    "signed" (sprig_genSignedCert "web" $ips $names 1 $ca)
    "ed25519" (sprig_genSignedCertWithKey "web" $ips $names 1 $rsa (sprig_genPrivateKey "ed25519"))
    "self" (sprig_genSelfSignedCert "web" $ips $names 1)
    "ecdsa" (sprig_genSelfSignedCertWithKey "web" $ips $names 1 (sprig_genPrivateKey "ecdsa")) }}
{{- range $name, $pair := $all }}{{ print $pair.Cert $pair.Key | writeToFile $name "" "" "0600" }}{{ end }}"#;

#[test]
fn a_generated_certificate_matches_its_key_and_passes_openssl_verification() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let openssl = |line: &str| {
        expect_success(Command::new("openssl").args(line.split(' ')).current_dir(folder).output().unwrap())
    };
    openssl("genrsa -traditional -out rsa.key 2048");
    write_config_file(folder, "t", TEMPLATE);
    expect_success(template_command(folder, unique_address(), &["-once", "-template=t:out"]).output().unwrap());
    for (name, issuer) in [("signed", "ca"), ("ed25519", "rsa-ca"), ("self", "self"), ("ecdsa", "ecdsa")] {
        openssl(&format!("verify -CAfile {issuer} -verify_hostname web.test -verify_ip 10.0.0.1 {name}"));
        assert_eq!(openssl(&format!("x509 -in {name} -noout -pubkey")), openssl(&format!("pkey -in {name} -pubout")));
    }
}
