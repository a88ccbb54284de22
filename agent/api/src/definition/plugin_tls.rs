//! The `tls_*` fields that plugin checks, notifiers and discoverers share.

use std::sync::Arc;

use agent_core::digest::Digest;
use agent_node_rules::plugin::tls::{ClientCertificate, PluginTls, ServerTrust, parse_fingerprint};

use super::{DecodeError, Fields, validation_error};

/// The keys that [`decode_plugin_tls`] reads.
pub const PLUGIN_TLS_KEYS: &[&str] =
    &["tls_server_name", "tls_skip_verify", "tls_pins", "tls_ca_file", "tls_ca_pem", "tls_cert_file", "tls_key_file"];

const PINS_MAX: usize = 256;
const CA_PEM_BYTES_MAX: usize = 64 << 10;

/// Decodes the TLS settings of a definition. Returns `None` if it has none.
///
/// # Errors
/// A field is invalid, or two fields contradict each other.
pub fn decode_plugin_tls(fields: &Fields<'_>) -> Result<Option<Arc<PluginTls>>, DecodeError> {
    let client = match (fields.string("TLSCertFile")?, fields.string("TLSKeyFile")?) {
        (cert_file, key_file) if cert_file.is_empty() != key_file.is_empty() => {
            return Err(validation_error("tls_cert_file and tls_key_file need each other: set both or neither"));
        }
        (cert_file, key_file) => (!cert_file.is_empty()).then_some(ClientCertificate { cert_file, key_file }),
    };
    let tls = PluginTls { server_name: fields.string("TLSServerName")?, trust: decode_tls_trust(fields)?, client };
    Ok((tls != PluginTls::default()).then(|| Arc::new(tls)))
}

fn decode_tls_trust(fields: &Fields<'_>) -> Result<ServerTrust, DecodeError> {
    let pins = decode_pins(fields)?;
    let ca_file = fields.string("TLSCAFile")?;
    let ca_pem = decode_ca_pem(fields)?;
    let choices = [
        (fields.flag("TLSSkipVerify")? == Some(true)).then_some(ServerTrust::Any),
        (!pins.is_empty()).then_some(ServerTrust::Pins(pins)),
        (!ca_file.is_empty()).then_some(ServerTrust::CaFile(ca_file)),
        (!ca_pem.is_empty()).then_some(ServerTrust::CaPem(ca_pem)),
    ];
    let mut chosen = choices.into_iter().flatten();
    match (chosen.next(), chosen.next()) {
        (trust, None) => Ok(trust.unwrap_or_default()),
        _ => Err(validation_error("set only one of tls_skip_verify, tls_pins, tls_ca_file and tls_ca_pem")),
    }
}

fn decode_pins(fields: &Fields<'_>) -> Result<Vec<Digest>, DecodeError> {
    let texts = fields.strings("TLSPins")?;
    if texts.len() > PINS_MAX {
        return Err(validation_error(format!("tls_pins can have at most {PINS_MAX} entries")));
    }
    let invalid = || validation_error("tls_pins: write each SHA-256 fingerprint as 64 hexadecimal digits");
    texts.iter().map(|text| parse_fingerprint(text).ok_or_else(invalid)).collect()
}

fn decode_ca_pem(fields: &Fields<'_>) -> Result<String, DecodeError> {
    let pem = fields.string("TLSCAPem")?;
    if pem.len() > CA_PEM_BYTES_MAX {
        return Err(validation_error(format!("tls_ca_pem exceeds {CA_PEM_BYTES_MAX} bytes: use tls_ca_file")));
    }
    if !pem.is_empty() {
        agent_tls::plugin::parse_ca_pem(&pem).map_err(|error| validation_error(error.to_string()))?;
    }
    Ok(pem)
}
