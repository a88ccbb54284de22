//! Certificate files for tests.

use std::fs;
use std::path::PathBuf;

use agent_runtime::env::Env;

use super::issue::{CertificateNames, CertificateWithKey, SigningCa, Validity, create_ca};

const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;

/// A temporary directory with a CA and a certificate that it issued for `localhost`.
pub struct Files {
    folder: tempfile::TempDir,
    pub ca: CertificateWithKey,
}

impl Default for Files {
    fn default() -> Files {
        Files::new()
    }
}

impl Files {
    pub fn new() -> Files {
        let ca = create_ca("test", &[], Files::validity()).expect("an authority");
        let files = Files { folder: tempfile::tempdir().expect("a folder"), ca };
        files.write("ca.pem", &files.ca.certificate);
        files.write_certificate("leaf", &files.issue("localhost"));
        files
    }

    /// Writes a certificate to `NAME.pem` and its key to `NAME.key`.
    pub fn write_certificate(&self, name: &str, made: &CertificateWithKey) {
        self.write(&format!("{name}.pem"), &made.certificate);
        self.write(&format!("{name}.key"), &made.key);
    }

    fn validity() -> Validity {
        let now_ms = Env::real().clock.wall_ms();
        Validity { from_ms: now_ms - 1000, until_ms: now_ms + YEAR_MS }
    }

    pub fn issue(&self, name: &str) -> CertificateWithKey {
        self.issue_with_expiry(name, Files::validity().until_ms)
    }

    /// Issues a certificate that expires at `until_ms`.
    pub fn issue_with_expiry(&self, name: &str, until_ms: u64) -> CertificateWithKey {
        let authority =
            SigningCa::read(self.ca.certificate.as_bytes(), self.ca.key.as_bytes()).expect("the test input is valid");
        let (uris, dns_names) = [name.to_owned()].into_iter().partition(|name| name.contains(':'));
        let names = CertificateNames { common_name: name.to_owned(), dns_names, uris, ..CertificateNames::default() };
        let from_ms = Files::validity().from_ms.min(until_ms.saturating_sub(1000));
        authority.issue(&names, Validity { from_ms, until_ms }).expect("a certificate")
    }

    pub fn path(&self, name: &str) -> String {
        PathBuf::from(self.folder.path()).join(name).display().to_string()
    }

    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("the test directory exists");
    }
}
