//! Tests of the reported state.
