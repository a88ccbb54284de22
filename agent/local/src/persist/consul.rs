//! Imports the service and check files from a Consul agent's data directory.

use agent_api::definition::{Defaults, decode_checks, decode_service, is_check_field};
use agent_core::state::tables::Status;
use agent_node_rules::health::spec::{CheckKind, CheckSpec};
use agent_node_rules::local::{PersistedRecord, TtlCheckUpdate};
use serde_json::{Map, Value};

/// A file parser. Returns `None` if the file is not Consul's, and otherwise its records or an error.
pub(super) type ConsulFileParser = fn(&[u8]) -> Option<Result<Vec<PersistedRecord>, String>>;

/// Parses a service file.
pub(super) fn parse_service_file(file: &[u8]) -> Option<Result<Vec<PersistedRecord>, String>> {
    let (mut written, token) = extract_record_and_token(file, "Service")?;
    rename_field(&mut written, "Service", "Name");
    // Consul also writes the fields that are not set, such as an empty `Proxy` for a service that is not a proxy.
    let is_proxy = written.get("Kind").is_some();
    written.retain(|name, value| match name.as_str() {
        "CreateIndex" | "ModifyIndex" => false,
        "Proxy" => is_proxy,
        "Connect" => value["Native"] == true,
        _ => !value.is_null() && *value != "",
    });
    written.insert("Token".to_owned(), token);
    let decoded = decode_service(&written.into(), &Defaults::http());
    Some(decoded.map(|spec| vec![PersistedRecord::Service(Box::new(spec))]).map_err(|error| error.to_string()))
}

/// Parses a check file.
pub(super) fn parse_check_file(file: &[u8]) -> Option<Result<Vec<PersistedRecord>, String>> {
    let (mut known, token) = extract_record_and_token(file, "Check")?;
    let Value::Object(mut written) = serde_json::from_slice::<Value>(file).ok()?["ChkType"].take() else {
        return convert_to_always_critical_check(&known, &token).map(|record| Ok(vec![record]));
    };
    // Empty values mean that the field was not set. `false` is not empty if lictor has the field, whose default may be true.
    written.retain(|name, value| match value {
        Value::Bool(false) => is_check_field(name),
        _ => !value.is_null() && *value != 0 && *value != "",
    });
    written.remove("CheckID");
    for (name, ours) in [("CheckID", "ID"), ("Name", "Name"), ("ServiceID", "ServiceID"), ("Notes", "Notes")] {
        written.insert(ours.to_owned(), known.get(name).cloned().unwrap_or_default());
    }
    written.insert("Token".to_owned(), token.clone());
    match decode_checks(&written.into(), &Defaults::http()) {
        Ok(specs) => Some(Ok(specs.into_iter().map(|spec| PersistedRecord::Check(Box::new(spec))).collect())),
        // Without its check, the service would look healthy.
        Err(error) => {
            let notes = format!("lictor cannot run this check from Consul ({error}): register it again");
            let check = known.get("CheckID")?;
            tracing::warn!(%check, "{notes}");
            known.insert("Notes".to_owned(), notes.into());
            convert_to_always_critical_check(&known, &token).map(|record| Ok(vec![record]))
        }
    }
}

/// Converts a Consul check that has no definition (`ChkType`) into a check that is always critical. Consul stores
/// maintenance mode as such a check, and maintenance checks must stay critical.
fn convert_to_always_critical_check(check: &Map<String, Value>, token: &Value) -> Option<PersistedRecord> {
    let string = |name: &str| check.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
    Some(PersistedRecord::Check(Box::new(CheckSpec {
        name: string("Name"),
        notes: string("Notes"),
        service_id: string("ServiceID"),
        token: token.as_str().unwrap_or_default().to_owned(),
        ..CheckSpec::new(check.get("CheckID")?.as_str()?, CheckKind::Fixed)
    })))
}

/// Parses one of Consul's files with the state of a TTL check.
///
/// Consul stores an expiry time instead of a duration. The returned `ttl_ms` therefore holds that time, as Unix
/// milliseconds.
pub(super) fn parse_ttl_state_file(file: &[u8]) -> Option<Result<Vec<PersistedRecord>, String>> {
    let written: Value = serde_json::from_slice(file).ok()?;
    let text = |name: &str| written[name].as_str().map(str::to_owned);
    let id = text("CheckID")?;
    let status = Status::parse(&text("Status")?)?;
    let ends = written["Expires"].as_u64()?;
    let state = TtlCheckUpdate { status, output: text("Output")? };
    Some(Ok(vec![PersistedRecord::Ttl { id, state, ttl_ms: ends.saturating_mul(1_000) }]))
}

/// Extracts the JSON object under the key `record`, such as `Check`, and the ACL token from one of Consul's files.
/// Returns `None` for lictor's own files, which have a `version` field.
fn extract_record_and_token(file: &[u8], record: &str) -> Option<(Map<String, Value>, Value)> {
    let Value::Object(mut members) = serde_json::from_slice(file).ok()? else { return None };
    let is_ours = members.contains_key("version");
    let Some(Value::Object(found)) = members.remove(record).filter(|_| !is_ours) else { return None };
    Some((found, members.remove("Token").unwrap_or_default()))
}

fn rename_field(members: &mut Map<String, Value>, from: &str, to: &str) {
    if let Some(value) = members.remove(from) {
        members.insert(to.to_owned(), value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_text_h2ping_check_stays_without_tls() {
        let file = br#"{"Check": {"CheckID": "c", "Name": "c"}, "Token": "", "ChkType": {"H2PING": "127.0.0.1:1",
            "H2PingUseTLS": false, "TCPUseTLS": false, "FutureOption": false, "Interval": 10000000000}}"#;
        let records = parse_check_file(file).unwrap().unwrap();
        let [PersistedRecord::Check(spec)] = &records[..] else { panic!("not a check") };
        assert!(matches!(spec.kind, CheckKind::H2ping { use_tls: false, .. }), "{}", spec.notes);
    }

    #[test]
    fn each_target_of_a_check_is_adopted() {
        let file = br#"{"Check": {"CheckID": "c", "Name": "c"}, "Token": "", "ChkType": {"HTTP": "http://127.0.0.1:1/",
            "TCP": "127.0.0.1:2", "Interval": 10000000000}}"#;
        let records = parse_check_file(file).unwrap().unwrap();
        let [PersistedRecord::Check(main), PersistedRecord::Check(extra)] = &records[..] else {
            panic!("not two checks")
        };
        assert_eq!([main.id.as_str(), extra.id.as_str()], ["c", "c:also-tcp"]);
    }
}
