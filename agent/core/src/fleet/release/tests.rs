//! Tests of the rules for releases.
