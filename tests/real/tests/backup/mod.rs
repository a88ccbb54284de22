//! Backups: large transfers, disaster recovery, archives of earlier versions and of Consul, and the schedule.

mod disaster;
mod import;
mod lab;
mod schedule;
mod transfer;
