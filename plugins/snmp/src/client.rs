//! One GET request to a device: credentials, engine discovery, retransmission, and the checks on the response.

use std::net::Ipv6Addr;
use std::time::{Duration, Instant};

use lictor_plugin::udp::Socket;
use lictor_plugin::{Context, Result, anyhow, bail, ensure};
use rasn::types::ObjectIdentifier;
use rasn_snmp::v2::{GetRequest, Pdu, Pdus, VarBind, VarBindValue};
use rasn_snmp::v2c;
use serde::Deserialize;
use wasip2::random::random::get_random_u64;

use crate::keys::{Auth, Keys, Privacy};
use crate::usm::{Reply, Session};
use crate::value::Value;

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
    auth_protocol: Option<Auth>,
    auth_password_env: Option<String>,
    privacy_protocol: Option<Privacy>,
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
        let (auth, privacy) = (self.auth_protocol.is_some(), self.privacy_protocol.is_some());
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

/// Reads the OIDs from the device, and returns one value for each OID. `keys` caches the SNMPv3 keys.
pub fn get(device: &Device, oids: &[ObjectIdentifier], keys: &mut Option<Keys>) -> Result<Vec<Value>> {
    device.validate()?;
    let address = with_default_snmp_port(&device.address);
    let connection = Connection {
        socket: Socket::connect(&address)?,
        timeout: Duration::try_from_secs_f64(device.timeout_seconds.unwrap_or(2.0))?,
        retries: device.retries.unwrap_or(1),
    };
    let mut values = vec![Value::Missing; oids.len()];
    let mut wanted: Vec<usize> = (0..oids.len()).collect();
    while !wanted.is_empty() {
        let names: Vec<_> = wanted.iter().map(|index| oids[*index].clone()).collect();
        let response = match device.version {
            Version::V3 => get_with_snmpv3_user(&connection, device, &names, keys),
            _ => get_with_community(&connection, device, &names),
        };
        let response = response.with_context(|| format!("SNMP request to {address} failed"))?;
        // In SNMPv1, one missing OID fails the whole request.
        let failed = (response.error_index as usize).checked_sub(1).filter(|failed| *failed < wanted.len());
        if let (Version::V1, Pdu::ERROR_STATUS_NO_SUCH_NAME, Some(failed)) =
            (device.version, response.error_status, failed)
        {
            wanted.remove(failed);
            continue;
        }
        for (index, value) in wanted.drain(..).zip(extract_response_values(response, &names)?) {
            values[index] = value;
        }
    }
    Ok(values)
}

fn get_with_community(connection: &Connection, device: &Device, oids: &[ObjectIdentifier]) -> Result<Pdu> {
    let community = device.community_env.as_deref().map_or(Ok("public".into()), read_secret_from_env)?;
    let pdu = build_get_pdu(oids);
    let id = pdu.request_id;
    // The messages of SNMPv1 and SNMPv2c have the same structure.
    let message = v2c::Message {
        version: u8::from(device.version == Version::V2c).into(),
        community: community.as_bytes().into(),
        data: Pdus::GetRequest(GetRequest(pdu)),
    };
    connection.exchange(&encode(&message)?, "check the address, version and community", |datagram| {
        let reply: v2c::Message<Pdus> = decode(datagram)?;
        ensure!(reply.version == message.version, "wrong SNMP version");
        let Pdus::Response(response) = reply.data else { bail!("wrong message type") };
        ensure!(response.0.request_id == id, "wrong request ID");
        Ok(response.0)
    })
}

fn get_with_snmpv3_user(
    connection: &Connection,
    device: &Device,
    oids: &[ObjectIdentifier],
    keys: &mut Option<Keys>,
) -> Result<Pdu> {
    let exchange = |session: &Session, oids, hint| {
        let pdu = build_get_pdu(oids);
        let id = pdu.request_id;
        let datagram = session.encode_get(pdu, get_random_u64().to_be_bytes())?;
        connection.exchange(&datagram, hint, |datagram| session.decode(id, datagram))
    };
    let Reply::Report(engine, _) = exchange(&Session::default(), &[], "check the address and version")? else {
        bail!("the device did not report its engine ID");
    };
    let keys = match keys {
        Some(keys) if keys.engine_id == engine.id => keys,
        _ => keys.insert(derive_keys(device, &engine.id)?),
    };
    let mut session = Session {
        engine,
        username: device.username.clone().unwrap_or_default(),
        context: device.context.clone().unwrap_or_default(),
        auth: device.auth_protocol,
        privacy: device.privacy_protocol,
        keys: keys.clone(),
    };
    // Allow a second attempt with the corrected engine time, because some devices reveal their clock only to an
    // authenticated client.
    for _ in 0..2 {
        match exchange(&session, oids, "check privacy_protocol, the passwords and context")? {
            Reply::Response(response) => return Ok(response),
            Reply::Clock(engine) => (session.engine.boots, session.engine.time) = (engine.boots, engine.time),
            Reply::Report(_, reason) => bail!("{reason}"),
        }
    }
    bail!("the device rejects the engine time that it reported")
}

fn derive_keys(device: &Device, engine_id: &[u8]) -> Result<Keys> {
    let mut keys = Keys { engine_id: engine_id.to_vec(), ..Keys::default() };
    if let Some((auth, variable)) = device.auth_protocol.zip(device.auth_password_env.as_deref()) {
        keys.auth = auth.key(read_secret_from_env(variable)?.as_bytes(), engine_id);
        if let Some((privacy, variable)) = device.privacy_protocol.zip(device.privacy_password_env.as_deref()) {
            keys.privacy = privacy.key(auth, read_secret_from_env(variable)?.as_bytes(), engine_id);
        }
    }
    Ok(keys)
}

/// Reads a secret from an environment variable. The error omits the cause, which could contain the secret.
fn read_secret_from_env(variable: &str) -> Result<String> {
    let value = std::env::var(variable).ok().filter(|value| !value.is_empty());
    value.with_context(|| format!("environment variable {variable} is empty, or not listed in allow.environment"))
}

fn build_get_pdu(oids: &[ObjectIdentifier]) -> Pdu {
    let binding = |oid: &ObjectIdentifier| VarBind { name: oid.clone(), value: VarBindValue::Unspecified };
    let request_id = (get_random_u64() >> 33) as i32;
    Pdu { request_id, error_status: 0, error_index: 0, variable_bindings: oids.iter().map(binding).collect() }
}

fn extract_response_values(response: Pdu, oids: &[ObjectIdentifier]) -> Result<Vec<Value>> {
    match response.error_status {
        Pdu::ERROR_STATUS_NO_ERROR => {}
        Pdu::ERROR_STATUS_TOO_BIG => bail!("the response is too large for the device: split oids among several checks"),
        Pdu::ERROR_STATUS_NO_ACCESS | Pdu::ERROR_STATUS_AUTHORIZATION_ERROR => {
            bail!("the device denied access: check the permissions and security level of the user or community")
        }
        status => {
            bail!("the device returned SNMP error {status} for OID number {} of the request", response.error_index)
        }
    }
    let bindings = response.variable_bindings;
    ensure!(bindings.iter().map(|binding| &binding.name).eq(oids), "the device returned other OIDs than requested");
    Ok(bindings.into_iter().map(|binding| binding.value.into()).collect())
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
    /// The hint lists the credentials to check, because devices silently ignore requests with certain wrong
    /// credentials.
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
}

/// Encodes a value as BER.
pub fn encode(value: &impl rasn::Encode) -> Result<Vec<u8>> {
    rasn::ber::encode(value).ok().context("could not encode the request")
}

/// Decodes BER and ignores trailing bytes, such as the padding of DES. The error omits the cause, which could quote
/// the community.
pub fn decode<T: rasn::Decode>(bytes: &[u8]) -> Result<T> {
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

    #[test]
    fn a_response_must_contain_the_requested_oids() {
        let oid = |last| ObjectIdentifier::new(vec![1, 3, last]).unwrap();
        let binding = VarBind { name: oid(1), value: VarBindValue::Value(7_u8.into()) };
        let response = Pdu { request_id: 1, error_status: 0, error_index: 0, variable_bindings: vec![binding] };
        assert_eq!(extract_response_values(response.clone(), &[oid(1)]).unwrap(), [Value::Text("7".into())]);
        assert!(extract_response_values(response.clone(), &[oid(2)]).is_err());
        assert!(extract_response_values(response, &[oid(1), oid(2)]).is_err());
    }
}
