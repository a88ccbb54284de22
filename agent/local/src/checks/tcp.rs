//! TCP checks, which pass if a connection can be opened. With TLS, the handshake must also succeed.

use std::time::Duration;

use agent_node_rules::health::spec::{CheckOutcome, TlsOptions};
use agent_tls::TlsConnector;
use tokio::time::{Instant, timeout_at};

use super::dial::{dial, host_of};
use super::{critical_outcome, passing_outcome};

pub(super) async fn probe(address: &str, tls: Option<(&TlsConnector, &TlsOptions)>, timeout: Duration) -> CheckOutcome {
    let deadline = Instant::now() + timeout;
    let stream = match dial(address, deadline).await {
        Ok(stream) => stream,
        Err(error) => return critical_outcome(error),
    };
    if let Some((connector, options)) = tls {
        let handshake = connector.connect(stream, host_of(address), options, &[]);
        match timeout_at(deadline, handshake).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => return critical_outcome(error.to_string()),
            Err(_) => return critical_outcome("tls: handshake timed out".to_owned()),
        }
    }
    passing_outcome(format!("TCP connect {address}: Success"))
}
