//! Backup tests: large transfers, disaster recovery, archives written by earlier versions or by Consul, and scheduled
//! backups.

mod disaster;
mod disk_format;
mod import;
pub mod named_hosts;
mod schedule;
mod transfer;
