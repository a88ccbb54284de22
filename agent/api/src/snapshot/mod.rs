//! The snapshot archive format.

pub mod archive;
pub mod compress;
