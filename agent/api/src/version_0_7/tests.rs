//! Tests that the types of version 0.7 are still compatible with the JSON of the current API.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::rollout::{
    Counts, DeliveryStatus, RolloutDetails, RolloutRequest, RolloutStatus, RolloutView, StageCounts, StageDetails,
    StageView, StartRollout,
};
use crate::site::{ReportDetails, ReportView, SiteDetails, SiteView};

fn convert_via_json<T: DeserializeOwned>(value: &impl Serialize) -> T {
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
fn a_version_0_7_rollout_request_can_be_decoded_with_the_current_type() {
    let request = RolloutRequest {
        revision: 2,
        base: 1,
        stages: vec!["10%".into()],
        wait: "1m".into(),
        timeout: "5m".into(),
        failures: "1".into(),
        on_failure: "halt".into(),
    };
    assert_eq!(json!(convert_via_json::<StartRollout>(&request)), json!(request));
}

#[test]
fn current_rollout_responses_can_be_decoded_with_the_types_of_version_0_7() {
    let counts = StageCounts { healthy: 3, untested: 1, ..StageCounts::default() };
    let stages = vec![StageDetails { name: "4".into(), sites: 4, counts }];
    let rollout = RolloutDetails { id: 7, stages, emergency: true, ..RolloutDetails::default() };
    let current = DeliveryStatus { stable: 1, rollout: Some(rollout), hold: None };
    let old: RolloutStatus = convert_via_json(&current);
    assert_contains(&json!(current), &json!(old));

    let RolloutStatus { stable: 1, rollout: Some(RolloutView { id: 7, stages, .. }) } = old else { panic!("{old:?}") };
    let counts = Counts { updating: 0, healthy: 3, unhealthy: 0, silent: 0, failed: 0 };
    assert_eq!(stages, [StageView { name: "4".into(), sites: 4, counts }]);
}

#[test]
fn the_current_site_details_json_can_be_decoded_with_the_version_0_7_type() {
    let report = Some(ReportDetails { applied_revision: 3, can_revert: true, ..ReportDetails::default() });
    let current = SiteDetails { name: "shop".into(), bytes_this_month: Some(9), report, ..SiteDetails::default() };
    let old: SiteView = convert_via_json(&current);
    assert_contains(&json!(current), &json!(old));
    assert!(matches!(old.report, Some(ReportView { applied_revision: 3, .. })));
}
