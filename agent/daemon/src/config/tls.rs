//! The TLS settings, and the precedence among `tls.https`, `tls.internal_rpc`, `tls.defaults` and the legacy top-level
//! keys.
//!
//! Does not read the certificate files.

use agent_compat::duration;
use agent_core::ca::enrollment::AlternativeNames;
use agent_tls::{AgentTlsSettings, PortTlsSettings, Protocols, RpcLimits};

use super::build::SettingsReader;
use super::raw::ConfigDocument;

/// The settings of one kind of connection: `https` or `internal_rpc`.
struct RawTlsSettings<'a> {
    document: &'a ConfigDocument,
    kind: &'static str,
}

impl RawTlsSettings<'_> {
    fn text(&self, name: &str) -> String {
        let keys = [format!("tls.{}.{name}", self.kind), format!("tls.defaults.{name}"), name.to_owned()];
        let mut written = keys.iter().filter_map(|key| self.document.text(key).filter(|text| !text.is_empty()));
        written.next().unwrap_or_default().to_owned()
    }

    /// Reads a boolean setting. If the setting is absent, returns whether any of the legacy keys in `old` is true.
    fn bool_with_legacy_fallback(&self, name: &str, old: &[&str]) -> bool {
        let keys = [format!("tls.{}.{name}", self.kind), format!("tls.defaults.{name}")];
        let written = keys.iter().find_map(|key| self.document.bool(key));
        written.unwrap_or_else(|| old.iter().any(|key| self.document.bool(key) == Some(true)))
    }
}

/// Records an error unless it is already recorded. Duplicates arise because `tls.defaults` is read for each kind of
/// connection.
fn report_error_once(reader: &mut SettingsReader<'_>, mistake: String) {
    if !reader.mistakes.contains(&mistake) {
        reader.mistakes.push(mistake);
    }
}

fn read_tls_protocols(reader: &mut SettingsReader<'_>, written: &RawTlsSettings<'_>) -> Protocols {
    let cipher_suites = Protocols::parse_cipher_suites(&written.text("tls_cipher_suites")).unwrap_or_else(|cause| {
        report_error_once(reader, format!("tls_cipher_suites: {cause}"));
        Vec::new()
    });
    Protocols { tls13_only: requires_tls13(reader, written), cipher_suites }
}

/// Reads the RPC limits. Zero disables a limit, as in Consul.
fn rpc_limits(reader: &mut SettingsReader<'_>) -> RpcLimits {
    let timeout = reader.duration("limits.rpc_handshake_timeout", 5 * duration::SECOND);
    let connections = reader.document.int("limits.rpc_max_conns_per_client").filter(|count| *count > 0);
    RpcLimits {
        handshake_timeout: if timeout.is_zero() { std::time::Duration::MAX } else { timeout },
        tls_allowance: match reader.document.text("limits.rpc_handshake_timeout") {
            Some(_) => std::time::Duration::ZERO,
            None => RpcLimits::default().tls_allowance,
        },
        connections_per_client_max: connections.and_then(|count| count.try_into().ok()).unwrap_or(usize::MAX),
    }
}

fn alternative_names(reader: &mut SettingsReader<'_>, datacenter: &str, domain: &str) -> AlternativeNames {
    let mut names = AlternativeNames { dns_names: reader.document.list("auto_encrypt.dns_san"), addresses: Vec::new() };
    // Drop empty strings, which templated config files can produce.
    names.dns_names.retain(|name| !name.is_empty());
    for text in reader.document.list("auto_encrypt.ip_san").iter().filter(|text| !text.is_empty()) {
        match text.parse() {
            Ok(address) => names.addresses.push(address),
            Err(_) => report_error_once(reader, format!("auto_encrypt.ip_san: {text:?} is not an IP address")),
        }
    }
    // Check the names only if `auto_encrypt.tls` is enabled. Servers often share a config file with their clients, but
    // a server never requests a certificate for these names.
    if reader.document.bool("auto_encrypt.tls") == Some(true) {
        reader.mistakes.extend(names.check(datacenter, domain).err().map(|error| error.to_string()));
    }
    names
}

/// Whether TLS 1.2 is refused.
fn requires_tls13(reader: &mut SettingsReader<'_>, written: &RawTlsSettings<'_>) -> bool {
    match written.text("tls_min_version").to_ascii_lowercase().as_str() {
        "tls13" | "tlsv1_3" => true,
        // An older minimum version is accepted, although versions older than TLS 1.2 are never negotiated.
        "" | "tls10" | "tls11" | "tls12" | "tlsv1_0" | "tlsv1_1" | "tlsv1_2" | "tls_auto" => false,
        other => {
            let mistake = format!("tls_min_version: unknown TLS version {other:?}: use TLSv1_2 or TLSv1_3");
            report_error_once(reader, mistake);
            false
        }
    }
}

/// Reads the TLS settings of the HTTPS port. Errors are collected in `reader`.
pub(super) fn read_https_tls(reader: &mut SettingsReader<'_>) -> PortTlsSettings {
    let handshake_timeout = reader.duration("limits.https_handshake_timeout", 5_000_000_000);
    let written = RawTlsSettings { document: reader.document, kind: "https" };
    PortTlsSettings {
        cert_file: written.text("cert_file"),
        key_file: written.text("key_file"),
        ca_file: written.text("ca_file"),
        ca_path: written.text("ca_path"),
        verify_incoming: written
            .bool_with_legacy_fallback("verify_incoming", &["verify_incoming", "verify_incoming_https"]),
        protocols: read_tls_protocols(reader, &written),
        handshake_timeout,
    }
}

/// Reads the TLS settings for connections between agents. Errors are collected in `reader`.
pub(super) fn read_agent_tls(
    reader: &mut SettingsReader<'_>,
    is_server: bool,
    datacenter: &str,
    domain: &str,
) -> AgentTlsSettings {
    let written = RawTlsSettings { document: reader.document, kind: "internal_rpc" };
    let is_set = |key: &str| written.document.bool(key) == Some(true);
    let asks_for_certificate = is_set("auto_encrypt.tls");
    AgentTlsSettings {
        cert_file: written.text("cert_file"),
        key_file: written.text("key_file"),
        ca_file: written.text("ca_file"),
        ca_path: written.text("ca_path"),
        // Client agents accept no incoming connections.
        verify_incoming: is_server
            && written.bool_with_legacy_fallback("verify_incoming", &["verify_incoming", "verify_incoming_rpc"]),
        verify_outgoing: asks_for_certificate && !is_server
            || written.bool_with_legacy_fallback("verify_outgoing", &["verify_outgoing"]),
        verify_server_name: written.bool_with_legacy_fallback("verify_server_hostname", &["verify_server_hostname"]),
        protocols: read_tls_protocols(reader, &written),
        limits: rpc_limits(reader),
        for_checks: is_set("enable_agent_tls_for_checks") || is_set("tls.enable_agent_tls_for_checks"),
        check_server_name: written.document.text("server_name").unwrap_or_default().to_owned(),
        alternative_names: alternative_names(reader, datacenter, domain),
        is_server,
        gives_certificates: is_server && is_set("auto_encrypt.allow_tls"),
        asks_for_certificate,
        datacenter: datacenter.to_owned(),
        domain: domain.to_owned(),
    }
}
