//! Docker checks: a command in a container whose exit code is the result.

use std::path::PathBuf;
use std::time::Duration;

use agent_core::health::spec::Outcome;
use agent_core::health::text;
use tokio::time::timeout;

use super::critical_outcome;
use super::script::status_of;
use crate::container_engine::Engine;

pub(super) async fn probe(
    engine: Option<PathBuf>,
    (container, args): (&str, &[String]),
    limit: Duration,
    output_bytes_max: usize,
) -> Outcome {
    let engine = engine.map_or_else(Engine::default, Engine::with_socket);
    match timeout(limit, engine.exec_in_container(container, args, output_bytes_max)).await {
        Ok(Ok(ran)) => {
            let status = status_of(i32::try_from(ran.code).ok());
            Outcome { status, output: String::from_utf8_lossy(&ran.output).into_owned() }
        }
        Ok(Err(error)) => critical_outcome(error.to_string()),
        Err(_) => critical_outcome(text::script_timeout_output(limit, "")),
    }
}
