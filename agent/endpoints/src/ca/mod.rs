//! Server-side handling of enrollment and certificate renewal.

pub mod answer;
pub mod server;
pub mod site;
