//! Connections that wait for the next request of a burst, such as the first reads of a template with many keys.

use std::sync::Arc;
use std::time::Duration;

use agent_runtime::task::spawn;
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;

use super::RequestBody;

const IDLE_CONNECTIONS_MAX: usize = 8;

/// Short, because an agent limits the connections per address, and a NAT forgets idle ones without notice.
const IDLE_TIME_MAX: Duration = Duration::from_secs(1);

pub(super) type Connection = SendRequest<RequestBody>;

/// The list exists while a task waits to close its connections.
#[derive(Clone, Debug, Default)]
pub(super) struct IdleConnections(Arc<Mutex<Option<Vec<Connection>>>>);

impl IdleConnections {
    pub async fn take(&self) -> Option<Connection> {
        let mut connection = self.0.lock().as_mut()?.pop()?;
        connection.ready().await.ok().map(|()| connection)
    }

    pub fn put(&self, connection: Connection) {
        let mut idle = self.0.lock();
        let connections = idle.get_or_insert_with(|| {
            let shared = self.clone();
            spawn(async move {
                tokio::time::sleep(IDLE_TIME_MAX).await;
                shared.0.lock().take();
            });
            Vec::new()
        });
        if connections.len() < IDLE_CONNECTIONS_MAX {
            connections.push(connection);
        }
    }
}
