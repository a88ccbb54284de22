//! Handshake signature verification, shared by all certificate verifiers.

/// Implements the signature methods of a certificate verifier. The argument names the verifier's field that holds the
/// supported algorithms.
macro_rules! verifies_signatures {
    ($algorithms:tt) => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signed: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            match $crate::version1::public_key(certificate) {
                Some(key) => $crate::version1::verify_tls12_signature(message, &key, signed, &self.$algorithms),
                None => rustls::crypto::verify_tls12_signature(message, certificate, signed, &self.$algorithms),
            }
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signed: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            match $crate::version1::public_key(certificate) {
                Some(key) => {
                    rustls::crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &self.$algorithms)
                }
                None => rustls::crypto::verify_tls13_signature(message, certificate, signed, &self.$algorithms),
            }
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            self.$algorithms.supported_schemes()
        }
    };
}
pub(super) use verifies_signatures;
