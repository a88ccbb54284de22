//! Gossip tests on small simulated pools that are stepped manually.

mod callers;
mod decoding;
mod failing;
mod joining;
mod keys;
mod leaving;
mod pool;
mod rejections;
mod rejoining;
mod rumours;
