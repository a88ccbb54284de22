//! Generates, verifies and cross-signs root certificates of the mesh CA.

use agent_core::state::tables::UnixMs;
use agent_mesh_rules::authority::{MeshCaRecord, Root};
use agent_mesh_rules::rotation::{RootCertError, RootSource, RootTemplate, check_validity};
use agent_tls::issue::mesh::{check_root, create_mesh_root, cross_sign_root};
use agent_tls::issue::{CertificateWithKey, IssuanceError, Validity};
use agent_tls::validity_of;
use serde_json::{Map, Value};

/// Builds the next root certificate of a CA. Unless `source` supplies a certificate, one is generated with the lifetime
/// from `config`.
pub(super) fn new_root(
    ca: &MeshCaRecord,
    source: RootSource<'_>,
    config: &Map<String, Value>,
    now_ms: UnixMs,
) -> Result<Root, RootCertError> {
    let RootTemplate { serial, common_name, valid_ms, cross_signer } = ca.root_template(config, now_ms);
    let validity = Validity { from_ms: valid_ms.start, until_ms: valid_ms.end };
    let unusable = |error: IssuanceError| RootCertError::Unusable(error.to_string());
    let generate = |key| create_mesh_root(&common_name, &ca.trust_domain, serial, key, validity).map_err(unusable);
    let issued = match source {
        RootSource::Generated => generate(None)?,
        RootSource::Key(key) => generate(Some(key))?,
        RootSource::Supplied { certificate, key } => {
            CertificateWithKey { certificate: certificate.to_owned(), key: key.to_owned() }
        }
    };
    let (from_ms, until_ms) = validity_of(&issued.certificate)
        .ok_or_else(|| RootCertError::Unusable("RootCert is not a valid PEM certificate".to_owned()))?;
    check_validity(from_ms..until_ms, now_ms)?;
    check_root(&issued, Validity { from_ms: now_ms, until_ms }).map_err(unusable)?;
    let cross_signed = cross_signer.map(|previous| {
        let previous =
            CertificateWithKey { certificate: previous.certificate.clone(), key: previous.private_key.clone() };
        cross_sign_root(&previous, &issued, &ca.trust_domain, Validity { until_ms, ..validity })
    });
    Ok(Root {
        cross_signed: cross_signed.transpose().map_err(unusable)?.unwrap_or_default(),
        certificate: issued.certificate,
        private_key: issued.key,
        serial,
        from_ms,
        until_ms,
        trusted_until_ms: 0,
    })
}
