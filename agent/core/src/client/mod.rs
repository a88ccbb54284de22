//! Rules of client agents: server selection, retries and cached responses.

pub mod last_seen;
pub mod retry;
pub mod server_list;
