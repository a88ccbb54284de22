//! Requests to a device: credentials, engine discovery, retransmission and response validation.

use std::net::Ipv6Addr;
use std::time::{Duration, Instant};

use lictor_plugin::udp::Socket;
use lictor_plugin::{Context, Result, anyhow, bail, ensure};
use rasn::types::ObjectIdentifier;
use rasn_snmp::v2::{BulkPdu, GetBulkRequest, GetNextRequest, GetRequest, Pdu, Pdus, VarBind, VarBindValue};
use rasn_snmp::v2c;
use serde::Deserialize;
use wasip2::random::random::get_random_u64;

use crate::keys::{AuthProtocol, Keys, PrivacyProtocol};
use crate::query::{Operation, Responder};
use crate::usm::{Reply, Session};

/// The maximum number of invalid datagrams that one attempt ignores.
const INVALID_DATAGRAMS_MAX: usize = 16;

/// A device's address and credentials.
#[derive(Deserialize)]
pub struct Device {
    address: String,
    #[serde(default)]
    version: Version,
    community_env: Option<String>,
    username: Option<String>,
    context: Option<String>,
    auth_protocol: Option<AuthProtocol>,
    auth_password_env: Option<String>,
    privacy_protocol: Option<PrivacyProtocol>,
    privacy_password_env: Option<String>,
    timeout_seconds: Option<f64>,
    retries: Option<u8>,
}

#[derive(Clone, Copy, Default, Deserialize, PartialEq)]
enum Version {
    #[serde(rename = "1")]
    V1,
    #[default]
    #[serde(rename = "2c")]
    V2c,
    #[serde(rename = "3")]
    V3,
}

impl Device {
    /// Whether requests are authenticated with SNMPv3 keys.
    pub fn uses_snmpv3_authentication(&self) -> bool {
        self.auth_protocol.is_some()
    }

    /// Rejects security settings that would have no effect.
    fn validate(&self) -> Result<()> {
        let auth = self.auth_protocol.is_some();
        let privacy = self.privacy_protocol.is_some();
        ensure!(auth == self.auth_password_env.is_some(), "set both auth_protocol and auth_password_env");
        ensure!(privacy == self.privacy_password_env.is_some(), "set both privacy_protocol and privacy_password_env");
        ensure!(auth || !privacy, "privacy_protocol requires auth_protocol");
        if self.version == Version::V3 {
            ensure!(self.username.is_some(), "version \"3\" requires username");
            ensure!(self.community_env.is_none(), "version \"3\" has no community: remove community_env");
        } else {
            let has_user = auth || self.username.is_some() || self.context.is_some();
            ensure!(!has_user, "username, context and auth_protocol require version = \"3\"");
        }
        Ok(())
    }
}

/// A client that sends requests to one device during one run of the check.
pub struct Client<'a> {
    device: &'a Device,
    address: String,
    connection: Connection,
    /// The cached SNMPv3 keys.
    keys: &'a mut Option<Keys>,
    /// The SNMPv3 session, once the device's engine is known.
    session: Option<Session>,
}

impl<'a> Client<'a> {
    /// Validates the settings and opens a socket. `keys` caches the SNMPv3 keys.
    pub fn connect(device: &'a Device, keys: &'a mut Option<Keys>) -> Result<Client<'a>> {
        device.validate()?;
        let address = with_default_snmp_port(&device.address);
        let connection = Connection {
            socket: Socket::connect(&address)?,
            timeout: Duration::try_from_secs_f64(device.timeout_seconds.unwrap_or(2.0))?,
            retries: device.retries.unwrap_or(1),
        };
        Ok(Client { device, address, connection, keys, session: None })
    }

    fn request_with_community(&self, operation: Operation, oids: &[ObjectIdentifier]) -> Result<Pdu> {
        let community = self.device.community_env.as_deref().map_or(Ok("public".into()), read_secret_from_env)?;
        let (id, data) = build_request(operation, oids);
        // The messages of SNMPv1 and SNMPv2c have the same structure.
        let version = u8::from(self.device.version == Version::V2c).into();
        let message = v2c::Message { version, community: community.as_bytes().into(), data };
        self.connection.exchange(&encode(&message)?, "check the address, version and community", |datagram| {
            let reply: v2c::Message<Pdus> = decode(datagram)?;
            ensure!(reply.version == message.version, "wrong SNMP version");
            let Pdus::Response(response) = reply.data else { bail!("wrong message type") };
            ensure!(response.0.request_id == id, "wrong request ID");
            Ok(response.0)
        })
    }

    fn request_with_snmpv3_user(&mut self, operation: Operation, oids: &[ObjectIdentifier]) -> Result<Pdu> {
        let session = self.session.take().map_or_else(|| self.discover_engine(), Ok)?;
        let session = self.session.insert(session);
        // If the device reports that the request had the wrong engine time (the device's SNMPv3 clock), retry once with
        // the reported time. Some devices reveal their clock only to an authenticated client.
        for _ in 0..2 {
            let hint = "check privacy_protocol, the passwords and context";
            match self.connection.exchange_v3_request(session, build_request(operation, oids), hint)? {
                Reply::Response(response) => return Ok(response),
                Reply::Clock(engine) => (session.engine.boots, session.engine.time) = (engine.boots, engine.time),
                Reply::Report(_, reason) => bail!("{reason}"),
            }
        }
        bail!("the device rejects the engine time that it reported")
    }

    fn discover_engine(&mut self) -> Result<Session> {
        let device = self.device;
        let probe = build_request(Operation::Get, &[]);
        let reply = self.connection.exchange_v3_request(&Session::default(), probe, "check the address and version")?;
        let Reply::Report(engine, _) = reply else { bail!("the device did not report its engine ID") };
        let keys = match &mut *self.keys {
            Some(keys) if keys.engine_id == engine.id => keys.clone(),
            keys => keys.insert(derive_keys(device, &engine.id)?).clone(),
        };
        Ok(Session {
            engine,
            username: device.username.clone().unwrap_or_default(),
            context: device.context.clone().unwrap_or_default(),
            auth: device.auth_protocol,
            privacy: device.privacy_protocol,
            keys,
        })
    }
}

impl Responder for Client<'_> {
    fn uses_snmpv1(&self) -> bool {
        self.device.version == Version::V1
    }

    fn request(&mut self, operation: Operation, oids: &[ObjectIdentifier]) -> Result<Pdu> {
        let response = match self.device.version {
            Version::V1 | Version::V2c => self.request_with_community(operation, oids),
            Version::V3 => self.request_with_snmpv3_user(operation, oids),
        };
        response.with_context(|| format!("SNMP request to {} failed", self.address))
    }
}

fn derive_keys(device: &Device, engine_id: &[u8]) -> Result<Keys> {
    let mut keys = Keys { engine_id: engine_id.to_vec(), ..Keys::default() };
    if let Some((auth, variable)) = device.auth_protocol.zip(device.auth_password_env.as_deref()) {
        keys.auth = auth.derive_key(read_secret_from_env(variable)?.as_bytes(), engine_id)?;
        if let Some((privacy, variable)) = device.privacy_protocol.zip(device.privacy_password_env.as_deref()) {
            keys.privacy = privacy.derive_key(auth, read_secret_from_env(variable)?.as_bytes(), engine_id)?;
        }
    }
    Ok(keys)
}

/// Reads a secret from an environment variable. The error omits the cause, which could contain the secret.
fn read_secret_from_env(variable: &str) -> Result<String> {
    let value = std::env::var(variable).ok().filter(|value| !value.is_empty());
    value.with_context(|| format!("environment variable {variable} is empty, or not listed in allow.environment"))
}

/// Builds a request with a random ID, and returns the ID and the request.
fn build_request(operation: Operation, oids: &[ObjectIdentifier]) -> (i32, Pdus) {
    let binding = |oid: &ObjectIdentifier| VarBind { name: oid.clone(), value: VarBindValue::Unspecified };
    let request_id = (get_random_u64() >> 33) as i32;
    let variable_bindings = oids.iter().map(binding).collect();
    let pdu = |variable_bindings| Pdu { request_id, error_status: 0, error_index: 0, variable_bindings };
    let request = match operation {
        Operation::Get => Pdus::GetRequest(GetRequest(pdu(variable_bindings))),
        Operation::GetNext => Pdus::GetNextRequest(GetNextRequest(pdu(variable_bindings))),
        Operation::GetBulk(max_repetitions) => Pdus::GetBulkRequest(GetBulkRequest(BulkPdu {
            request_id,
            non_repeaters: 0,
            max_repetitions,
            variable_bindings,
        })),
    };
    (request_id, request)
}

fn with_default_snmp_port(address: &str) -> String {
    match address.parse::<Ipv6Addr>() {
        Ok(_) => format!("[{address}]:161"),
        Err(_) if address.ends_with(']') || !address.contains(':') => format!("{address}:161"),
        Err(_) => address.to_owned(),
    }
}

struct Connection {
    socket: Socket,
    timeout: Duration,
    retries: u8,
}

impl Connection {
    /// Sends a request, and retries until `accept` accepts a reply. If no response arrives, the error includes `hint`.
    /// The hint lists the credentials to check, because some kinds of wrong credentials make a device silently ignore
    /// the request.
    fn exchange<T>(&self, request: &[u8], hint: &str, accept: impl Fn(&[u8]) -> Result<T>) -> Result<T> {
        let mut failure = anyhow!("no response: {hint}");
        for _ in 0..=self.retries {
            self.socket.send(request)?;
            let deadline = Instant::now() + self.timeout;
            for _ in 0..INVALID_DATAGRAMS_MAX {
                let Some(left) = deadline.checked_duration_since(Instant::now()) else { break };
                let Some((datagram, _)) = self.socket.receive(left)? else { break };
                match accept(&datagram) {
                    Ok(reply) => return Ok(reply),
                    Err(error) => failure = error.context("invalid response"),
                }
            }
        }
        Err(failure)
    }

    /// Like [`Connection::exchange`], but encodes an SNMPv3 request with the security settings of `session`, and
    /// decodes the reply that has the same `id`.
    fn exchange_v3_request(&self, session: &Session, (id, request): (i32, Pdus), hint: &str) -> Result<Reply> {
        let datagram = session.encode(id, request, get_random_u64().to_be_bytes())?;
        self.exchange(&datagram, hint, |datagram| session.decode(id, datagram))
    }
}

/// Encodes a value as BER.
pub fn encode(value: &impl rasn::Encode) -> Result<Vec<u8>> {
    rasn::ber::encode(value).ok().context("could not encode the request")
}

/// Decodes BER and ignores trailing bytes, such as DES padding. The error omits the cause, which could contain the
/// community string.
pub fn decode<T: rasn::Decode>(bytes: &[u8]) -> Result<T> {
    let repaired = crate::ber::with_valid_unsigned_numbers(bytes);
    let bytes = repaired.as_deref().unwrap_or(bytes);
    rasn::ber::decode_with_remainder(bytes).ok().map(|(value, _)| value).context("malformed SNMP message")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_port_is_161() {
        let cases = [
            ("ups", "ups:161"),
            ("ups:1161", "ups:1161"),
            ("::1", "[::1]:161"),
            ("[::1]", "[::1]:161"),
            ("[::1]:7", "[::1]:7"),
        ];
        for (address, expected) in cases {
            assert_eq!(with_default_snmp_port(address), expected);
        }
    }
}
