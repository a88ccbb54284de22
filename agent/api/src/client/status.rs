//! The Raft status: `/v1/status`.

use crate::{Call, Client, Request};

/// The status endpoints. Created by [`Client::status`].
pub struct Status<'a>(pub(super) &'a Client);

impl Status<'_> {
    /// The Raft address of the leader; `None` if there is no leader.
    pub fn leader(&self) -> Request<Option<String>> {
        self.0.request(Call::get("/v1/status/leader"), |raw| {
            Ok(Some(raw.json::<String>()?).filter(|address| !address.is_empty()))
        })
    }

    /// The Raft addresses of the servers.
    pub fn peers(&self) -> Request<Vec<String>> {
        self.0.collection_request(Call::get("/v1/status/peers"))
    }
}
