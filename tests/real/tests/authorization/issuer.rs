//! A mock identity provider: signing keys, and an HTTP or HTTPS server whose responses a test sets.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use real::servers::start_mock_server;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING as P256, EcdsaKeyPair, KeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

pub fn encode_base64_url(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// The signed part of a JWT that is valid until 2100.
pub fn jwt_signing_input(header: &Value, claims: &Value) -> String {
    let mut claims = claims.clone();
    (claims["iat"], claims["exp"]) = (1.into(), 4_102_444_800_u64.into());
    format!("{}.{}", encode_base64_url(header.to_string()), encode_base64_url(claims.to_string()))
}

pub struct SigningKey {
    id: &'static str,
    pair: EcdsaKeyPair,
}

impl SigningKey {
    pub fn new(id: &'static str) -> SigningKey {
        let random = SystemRandom::new();
        let document = EcdsaKeyPair::generate_pkcs8(&P256, &random).expect("a key");
        SigningKey { id, pair: EcdsaKeyPair::from_pkcs8(&P256, document.as_ref(), &random).expect("a valid key") }
    }

    /// Returns a JSON Web Key Set with only this key.
    pub fn key_set(&self) -> Value {
        let (x, y) = self.pair.public_key().as_ref()[1..].split_at(32);
        json!({"keys": [{"kty": "EC", "crv": "P-256", "kid": self.id, "x": encode_base64_url(x), "y": encode_base64_url(y)}]})
    }

    pub fn sign(&self, claims: &Value) -> String {
        let message = jwt_signing_input(&json!({"alg": "ES256", "kid": self.id}), claims);
        format!(
            "{message}.{}",
            encode_base64_url(self.pair.sign(&SystemRandom::new(), message.as_bytes()).expect("a signature"))
        )
    }
}

#[derive(Default)]
struct MockServerState {
    /// Complete responses, by path.
    responses: BTreeMap<String, String>,
    requests: Vec<String>,
}

pub struct MockIdentityProvider {
    pub url: String,
    /// The server's self-signed certificate.
    pub ca_pem: String,
    exchanges: Arc<Mutex<MockServerState>>,
}

impl MockIdentityProvider {
    pub fn start(scheme: &'static str) -> MockIdentityProvider {
        let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
        let key = PrivatePkcs8KeyDer::from(issued.signing_key.serialize_der());
        let config = ServerConfig::builder_with_provider(agent_tls::ring_provider().into())
            .with_safe_default_protocol_versions()
            .expect("ring supports them")
            .with_no_client_auth();
        let config =
            Arc::new(config.with_single_cert(vec![issued.cert.der().clone()], key.into()).expect("a key pair"));
        let exchanges = Arc::new(Mutex::new(MockServerState::default()));
        let shared = Arc::clone(&exchanges);
        let address = start_mock_server(move |stream| {
            let session = ServerConnection::new(Arc::clone(&config)).expect("a TLS session");
            // Ignore errors, because the agent closes the connection if it rejects the certificate or the size of the
            // response.
            let _ = match scheme {
                "https" => respond(StreamOwned::new(session, stream), &shared),
                _ => respond(stream, &shared),
            };
        });
        MockIdentityProvider { url: format!("{scheme}://{address}"), ca_pem: issued.cert.pem(), exchanges }
    }

    fn lock_state(&self) -> MutexGuard<'_, MockServerState> {
        self.exchanges.lock().expect("no thread panicked")
    }

    /// Sets the response for a path. `status` may be followed by header lines.
    pub fn set_response(&self, path: &str, status: &str, body: &Value) {
        let body = body.to_string();
        let response = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        self.lock_state().responses.insert(path.to_owned(), response);
    }

    pub fn set_ok_response(&self, path: &str, body: &Value) {
        self.set_response(path, "200 OK", body);
    }

    /// The requests so far, each with its headers and body.
    pub fn requests(&self) -> Vec<String> {
        self.lock_state().requests.clone()
    }
}

fn respond(stream: impl Read + Write, exchanges: &Mutex<MockServerState>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut request = String::new();
    while stream.read_line(&mut request)? > "\r\n".len() {}
    let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    stream.by_ref().take(length.unwrap_or(0)).read_to_string(&mut request)?;
    let mut exchanges = exchanges.lock().expect("no thread panicked");
    let response = request.split([' ', '?']).nth(1).and_then(|path| exchanges.responses.get(path)).cloned();
    exchanges.requests.push(request);
    drop(exchanges);
    let response = response.as_deref().unwrap_or("HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n");
    stream.get_mut().write_all(response.as_bytes())?;
    stream.get_mut().flush()
}
