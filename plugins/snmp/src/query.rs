//! Reads lists of OIDs and walks table columns, with as many requests as the device needs.

use std::collections::BTreeMap;

use lictor_plugin::{Result, bail, ensure};
use rasn::types::ObjectIdentifier;
use rasn_snmp::v2::{Pdu, VarBind, VarBindValue};

use crate::value::Value;

/// The maximum number of values per request.
const VALUES_PER_REQUEST_MAX: usize = 32;

/// The maximum number of rows in a walk.
const ROWS_MAX: usize = 1000;

/// A kind of request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Operation {
    Get,
    GetNext,
    /// Reads the given number of OIDs after the requested OID. SNMPv1 lacks this operation.
    GetBulk(u32),
}

/// A device that answers requests.
pub trait Responder {
    /// Whether requests to the device use SNMPv1.
    fn uses_snmpv1(&self) -> bool;

    /// Sends a request, and returns the response.
    fn request(&mut self, operation: Operation, oids: &[ObjectIdentifier]) -> Result<Pdu>;
}

/// The values of a column, by the index of their row.
pub type Column = BTreeMap<Vec<u32>, Value>;

/// Returns one value for each OID.
pub fn get(device: &mut impl Responder, oids: &[ObjectIdentifier]) -> Result<Vec<Value>> {
    let mut values = vec![Value::Missing; oids.len()];
    let mut wanted: Vec<usize> = (0..oids.len()).collect();
    let mut batch_max = VALUES_PER_REQUEST_MAX;
    while !wanted.is_empty() {
        let batch: Vec<_> = wanted.iter().take(batch_max).map(|index| oids[*index].clone()).collect();
        let response = device.request(Operation::Get, &batch)?;
        let failed = (response.error_index as usize).checked_sub(1).filter(|failed| *failed < batch.len());
        match (response.error_status, failed) {
            // Retry without the missing OID, because in SNMPv1 one missing OID fails the whole request.
            (Pdu::ERROR_STATUS_NO_SUCH_NAME, Some(failed)) => drop(wanted.remove(failed)),
            (Pdu::ERROR_STATUS_TOO_BIG, _) if batch.len() > 1 => batch_max = batch.len() / 2,
            _ => {
                let bindings = extract_bindings(response)?;
                let is_as_requested = bindings.iter().map(|binding| &binding.name).eq(&batch);
                ensure!(is_as_requested, "the device returned other OIDs than requested");
                for (index, binding) in wanted.drain(..batch.len()).zip(bindings) {
                    values[index] = binding.value.into();
                }
            }
        }
    }
    Ok(values)
}

/// Returns all values below `column`. The rows may arrive in any order, because some devices do not sort them.
pub fn walk(device: &mut impl Responder, column: &ObjectIdentifier) -> Result<Column> {
    let mut operation =
        if device.uses_snmpv1() { Operation::GetNext } else { Operation::GetBulk(VALUES_PER_REQUEST_MAX as u32) };
    let mut rows = Column::new();
    let mut last = column.clone();
    loop {
        let response = device.request(operation, std::slice::from_ref(&last))?;
        let is_useless = response.error_status != Pdu::ERROR_STATUS_NO_ERROR || response.variable_bindings.is_empty();
        if is_useless && operation != Operation::GetNext {
            // Fall back to `GetNext`, because small devices may reject bulk requests or lack the memory for the
            // response.
            operation = Operation::GetNext;
            continue;
        }
        if response.error_status == Pdu::ERROR_STATUS_NO_SUCH_NAME {
            return Ok(rows);
        }
        let bindings = extract_bindings(response)?;
        ensure!(!bindings.is_empty(), "the device's response is empty");
        for VarBind { name, value } in bindings {
            let index = name.strip_prefix(&column[..]).filter(|_| value != VarBindValue::EndOfMibView);
            let Some(index) = index else { return Ok(rows) };
            let is_new = rows.insert(index.to_vec(), value.into()).is_none();
            ensure!(is_new, "the device returned {name} twice, so the walk would never end");
            ensure!(rows.len() <= ROWS_MAX, "there are more than {ROWS_MAX} rows: use the OID of a single column");
            last = name;
        }
    }
}

fn extract_bindings(response: Pdu) -> Result<Vec<VarBind>> {
    match response.error_status {
        Pdu::ERROR_STATUS_NO_ERROR => Ok(response.variable_bindings),
        Pdu::ERROR_STATUS_TOO_BIG => bail!("a value is too large for the device to send"),
        Pdu::ERROR_STATUS_NO_ACCESS | Pdu::ERROR_STATUS_AUTHORIZATION_ERROR => {
            bail!("the device denied access: check the permissions and security level of the user or community")
        }
        status => {
            bail!("the device returned SNMP error {status} for OID number {} of the request", response.error_index)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake SNMPv2c device whose responses come from a closure.
    struct FakeDevice<F>(F);

    impl<F: FnMut(Operation, &[ObjectIdentifier]) -> Pdu> Responder for FakeDevice<F> {
        fn uses_snmpv1(&self) -> bool {
            false
        }

        fn request(&mut self, operation: Operation, oids: &[ObjectIdentifier]) -> Result<Pdu> {
            Ok(self.0(operation, oids))
        }
    }

    fn oid(arcs: &[u32]) -> ObjectIdentifier {
        ObjectIdentifier::new([&[1, 3], arcs].concat()).unwrap()
    }

    fn response(error_status: u32, oids: &[ObjectIdentifier]) -> Pdu {
        let binding = |name: &ObjectIdentifier| VarBind { name: name.clone(), value: VarBindValue::Value(7_u8.into()) };
        Pdu { request_id: 1, error_status, error_index: 0, variable_bindings: oids.iter().map(binding).collect() }
    }

    #[test]
    fn a_response_must_contain_the_requested_oids() {
        let mut device = FakeDevice(|_, _: &[_]| response(0, &[oid(&[1])]));
        assert_eq!(get(&mut device, &[oid(&[1])]).unwrap(), [Value::Text("7".into())]);
        assert!(get(&mut device, &[oid(&[2])]).is_err());
        assert!(get(&mut device, &[oid(&[1]), oid(&[2])]).is_err());
    }

    #[test]
    fn an_oversized_request_is_split_into_smaller_requests() {
        let mut device = FakeDevice(|_, oids: &[_]| response(u32::from(oids.len() > 5), oids));
        let oids: Vec<_> = (0..50).map(|last| oid(&[last])).collect();
        assert_eq!(get(&mut device, &oids).unwrap(), vec![Value::Text("7".into()); 50]);
    }

    #[test]
    fn a_walk_falls_back_to_get_next_and_accepts_unsorted_rows() {
        let mut successors = [oid(&[1, 9]), oid(&[1, 4]), oid(&[2, 1])].into_iter();
        let mut device = FakeDevice(|operation, _: &[_]| match operation {
            Operation::GetNext => response(0, &[successors.next().unwrap()]),
            _ => response(Pdu::ERROR_STATUS_TOO_BIG, &[]),
        });
        assert_eq!(Vec::from_iter(walk(&mut device, &oid(&[1])).unwrap().into_keys()), [[4], [9]]);
    }

    #[test]
    fn a_walk_fails_if_the_rows_repeat_or_never_end() {
        for (period, expected) in [(3, "twice"), (u32::MAX, "more than 1000 rows")] {
            let mut indexes = (0..period).cycle();
            let mut device = FakeDevice(|_, _: &[_]| response(0, &[oid(&[1, indexes.next().unwrap()])]));
            let error = walk(&mut device, &oid(&[1])).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
