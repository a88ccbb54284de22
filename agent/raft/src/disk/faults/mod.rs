//! Tests the production storage code and Raft on a simulated file system, under power cuts and damage.
//!
//! Only the file system and the writer's thread are replaced. Everything runs on virtual time, and a seed determines
//! each run.
//!
//! A scenario flips bits, truncates and deletes files, and zeroes, garbles or misplaces blocks. Other scenarios make
//! disks full or read-only at a random step, or fail their syncs. They check that no server stops, no acknowledged
//! write is lost, and writes resume.

mod cases;
pub(crate) mod file_system;
mod formats;
mod seeded;
mod world;
