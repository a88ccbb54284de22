//! Sprig's functions for keys and certificates. The host does the cryptography, and each render generates new keys and
//! certificates.

use std::net::IpAddr;

use agent_compat::go;

use super::super::arguments::{Arguments, wrong_type};
use super::super::{ANY_ARGUMENT_COUNT, Function, RenderScope, function, variadic_function};
use crate::api_query::field_text;
use crate::language::{FunctionError, RecordShape, Value};

static CERTIFICATE_SHAPE: RecordShape = RecordShape { name: "sprig.certificate", fields: &["Cert", "Key"] };

/// The types of private keys that can be generated.
#[derive(Clone, Copy, Debug)]
pub enum KeyType {
    /// ECDSA with the curve P-256.
    Ecdsa,
    /// Ed25519.
    Ed25519,
}

/// A template's request for a certificate. Keys and certificates are PEM.
pub struct CertificateRequest {
    /// The subject's common name.
    pub common_name: String,
    /// The IP addresses that the certificate is valid for.
    pub addresses: Vec<IpAddr>,
    /// The DNS names that the certificate is valid for.
    pub dns_names: Vec<String>,
    /// The certificate's lifetime in days.
    pub days: u32,
    /// The subject's private key.
    pub key: String,
    /// The signer.
    pub issuer: Issuer,
}

/// The signer of a [`CertificateRequest`].
pub enum Issuer {
    /// The certificate's subject is its own issuer: the certificate is self-signed.
    Subject {
        /// Whether the certificate may sign other certificates.
        is_ca: bool,
    },
    /// A CA signs the certificate.
    Ca {
        /// The CA's certificate.
        certificate: String,
        /// The CA's private key.
        key: String,
    },
}

pub const FUNCTIONS: &[Function] = &[
    function("buildCustomCert", 2, |scope, given| {
        let decoded = |place, what: &str| -> Result<String, FunctionError> {
            let bytes = go::base64::decode(given.bytes(place)?.bytes()).ok();
            let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
            text.ok_or_else(|| format!("the {what} is not base64-encoded PEM").into())
        };
        let certificate = decoded(0, "certificate")?;
        let key = decoded(1, "private key")?;
        scope.host.validate_certificate(&certificate, &key)?;
        Ok(Value::record(&CERTIFICATE_SHAPE, vec![Value::from(certificate), Value::from(key)]))
    }),
    function("genCA", 2, generate_ca),
    function("genCAWithKey", 3, generate_ca),
    function("genPrivateKey", 1, |scope, given| {
        let key_type = match &*given.text(0)? {
            "ecdsa" => KeyType::Ecdsa,
            "ed25519" => KeyType::Ed25519,
            _ => return Err("the key type is not supported: use \"ecdsa\" or \"ed25519\"".into()),
        };
        Ok(Value::from(scope.host.generate_key(key_type)?))
    }),
    function("genSelfSignedCert", 4, generate_self_signed_certificate),
    function("genSelfSignedCertWithKey", 5, generate_self_signed_certificate),
    function("genSignedCert", 5, generate_signed_certificate),
    function("genSignedCertWithKey", 6, generate_signed_certificate),
    variadic_function("bcrypt", 0, ANY_ARGUMENT_COUNT, |_, _| unsupported_algorithm_error("bcrypt")),
    variadic_function("decryptAES", 0, ANY_ARGUMENT_COUNT, |_, _| unsupported_algorithm_error("AES-CBC")),
    variadic_function("derivePassword", 0, ANY_ARGUMENT_COUNT, |_, _| unsupported_algorithm_error("scrypt")),
    variadic_function("encryptAES", 0, ANY_ARGUMENT_COUNT, |_, _| unsupported_algorithm_error("AES-CBC")),
    variadic_function("htpasswd", 0, ANY_ARGUMENT_COUNT, |_, _| unsupported_algorithm_error("bcrypt")),
];

fn unsupported_algorithm_error(algorithm: &str) -> Result<Value, FunctionError> {
    Err(format!("{algorithm} is not supported: run an external command with the plugin function").into())
}

/// Generates a CA certificate from the arguments `NAME DAYS [KEY]`.
fn generate_ca(scope: &mut RenderScope<'_>, given: &Arguments<'_>) -> Result<Value, FunctionError> {
    let request = CertificateRequest {
        common_name: given.text(0)?.into_owned(),
        addresses: Vec::new(),
        dns_names: Vec::new(),
        days: days_argument(given, 1)?,
        key: given_or_generated_key(scope, given, 2)?,
        issuer: Issuer::Subject { is_ca: true },
    };
    issue_certificate(scope, request)
}

/// Generates a self-signed certificate from the arguments `NAME ADDRESSES DNS_NAMES DAYS [KEY]`.
fn generate_self_signed_certificate(
    scope: &mut RenderScope<'_>,
    given: &Arguments<'_>,
) -> Result<Value, FunctionError> {
    issue_certificate(
        scope,
        leaf_certificate_request(given, given_or_generated_key(scope, given, 4)?, Issuer::Subject { is_ca: false })?,
    )
}

/// Generates a CA-signed certificate from the arguments `NAME ADDRESSES DNS_NAMES DAYS CA [KEY]`.
fn generate_signed_certificate(scope: &mut RenderScope<'_>, given: &Arguments<'_>) -> Result<Value, FunctionError> {
    let ca = given.value(4);
    if ca.type_name() != CERTIFICATE_SHAPE.name {
        return Err(wrong_type(CERTIFICATE_SHAPE.name, ca));
    }
    let issuer = Issuer::Ca { certificate: field_text(ca, "Cert"), key: field_text(ca, "Key") };
    issue_certificate(scope, leaf_certificate_request(given, given_or_generated_key(scope, given, 5)?, issuer)?)
}

fn leaf_certificate_request(
    given: &Arguments<'_>,
    key: String,
    issuer: Issuer,
) -> Result<CertificateRequest, FunctionError> {
    let strings = |place| Arguments(given.list(place)?).strings_starting_at(0);
    let address = |text: &String| text.parse().map_err(|_| format!("{} is not an IP address", go::quote(text)));
    let addresses = strings(1)?.iter().map(address).collect::<Result<_, String>>()?;
    let common_name = given.text(0)?.into_owned();
    Ok(CertificateRequest {
        common_name,
        addresses,
        dns_names: strings(2)?,
        days: days_argument(given, 3)?,
        key,
        issuer,
    })
}

fn days_argument(given: &Arguments<'_>, place: usize) -> Result<u32, FunctionError> {
    u32::try_from(given.integer(place)?).map_err(|_| "the number of days is out of range".into())
}

/// Returns the private key in the argument at index `place`. If that argument is absent, generates an ECDSA key,
/// whereas Sprig generates an RSA key.
fn given_or_generated_key(
    scope: &RenderScope<'_>,
    given: &Arguments<'_>,
    place: usize,
) -> Result<String, FunctionError> {
    Ok(if place < given.count() { given.text(place)?.into_owned() } else { scope.host.generate_key(KeyType::Ecdsa)? })
}

fn issue_certificate(scope: &RenderScope<'_>, request: CertificateRequest) -> Result<Value, FunctionError> {
    let certificate = scope.host.issue_certificate(&request)?;
    Ok(Value::record(&CERTIFICATE_SHAPE, vec![Value::from(certificate), Value::from(request.key)]))
}
