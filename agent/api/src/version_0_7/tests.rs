//! Tests that the types of 0.7 still exchange JSON with the current API.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::rollout::{
    Counts, DeliveryStatus, RolloutDetails, RolloutRequest, RolloutStatus, RolloutView, StageCounts, StageDetails,
    StageView, StartRollout,
};
use crate::site::{ReportDetails, ReportView, SiteDetails, SiteView};

fn convert<T: DeserializeOwned>(value: &impl Serialize) -> T {
    serde_json::from_value(json!(value)).unwrap()
}

/// Asserts that `current` has every field of `old`, with the same value.
fn assert_contains(current: &Value, old: &Value) {
    match (current, old) {
        (Value::Object(current), Value::Object(old)) => {
            old.iter().for_each(|(key, value)| assert_contains(current.get(key).expect(key), value));
        }
        (Value::Array(current), Value::Array(old)) => {
            assert_eq!(current.len(), old.len());
            current.iter().zip(old).for_each(|(current, old)| assert_contains(current, old));
        }
        _ => assert_eq!(current, old),
    }
}

#[test]
fn a_complete_request_of_0_7_compiles_and_decodes_as_the_current_request() {
    let request = RolloutRequest {
        revision: 2,
        base: 1,
        stages: vec!["10%".into()],
        wait: "1m".into(),
        timeout: "5m".into(),
        failures: "1".into(),
        on_failure: "halt".into(),
    };
    assert_eq!(json!(convert::<StartRollout>(&request)), json!(request));
}

#[test]
fn the_rollout_types_of_0_7_decode_current_responses() {
    let counts = StageCounts { healthy: 3, untested: 1, ..StageCounts::default() };
    let stages = vec![StageDetails { name: "4".into(), sites: 4, counts }];
    let rollout = RolloutDetails { id: 7, stages, emergency: true, ..RolloutDetails::default() };
    let current = DeliveryStatus { stable: 1, rollout: Some(rollout), hold: None };
    let old: RolloutStatus = convert(&current);
    assert_contains(&json!(current), &json!(old));

    let RolloutStatus { stable: 1, rollout: Some(RolloutView { id: 7, stages, .. }) } = old else { panic!("{old:?}") };
    let counts = Counts { updating: 0, healthy: 3, unhealthy: 0, silent: 0, failed: 0 };
    assert_eq!(stages, [StageView { name: "4".into(), sites: 4, counts }]);
}

#[test]
fn the_site_types_of_0_7_decode_current_responses() {
    let report = Some(ReportDetails { applied_revision: 3, can_revert: true, ..ReportDetails::default() });
    let current = SiteDetails { name: "shop".into(), bytes_this_month: Some(9), report, ..SiteDetails::default() };
    let old: SiteView = convert(&current);
    assert_contains(&json!(current), &json!(old));
    assert!(matches!(old.report, Some(ReportView { applied_revision: 3, .. })));
}
