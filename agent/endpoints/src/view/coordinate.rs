//! The JSON view of network coordinates.

use agent_gossip::coordinate::{Coordinate, DIMENSIONS};
use serde::Serialize;

/// A coordinate in the format of `/v1/coordinate/nodes`. All numbers are in seconds, except `error`.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct CoordinateView {
    vec: [f64; DIMENSIONS],
    error: f64,
    adjustment: f64,
    height: f64,
}

impl CoordinateView {
    /// Creates the view of a coordinate.
    pub fn new(place: &Coordinate) -> Self {
        let Coordinate { vector, error, adjustment, height } = *place;
        CoordinateView { vec: vector, error, adjustment, height }
    }
}
