//! A simulated client that registers and deregisters an instance of `web`, changes the instance's health status, and
//! reads that status back.

use serde_json::json;
use tokio::time::Instant;

use super::ClientContext;

/// The name of the durability record that holds the instance's status. The record has no value while the instance is
/// deregistered.
const DURABILITY_RECORD_NAME: &str = "catalog web";

/// Runs the catalog workload until `writes_end`. Only one copy of this task may run, because each record has a single
/// writer.
pub async fn run(scene: ClientContext) {
    let mut client = scene.client("catalog");
    while Instant::now() < scene.writes_end {
        let known = scene
            .oracle
            .checks()
            .durability
            .certain_value(DURABILITY_RECORD_NAME)
            .map(|status| status.map(str::to_owned));
        let before = known.clone().flatten();
        let next = match (scene.random.below(4), before.as_deref()) {
            (0, Some(_)) => None,
            (_, Some("passing")) => Some("critical"),
            (_, _) => Some("passing"),
        };
        let (path, body) = match next {
            Some(status) => (
                "/v1/catalog/register",
                json!({
                    "Node": "host", "Address": "10.1.0.1", "Service": { "ID": "web1", "Service": "web", "Port": 80 },
                    "Check": { "CheckID": "web1", "Name": "web", "ServiceID": "web1", "Status": status }
                }),
            ),
            None => ("/v1/catalog/deregister", json!({ "Node": "host", "ServiceID": "web1" })),
        };
        scene.oracle.checks().durability.record_write_started(DURABILITY_RECORD_NAME, next);
        let sent_at = Instant::now();
        if scene.write(&mut client, path, &body.to_string()).await.is_some() {
            let mut checks = scene.oracle.checks();
            checks.durability.record_acknowledged(DURABILITY_RECORD_NAME, next);
            // Record a change only if the status is known to be different. Writing the same status again is not a
            // change.
            if known.is_some_and(|before| before.as_deref() != next) {
                checks.wake.record_change("service", sent_at, Instant::now());
            }
        }
        read(&scene, &mut client).await;
        scene.pause(50, 1_500).await;
    }
}

/// Reads the instance's status and checks it against the acknowledged writes.
pub async fn read(scene: &ClientContext, client: &mut crate::client::Client) {
    let response = scene.read(client, "/v1/health/service/web", "").await;
    let Some(response) = response.ok().filter(|response| response.status == 200) else { return };
    let json = response.json();
    let status = json[0]["Checks"].as_array().and_then(|checks| checks.iter().find(|check| check["CheckID"] == "web1"));
    let status = status.and_then(|check| check["Status"].as_str());
    let verdict = scene.oracle.checks().durability.check_read(DURABILITY_RECORD_NAME, status);
    scene.oracle.record_violation(verdict);
}
