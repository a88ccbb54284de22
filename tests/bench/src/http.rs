//! HTTP load generation. Each client repeatedly builds a request and checks the response status.

use std::io;

use tokio::runtime::Builder;
use tokio::task::LocalSet;

use crate::load::{Client, LoadOutcome, LoadPlan, run};
use crate::process_under_test::LoadTarget;
use crate::wire::Connection;

/// Identifies a request by its client and sequence number.
#[derive(Clone, Copy, Debug)]
pub struct RequestId {
    /// The client's index.
    pub client: usize,
    /// The client's request counter, starting at 0.
    pub turn: u64,
}

impl RequestId {
    /// Returns a number below `count`. The numbers are evenly distributed, and each client gets a different sequence.
    pub fn pick_index_below(self, count: u64) -> u64 {
        (self.client as u64 * 7_919 + self.turn * 104_729) % count
    }
}

struct HttpLoadClient<R> {
    number: usize,
    connection: Connection,
    request: Vec<u8>,
    render: R,
}

impl<R: Fn(RequestId, &mut Vec<u8>) + 'static> Client for HttpLoadClient<R> {
    async fn exchange(&mut self, turn: u64) -> io::Result<()> {
        self.request.clear();
        (self.render)(RequestId { client: self.number, turn }, &mut self.request);
        let head = self.connection.exchange(&self.request).await?;
        if head.status == 200 && self.connection.body != b"false" {
            return Ok(());
        }
        let body = String::from_utf8_lossy(&self.connection.body);
        Err(io::Error::other(format!("status {}: {body}", head.status)))
    }
}

/// Runs an HTTP load. `render` encodes each request.
///
/// # Errors
/// A client cannot connect, or the agent has exited. Request errors are reported in the outcome.
pub fn run_http_load<R>(plan: LoadPlan, target: &impl LoadTarget, render: R) -> io::Result<LoadOutcome>
where
    R: Fn(RequestId, &mut Vec<u8>) + Copy + Sync + 'static,
{
    let address = target.api();
    run(plan, target, |number| async move {
        let connection = Connection::open(address).await?;
        Ok(HttpLoadClient { number, connection, request: Vec::new(), render })
    })
}

/// Sends `count` different requests once each, over `clients` connections, and expects success.
///
/// # Errors
/// A request fails.
pub fn send_each_once<R>(subject: &impl LoadTarget, clients: usize, count: u64, render: R) -> io::Result<()>
where
    R: Fn(u64, &mut Vec<u8>) + Copy + 'static,
{
    let address = subject.api();
    let share = move |number: usize| async move {
        let connection = Connection::open(address).await?;
        let render = move |turn: RequestId, request: &mut Vec<u8>| render(turn.turn, request);
        let mut asker = HttpLoadClient { number, connection, request: Vec::new(), render };
        for turn in (number as u64..count).step_by(clients) {
            asker.exchange(turn).await?;
        }
        Ok::<(), io::Error>(())
    };
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let tasks = LocalSet::new();
    let running: Vec<_> = (0..clients).map(|number| tasks.spawn_local(share(number))).collect();
    tasks.block_on(&runtime, async {
        for task in running {
            task.await.map_err(io::Error::other)??;
        }
        Ok(())
    })
}
