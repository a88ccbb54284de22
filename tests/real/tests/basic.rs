//! The part of the suite from which `tests/run` takes its tests, so that a newcomer need not compile the rest.

mod acl;
mod cases;
mod cluster;
mod smoke;
