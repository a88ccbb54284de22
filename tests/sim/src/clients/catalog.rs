//! A simulated client that registers and deregisters an instance of `web`, changes the instance's health status, and
//! reads that status back.

use serde_json::json;
use tokio::time::Instant;

use super::SharedClientState;

/// The name under which the durability checker tracks the health status of the `web` instance. While the instance is
/// deregistered, the checker expects no value under this name.
const STATUS_RECORD_NAME: &str = "catalog web";

/// Runs the catalog workload until `writes_end`. Only one copy of this task may run, because each record has a single
/// writer.
pub async fn run(scene: SharedClientState) {
    let mut client = scene.client("catalog");
    while Instant::now() < scene.writes_end {
        let known =
            scene.oracle.checkers().durability.known_value(STATUS_RECORD_NAME).map(|status| status.map(str::to_owned));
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
        scene.oracle.checkers().durability.record_write_started(STATUS_RECORD_NAME, next);
        let sent_at = Instant::now();
        if scene.write(&mut client, path, &body.to_string()).await.is_some() {
            let mut checks = scene.oracle.checkers();
            checks.durability.record_acknowledged(STATUS_RECORD_NAME, next);
            // Record a change only if the status is known to be different. Writing the same status again is not a
            // change.
            if known.is_some_and(|before| before.as_deref() != next) {
                checks.wake.record_change("service", sent_at, Instant::now());
            }
        }
        check_instance_status(&scene, &mut client).await;
        scene.pause(50, 1_500).await;
    }
}

/// Reads the instance's status and checks it against the acknowledged writes.
pub async fn check_instance_status(scene: &SharedClientState, client: &mut crate::client::Client) {
    let response = scene.read(client, "/v1/health/service/web", "").await;
    let Some(response) = response.ok().filter(|response| response.status == 200) else { return };
    let json = response.json();
    let status = json[0]["Checks"].as_array().and_then(|checks| checks.iter().find(|check| check["CheckID"] == "web1"));
    let status = status.and_then(|check| check["Status"].as_str());
    let verdict = scene.oracle.checkers().durability.check_read(STATUS_RECORD_NAME, status);
    scene.oracle.record_violation(verdict);
}
