//! For one query on one agent, `X-Consul-Index` never decreases, even across restarts, and is never 0.

use std::collections::BTreeMap;

/// The highest index returned by each query.
#[derive(Default)]
pub struct IndexOrderChecker {
    highest: BTreeMap<String, u64>,
}

impl IndexOrderChecker {
    /// Returns the minimum valid index for a request sent now.
    pub fn min_response_index(&self, query: &str) -> u64 {
        self.highest.get(query).copied().unwrap_or(1)
    }

    /// Checks the response to a request that was sent when [`IndexOrderChecker::min_response_index`] was `floor`.
    ///
    /// # Errors
    /// The index is missing, zero or below `floor`.
    pub fn check_response_index(&mut self, query: &str, floor: u64, index: Option<u64>) -> Result<(), String> {
        let Some(index) = index else { return Err(format!("index: {query} answered without an index")) };
        let highest = self.highest.entry(query.to_owned()).or_insert(index);
        *highest = index.max(*highest);
        if index >= floor { Ok(()) } else { Err(format!("index: {query} went back from {floor} to {index}")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decreasing_or_missing_index_is_detected() {
        let mut order = IndexOrderChecker::default();
        let answers = [(Some(5), true), (Some(5), true), (Some(4), false), (Some(7), true), (None, false)];
        for (index, fine) in answers {
            let floor = order.min_response_index("q");
            assert_eq!(order.check_response_index("q", floor, index).is_ok(), fine, "{index:?}");
        }
        assert!(order.check_response_index("new", order.min_response_index("new"), Some(0)).is_err());
    }

    #[test]
    fn concurrent_requests_may_return_indexes_out_of_order() {
        let mut order = IndexOrderChecker::default();
        let first = order.min_response_index("q");
        let second = order.min_response_index("q");

        assert!(order.check_response_index("q", first, Some(9)).is_ok());
        assert!(order.check_response_index("q", second, Some(8)).is_ok());
    }
}
