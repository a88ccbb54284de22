//! Tests the production storage code and Raft on a simulated file system, under power cuts and damage.
//!
//! Only the file system and the writer's thread are replaced. Everything runs on virtual time, and a seed determines
//! each run.

mod cases;
pub(crate) mod file_system;
mod formats;
mod seeded;
mod world;
