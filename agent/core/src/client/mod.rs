//! Rules of client agents: server selection and cached responses.

pub mod last_seen;
pub mod server_list;
