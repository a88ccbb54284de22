//! SNMPv3 messages with the user-based security model (RFC 3412, RFC 3414). This module does no I/O.
//!
//! A response must have the same security level and the same random ID as its request. This requirement also prevents
//! replays. SNMP reports can be unauthenticated, so OID values are never taken from a report.

use lictor_plugin::{Context, Result, bail, ensure};
use rasn::types::OctetString;
use rasn_snmp::v2::{Pdu, Pdus};
use rasn_snmp::v3::{HeaderData, Message, ScopedPdu, ScopedPduData, USMSecurityParameters};

use crate::client::{decode, encode};
use crate::keys::{AuthProtocol, Keys, Nonce, PrivacyProtocol};

const FLAG_AUTHENTICATED: u8 = 1;
const FLAG_ENCRYPTED: u8 = 2;
const FLAG_REPORTABLE: u8 = 4;

/// The ID of the user-based security model.
const USM_SECURITY_MODEL: u8 = 3;

/// The maximum message size in bytes, which is the largest possible UDP payload.
const MESSAGE_BYTES_MAX: u16 = 65_507;

/// The OID of `usmStats`, whose counters name the reason for a report.
const USM_STATS_OID: &[u32] = &[1, 3, 6, 1, 6, 3, 15, 1, 1];

/// A device's SNMP engine: its ID, and its clock as a boot count and the seconds since that boot.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Engine {
    pub id: Vec<u8>,
    pub boots: u32,
    pub time: u32,
}

/// The security settings of a request. A request with the default settings is used to discover the device's [`Engine`].
#[derive(Default)]
pub struct Session {
    pub engine: Engine,
    pub username: String,
    pub context: String,
    pub auth: Option<AuthProtocol>,
    pub privacy: Option<PrivacyProtocol>,
    pub keys: Keys,
}

/// A device's reply to a request.
#[derive(Debug, PartialEq)]
pub enum Reply {
    Response(Pdu),
    /// An authenticated report that the request had the wrong engine time.
    Clock(Engine),
    /// Any other SNMP report, such as for an unknown username. The string explains the problem.
    Report(Engine, String),
}

impl Session {
    fn security_level_flags(&self) -> u8 {
        self.auth.map_or(0, |_| FLAG_AUTHENTICATED) | self.privacy.map_or(0, |_| FLAG_ENCRYPTED)
    }

    /// Encodes a message with this ID. The salt must be random.
    pub fn encode(&self, id: i32, data: Pdus, salt: [u8; 8]) -> Result<Vec<u8>> {
        let Engine { id: engine_id, boots, time } = self.engine.clone();
        let scoped = ScopedPdu { engine_id: engine_id.clone().into(), name: self.context.as_bytes().into(), data };
        let mut security = USMSecurityParameters {
            authoritative_engine_id: engine_id.into(),
            authoritative_engine_boots: boots.into(),
            authoritative_engine_time: time.into(),
            user_name: self.username.as_bytes().into(),
            authentication_parameters: vec![0; self.auth.map_or(0, AuthProtocol::mac_length)].into(),
            privacy_parameters: self.privacy.map_or_else(OctetString::default, |_| salt.into()),
        };
        let mut message = Message {
            version: 3.into(),
            global_data: HeaderData {
                message_id: id.into(),
                max_size: MESSAGE_BYTES_MAX.into(),
                flags: [self.security_level_flags() | FLAG_REPORTABLE].into(),
                security_model: USM_SECURITY_MODEL.into(),
            },
            security_parameters: encode(&security)?.into(),
            scoped_data: match self.privacy {
                None => ScopedPduData::CleartextPdu(scoped),
                Some(privacy) => {
                    let encrypted = privacy.encrypt(&self.keys.privacy, &Nonce { boots, time, salt }, encode(&scoped)?);
                    ScopedPduData::EncryptedPdu(encrypted.into())
                }
            },
        };
        if let Some(auth) = self.auth {
            security.authentication_parameters = auth.mac(&self.keys.auth, &encode(&message)?).into();
            message.security_parameters = encode(&security)?.into();
        }
        encode(&message)
    }

    /// Verifies and decodes the reply to the request with this ID.
    pub fn decode(&self, id: i32, datagram: &[u8]) -> Result<Reply> {
        let Message { version, global_data: header, security_parameters, scoped_data } = decode(datagram)?;
        ensure!(
            version == 3.into() && header.security_model == USM_SECURITY_MODEL.into(),
            "wrong SNMP version or security model"
        );
        ensure!(header.message_id == id.into(), "wrong message ID");
        let security: USMSecurityParameters = decode(&security_parameters)?;
        let engine = Engine {
            id: security.authoritative_engine_id.to_vec(),
            boots: u32::try_from(&security.authoritative_engine_boots).ok().context("invalid engine boot count")?,
            time: u32::try_from(&security.authoritative_engine_time).ok().context("invalid engine time")?,
        };
        ensure!((1..=64).contains(&engine.id.len()), "invalid engine ID");
        let level = header.flags.first().context("missing message flags")? & (FLAG_AUTHENTICATED | FLAG_ENCRYPTED);
        if level != 0 {
            self.authenticate(datagram, &security.authentication_parameters)?;
        }
        let scoped: ScopedPdu = match (scoped_data, self.privacy) {
            (ScopedPduData::CleartextPdu(scoped), _) if level & FLAG_ENCRYPTED == 0 => scoped,
            (ScopedPduData::EncryptedPdu(bytes), Some(privacy)) if level == FLAG_AUTHENTICATED | FLAG_ENCRYPTED => {
                let salt = security.privacy_parameters[..].try_into().context("invalid privacy parameters")?;
                let nonce = Nonce { boots: engine.boots, time: engine.time, salt };
                decode(&privacy.decrypt(&self.keys.privacy, &nonce, bytes.to_vec())?)?
            }
            _ => bail!("wrong security level"),
        };
        match scoped.data {
            Pdus::Report(report) => Ok(interpret_report(&report.0, engine, level != 0)),
            Pdus::Response(response) => {
                ensure!(level == self.security_level_flags(), "wrong security level");
                ensure!(engine.id == self.engine.id, "wrong engine ID");
                ensure!(security.user_name == self.username.as_bytes(), "wrong username");
                ensure!(response.0.request_id == id, "wrong request ID");
                Ok(Reply::Response(response.0))
            }
            _ => bail!("wrong message type"),
        }
    }

    /// Verifies the message authentication code of a datagram. The code is computed over the message with the code's
    /// own bytes set to zero.
    fn authenticate(&self, datagram: &[u8], mac: &[u8]) -> Result<()> {
        const INVALID_MAC_MESSAGE: &str = "invalid authentication code";
        let auth = self.auth.context("wrong security level")?;
        ensure!(mac.len() == auth.mac_length(), INVALID_MAC_MESSAGE);
        let start = datagram.windows(mac.len()).position(|window| window == mac).context(INVALID_MAC_MESSAGE)?;
        let mut signed = datagram.to_vec();
        signed[start..start + mac.len()].fill(0);
        ensure!(
            bool::from(subtle::ConstantTimeEq::ct_eq(&auth.mac(&self.keys.auth, &signed)[..], mac)),
            INVALID_MAC_MESSAGE
        );
        Ok(())
    }
}

fn interpret_report(report: &Pdu, engine: Engine, is_authenticated: bool) -> Reply {
    let Some(counter) = report.variable_bindings.first().map(|binding| &binding.name) else {
        return Reply::Report(engine, "empty report".into());
    };
    let reason = match counter.strip_prefix(USM_STATS_OID) {
        Some([2, 0]) if is_authenticated => return Reply::Clock(engine),
        Some([1, 0]) => "unsupported security level: check auth_protocol and privacy_protocol",
        Some([2, 0]) => "wrong engine time",
        Some([3, 0]) => "unknown username",
        Some([4, 0]) => "unknown engine ID",
        Some([5, 0]) => "authentication failed: check auth_protocol and the password",
        Some([6, 0]) => "decryption failed: check privacy_protocol and the password",
        _ => &format!("report {}", findings::to_printable_line(&counter.to_string())),
    };
    Reply::Report(engine, reason.to_owned())
}

#[cfg(test)]
mod tests {
    use rasn::types::ObjectIdentifier;
    use rasn_snmp::v2::{Report, Response, VarBind, VarBindValue};

    use super::*;

    const ID: i32 = 0x1234_5678;

    fn session(auth: Option<AuthProtocol>, privacy: Option<PrivacyProtocol>) -> Session {
        let engine = Engine { id: b"engine".to_vec(), boots: 2, time: 300 };
        let keys = Keys { engine_id: engine.id.clone(), auth: vec![1; 20], privacy: vec![2; 16] };
        Session { engine, username: "monitor".into(), context: String::new(), auth, privacy, keys }
    }

    fn sample_pdu() -> Pdu {
        let name = ObjectIdentifier::new([USM_STATS_OID, &[2, 0]].concat()).unwrap();
        let variable_bindings = vec![VarBind { name, value: VarBindValue::Value(7_u8.into()) }];
        Pdu { request_id: ID, error_status: 0, error_index: 0, variable_bindings }
    }

    fn encode_sample_response(session: &Session) -> Vec<u8> {
        session.encode(ID, Pdus::Response(Response(sample_pdu())), [9; 8]).unwrap()
    }

    #[test]
    fn every_truncated_or_changed_response_is_rejected() {
        for privacy in [None, Some(PrivacyProtocol::Des), Some(PrivacyProtocol::Aes)] {
            let session = session(Some(AuthProtocol::Sha), privacy);
            let valid = encode_sample_response(&session);
            assert_eq!(session.decode(ID, &valid).unwrap(), Reply::Response(sample_pdu()));
            for position in 0..valid.len() {
                assert!(session.decode(ID, &valid[..position]).is_err(), "{position} bytes");
                for change in [1, 2, 3, 4, 8, 16, 32, 64, 128, 255] {
                    let mut changed = valid.clone();
                    changed[position] ^= change;
                    assert!(session.decode(ID, &changed).is_err(), "byte {position} ^ {change}");
                }
            }
        }
    }

    #[test]
    fn a_response_with_a_lower_security_level_or_another_request_id_is_rejected() {
        let client = session(Some(AuthProtocol::Sha), Some(PrivacyProtocol::Aes));
        for weaker in [session(None, None), session(Some(AuthProtocol::Sha), None)] {
            assert_eq!(
                client.decode(ID, &encode_sample_response(&weaker)).unwrap_err().to_string(),
                "wrong security level"
            );
        }
        assert_eq!(
            client.decode(ID + 1, &encode_sample_response(&client)).unwrap_err().to_string(),
            "wrong message ID"
        );
    }

    #[test]
    fn the_client_trusts_the_device_time_only_if_the_reply_is_authenticated() {
        let client = session(Some(AuthProtocol::Sha), Some(PrivacyProtocol::Aes));
        let report = |auth| session(auth, None).encode(ID, Pdus::Report(Report(sample_pdu())), [0; 8]).unwrap();
        assert_eq!(client.decode(ID, &report(Some(AuthProtocol::Sha))).unwrap(), Reply::Clock(client.engine.clone()));
        assert!(matches!(client.decode(ID, &report(None)).unwrap(), Reply::Report(..)));
    }
}
