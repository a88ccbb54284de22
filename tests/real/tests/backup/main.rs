//! Backups: large transfers, disaster recovery, archives of earlier versions and of Consul, and the schedule.

#[path = "../authorization/api.rs"]
#[expect(dead_code, reason = "shared with the authorization tests")]
mod api;
mod disaster;
mod import;
mod lab;
mod schedule;
mod transfer;
