//! Signs a message (a statement) with a server's WAN key, so that a recipient can verify the message without a
//! connection to that server.

use rustls::pki_types::CertificateDer;
use rustls::{CertificateError, Error, SignatureScheme};
use webpki::EndEntityCert;

use super::{VerifyError, WanTls, verify_ignoring_dates};
use crate::certificate::Certificate;
use crate::signature_length::load_key;

/// The signature schemes for signing a message: one for each supported key type.
const SIGNATURE_SCHEMES: [SignatureScheme; 4] = [
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::ED25519,
    SignatureScheme::RSA_PSS_SHA256,
];

impl WanTls {
    /// This server's certificate chain, leaf first.
    pub fn own_chain(&self) -> &[CertificateDer<'static>] {
        &self.own.chain
    }

    /// Signs the message `statement`, which must start with a prefix that names its purpose.
    ///
    /// # Errors
    /// The key cannot sign.
    pub fn sign_message(&self, statement: &[u8]) -> Result<Vec<u8>, Error> {
        let signer = load_key(&self.own.key)?.choose_scheme(&SIGNATURE_SCHEMES);
        signer.ok_or(CertificateError::BadEncoding)?.sign(statement)
    }
}

/// Verifies that `chain` leads to `ca`, and that the chain's leaf has signed the message `statement`. Returns the
/// leaf's names. Dates are ignored, because the recipient's clock may not be set.
///
/// # Errors
/// The chain or the signature is invalid.
pub fn verify_signed_message(
    ca: &CertificateDer<'_>,
    chain: &[CertificateDer<'_>],
    statement: &[u8],
    signature: &[u8],
) -> Result<Vec<String>, VerifyError> {
    let (names, _) = verify_ignoring_dates(ca, chain)?;
    let leaf = EndEntityCert::try_from(&chain[0]).map_err(VerifyError::UnreadableNames)?;
    match webpki::ALL_VERIFICATION_ALGS.iter().any(|known| leaf.verify_signature(*known, statement, signature).is_ok())
    {
        true => Ok(names),
        false => Err(VerifyError::Rejected(CertificateError::BadSignature.into())),
    }
}

/// Returns the root certificate that directly issued the leaf of a verified chain.
///
/// After a CA rotation, a chain can contain several CAs. The leaf's issuer is the newest of them.
pub fn issuing_root<'a>(chain: &'a [CertificateDer<'a>]) -> Option<&'a CertificateDer<'a>> {
    let (leaf, others) = chain.split_at_checked(1)?;
    let is_root = |ca: &[u8]| Certificate::read(ca).is_some_and(|read| read.is_ca && read.subject == read.issuer);
    others.iter().find(|ca| is_root(ca) && verify_ignoring_dates(ca, leaf).is_ok())
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::pem::PemObject;

    use super::*;
    use crate::issue::{CertificateNames, SigningCa, Validity, create_ca};

    #[test]
    fn a_signed_message_verifies_against_the_old_ca_after_a_rotation() {
        let validity = Validity { from_ms: 1_000_000, until_ms: 2_000_000 };
        let cas = ["old", "new", "other"].map(|name| create_ca(name, &[], validity).unwrap());
        let [old, new, other] =
            cas.each_ref().map(|ca| CertificateDer::from_pem_slice(ca.certificate.as_bytes()).unwrap());
        let signers = cas.each_ref().map(|ca| SigningCa::read(ca.certificate.as_bytes(), ca.key.as_bytes()).unwrap());
        let names = CertificateNames { dns_names: vec!["server.hub.consul".to_owned()], ..CertificateNames::default() };
        let leaf = signers[1].issue(&names, validity).unwrap();
        let cross_signed = signers[0].cross_sign(&signers[1], validity).unwrap();
        let chain = [leaf.certificate, cross_signed, cas[0].certificate.clone()].concat();
        let tls = WanTls::from_pem(&chain, &leaf.key, &cas[1].certificate).unwrap();

        let signature = tls.sign_message(b"yes").unwrap();
        let verify = |ca, statement: &[u8]| verify_signed_message(ca, tls.own_chain(), statement, &signature).ok();
        assert_eq!(verify(&old, b"yes"), Some(names.dns_names));
        assert_eq!((verify(&old, b"no"), verify(&other, b"yes")), (None, None));
        assert_eq!(issuing_root(tls.own_chain()), Some(&new));
    }
}
