//! What is copied from other data centres: from what changed there to the writes that are missing here.
//!
//! What is here already is not written again, so that comparing costs nothing on disk.

pub mod keys;
pub mod records;
