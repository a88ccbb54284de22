//! Acknowledged writes survive crashes, restarts, broken connections and slow disks.
//!
//! Each record has one writer, so a read must return either the last acknowledged value or the value of a write with an
//! unknown outcome.

use std::collections::BTreeMap;

/// Checks that acknowledged writes survive, by tracking which values a read of each record may return.
#[derive(Default)]
pub struct DurabilityChecker {
    records: BTreeMap<String, Vec<Option<String>>>,
}

impl DurabilityChecker {
    /// Records that a write of `value` (`None` deletes) is in flight, so reads may return that value.
    pub fn record_write_started(&mut self, record: &str, value: Option<&str>) {
        let possible = self.records.entry(record.to_owned()).or_insert_with(|| vec![None]);
        possible.push(value.map(str::to_owned));
    }

    /// Records an acknowledged write, so reads must return exactly this value.
    pub fn record_acknowledged(&mut self, record: &str, value: Option<&str>) {
        self.records.insert(record.to_owned(), vec![value.map(str::to_owned)]);
    }

    /// Records that the last write was rejected, so reads must not return its value.
    pub fn record_rejected(&mut self, record: &str) {
        if let Some(possible) = self.records.get_mut(record) {
            possible.pop();
        }
    }

    /// Returns a record's value, if only one value is possible.
    pub fn known_value(&self, record: &str) -> Option<Option<&str>> {
        match self.records.get(record).map(Vec::as_slice) {
            None => Some(None),
            Some([only]) => Some(only.as_deref()),
            Some(_) => None,
        }
    }

    /// Returns the records whose names start with `prefix`.
    pub fn records_with_prefix(&self, prefix: &str) -> Vec<String> {
        let from_prefix = self.records.range(prefix.to_owned()..).map(|(record, _)| record);
        from_prefix.take_while(|record| record.starts_with(prefix)).cloned().collect()
    }

    /// Checks the value `found` that a read of `record` returned. The read must have started after the last recorded
    /// acknowledgment.
    ///
    /// # Errors
    /// `found` is neither the last acknowledged value nor the value of a write with an unknown outcome.
    pub fn check_read(&self, record: &str, found: Option<&str>) -> Result<(), String> {
        let never = [None];
        let possible = self.records.get(record).map_or(never.as_slice(), Vec::as_slice);
        if possible.iter().any(|value| value.as_deref() == found) {
            return Ok(());
        }
        Err(format!("durability: {record} is {found:?}, but can only be one of {possible:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_after_an_acknowledged_write_must_return_the_written_value() {
        let mut durability = DurabilityChecker::default();
        durability.record_write_started("k", Some("1"));
        assert!(durability.check_read("k", None).is_ok() && durability.check_read("k", Some("1")).is_ok());

        durability.record_acknowledged("k", Some("1"));

        assert!(durability.check_read("k", Some("1")).is_ok());
        assert!(durability.check_read("k", None).is_err());
        assert!(durability.check_read("other", Some("1")).is_err());
    }

    #[test]
    fn a_refused_write_changes_nothing() {
        let mut durability = DurabilityChecker::default();
        durability.record_write_started("k", Some("1"));

        durability.record_rejected("k");

        assert!(durability.check_read("k", Some("1")).is_err());
    }
}
