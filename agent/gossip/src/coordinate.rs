//! Network coordinates: the distance between two members' coordinates estimates their round-trip time.
//!
//! Implements Vivaldi (Dabek et al., SIGCOMM 2004) with the additions on Consul's "Network Coordinates" page: 8
//! dimensions and a height, an adjustment from recent errors, gravity toward the origin, and a median filter per peer.
//! Updates one member's coordinate from probe results; sends no probes.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::{Rng, RngExt};
use serde::{Deserialize, Serialize};

/// The number of dimensions, excluding the height.
pub const DIMENSIONS: usize = 8;

/// The initial and maximum error estimate.
const ERROR_ESTIMATE_MAX: f64 = 1.5;

/// The gain of the error estimate (`ce` in the paper).
const ERROR_ESTIMATE_GAIN: f64 = 0.25;

/// The gain of the coordinate update (`cc` in the paper).
const COORDINATE_GAIN: f64 = 0.25;

/// The number of recent round trips from which `Coordinate::adjustment` is computed.
const ADJUSTMENT_SAMPLES: usize = 20;

/// The minimum height in seconds. A host's access link always has some latency.
const HEIGHT_MIN: f64 = 10.0e-6;

/// The number of samples per peer in the median filter.
const LATENCY_SAMPLES: usize = 3;

/// Controls how strongly coordinates are pulled toward the origin; a larger value means a weaker pull. The unit is
/// seconds. Each update moves a coordinate by `(distance / GRAVITY_RHO)^2` seconds.
const GRAVITY_RHO: f64 = 150.0;

/// The threshold, in seconds, below which a distance is treated as zero.
const ZERO_DISTANCE_THRESHOLD_SECONDS: f64 = 1.0e-6;

/// The limit above which a measured round-trip time is ignored.
const SAMPLE_MAX: Duration = Duration::from_secs(10);

/// The maximum number of peers whose samples are stored.
const PEERS_MAX: usize = 32 * 1024;

/// A network coordinate. All values are in seconds, except `error`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Coordinate {
    /// The position in 8 dimensions.
    pub vector: [f64; DIMENSIONS],
    /// The error estimate, from 0 (certain) to 1.5 (unknown).
    pub error: f64,
    /// A correction that is added to estimated distances. It is half of the recent average error. The error is the
    /// measured round-trip time minus the unadjusted distance.
    pub adjustment: f64,
    /// The latency of the host's access link.
    pub height: f64,
}

impl Default for Coordinate {
    /// The origin, where every member starts.
    fn default() -> Coordinate {
        Coordinate { vector: [0.0; DIMENSIONS], error: ERROR_ESTIMATE_MAX, adjustment: 0.0, height: HEIGHT_MIN }
    }
}

impl Coordinate {
    /// Whether all components are finite. Invalid coordinates are rejected on receipt.
    pub fn is_valid(&self) -> bool {
        let rest = [self.error, self.adjustment, self.height];
        self.vector.iter().chain(&rest).all(|number| number.is_finite())
    }

    /// Returns the estimated round-trip time between two coordinates.
    pub fn distance(&self, other: &Coordinate) -> Duration {
        Duration::try_from_secs_f64(self.seconds_to(other)).unwrap_or(Duration::ZERO)
    }

    fn seconds_to(&self, other: &Coordinate) -> f64 {
        let raw = self.unadjusted_seconds_to(other);
        let adjusted = raw + self.adjustment + other.adjustment;
        if adjusted > 0.0 { adjusted } else { raw }
    }

    fn unadjusted_seconds_to(&self, other: &Coordinate) -> f64 {
        vector_length(&vector_difference(&self.vector, &other.vector)) + self.height + other.height
    }

    /// Moves away from `other` by `force` seconds, or toward it if `force` is negative.
    fn apply_force(&mut self, force: f64, other: &Coordinate, rng: &mut impl Rng) {
        let (unit, distance) = unit_vector_and_distance(&self.vector, &other.vector, rng);
        for (place, component) in self.vector.iter_mut().zip(unit) {
            *place += component * force;
        }
        if distance > ZERO_DISTANCE_THRESHOLD_SECONDS {
            let height = (self.height + other.height) * force / distance + self.height;
            self.height = height.max(HEIGHT_MIN);
        }
    }
}

/// Updates one member's coordinate from measured round-trip times.
#[derive(Clone, Debug, Default)]
pub struct CoordinateTracker {
    place: Coordinate,
    errors: [f64; ADJUSTMENT_SAMPLES],
    next_error: usize,
    samples: BTreeMap<u32, LatencySamples>,
    resets: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct LatencySamples {
    seconds: [f64; LATENCY_SAMPLES],
    count: u8,
    next: u8,
}

impl CoordinateTracker {
    /// Returns the local coordinate.
    pub fn coordinate(&self) -> &Coordinate {
        &self.place
    }

    /// Returns how many times the coordinate was reset after an overflow.
    pub fn number_of_resets(&self) -> u64 {
        self.resets
    }

    /// Updates the coordinate from one round trip to `peer`, whose reported coordinate is `theirs`. Invalid
    /// measurements and coordinates are ignored.
    pub fn record_round_trip(&mut self, peer: u32, theirs: &Coordinate, round_trip: Duration, rng: &mut impl Rng) {
        if !theirs.is_valid() || round_trip > SAMPLE_MAX {
            return;
        }
        let seconds = self.apply_median_latency_filter(peer, round_trip.as_secs_f64());
        self.update_vivaldi(theirs, seconds, rng);
        self.update_distance_adjustment(theirs, seconds);
        self.apply_gravity(rng);
        if !self.place.is_valid() {
            self.place = Coordinate::default();
            self.resets += 1;
        }
    }

    /// Drops the samples of a departed peer.
    pub fn drop_peer_samples(&mut self, peer: u32) {
        self.samples.remove(&peer);
    }

    /// Records a sample and returns the median of the peer's recent samples, so that one outlier cannot move the
    /// coordinate.
    fn apply_median_latency_filter(&mut self, peer: u32, seconds: f64) -> f64 {
        if self.samples.len() >= PEERS_MAX && !self.samples.contains_key(&peer) {
            return seconds;
        }
        let latency = self.samples.entry(peer).or_default();
        latency.seconds[usize::from(latency.next)] = seconds;
        latency.next = (latency.next + 1) % LATENCY_SAMPLES as u8;
        latency.count = (latency.count + 1).min(LATENCY_SAMPLES as u8);
        let count = usize::from(latency.count);
        let mut sorted = latency.seconds;
        sorted[..count].sort_by(f64::total_cmp);
        sorted[count / 2]
    }

    /// Applies the Vivaldi update, which models a spring between the two coordinates. The spring is stiffer when the
    /// peer's error is lower.
    fn update_vivaldi(&mut self, theirs: &Coordinate, seconds: f64, rng: &mut impl Rng) {
        let distance = self.place.seconds_to(theirs);
        let seconds = seconds.max(ZERO_DISTANCE_THRESHOLD_SECONDS);
        let wrongness = (distance - seconds).abs() / seconds;
        let total = (self.place.error + theirs.error).max(ZERO_DISTANCE_THRESHOLD_SECONDS);
        let weight = self.place.error / total;
        let error = ERROR_ESTIMATE_GAIN * weight * wrongness + self.place.error * (1.0 - ERROR_ESTIMATE_GAIN * weight);
        self.place.error = error.min(ERROR_ESTIMATE_MAX);
        self.place.apply_force(COORDINATE_GAIN * weight * (seconds - distance), theirs, rng);
    }

    fn update_distance_adjustment(&mut self, theirs: &Coordinate, seconds: f64) {
        self.errors[self.next_error] = seconds - self.place.unadjusted_seconds_to(theirs);
        self.next_error = (self.next_error + 1) % ADJUSTMENT_SAMPLES;
        self.place.adjustment = self.errors.iter().sum::<f64>() / (2.0 * ADJUSTMENT_SAMPLES as f64);
    }

    /// Applies gravity, without which all coordinates drift away from the origin.
    fn apply_gravity(&mut self, rng: &mut impl Rng) {
        let origin = Coordinate::default();
        let distance = origin.seconds_to(&self.place);
        let force = -(distance / GRAVITY_RHO).powi(2);
        self.place.apply_force(force, &origin, rng);
    }
}

fn vector_difference(to: &[f64; DIMENSIONS], from: &[f64; DIMENSIONS]) -> [f64; DIMENSIONS] {
    std::array::from_fn(|axis| to[axis] - from[axis])
}

fn vector_length(vector: &[f64; DIMENSIONS]) -> f64 {
    vector.iter().map(|component| component * component).sum::<f64>().sqrt()
}

/// Returns the unit vector from `from` to `to`, and their distance. The vector is random if they coincide.
fn unit_vector_and_distance(
    to: &[f64; DIMENSIONS],
    from: &[f64; DIMENSIONS],
    rng: &mut impl Rng,
) -> ([f64; DIMENSIONS], f64) {
    let apart = vector_difference(to, from);
    let distance = vector_length(&apart);
    if distance > ZERO_DISTANCE_THRESHOLD_SECONDS {
        return (apart.map(|component| component / distance), distance);
    }
    let random: [f64; DIMENSIONS] = std::array::from_fn(|_| rng.random::<f64>() - 0.5);
    let size = vector_length(&random);
    if size > ZERO_DISTANCE_THRESHOLD_SECONDS {
        return (random.map(|component| component / size), 0.0);
    }
    let mut axis = [0.0; DIMENSIONS];
    axis[0] = 1.0;
    (axis, 0.0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn coordinate_at(vector: [f64; DIMENSIONS], height: f64, adjustment: f64) -> Coordinate {
        Coordinate { vector, error: 0.5, adjustment, height }
    }

    fn milliseconds(number: u64) -> Duration {
        Duration::from_millis(number)
    }

    #[test]
    fn distance_adds_the_height_and_adjustment_of_both_coordinates() {
        let near = coordinate_at([0.0; DIMENSIONS], 0.001, 0.0);
        let far = coordinate_at([0.003, 0.004, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0], 0.002, 0.002);
        assert_eq!(near.distance(&far).as_micros(), 10_000);
        let over_adjusted = coordinate_at(far.vector, 0.002, -1.0);
        assert_eq!(near.distance(&over_adjusted).as_micros(), 8_000);
    }

    /// Members are placed on a grid and probe each other at random. Their estimated distances converge to nearly the
    /// true distances.
    #[test]
    fn estimated_distances_converge_to_the_true_latencies_of_a_simulated_network() {
        let mut rng = StdRng::seed_from_u64(7);
        let side = 5;
        let true_time = |a: usize, b: usize| {
            let dx = (a % side).abs_diff(b % side) as f64;
            let dy = (a / side).abs_diff(b / side) as f64;
            Duration::from_secs_f64(0.001 + 0.010 * dx.hypot(dy))
        };
        let mut members = vec![CoordinateTracker::default(); side * side];
        for _ in 0..1000 {
            for a in 0..members.len() {
                let b = rng.random_range(0..members.len());
                if a != b {
                    let theirs = members[b].coordinate().clone();
                    members[a].record_round_trip(b as u32, &theirs, true_time(a, b), &mut rng);
                }
            }
        }
        let pairs = (0..members.len()).flat_map(|a| (0..a).map(move |b| (a, b)));
        let errors = pairs.map(|(a, b)| {
            let estimated = members[a].coordinate().distance(members[b].coordinate()).as_secs_f64();
            let truth = true_time(a, b).as_secs_f64();
            (estimated - truth).abs() / truth
        });
        let errors: Vec<f64> = errors.collect();
        let mean = errors.iter().sum::<f64>() / errors.len() as f64;
        assert!(mean < 0.10, "mean relative error {mean}");
    }

    #[test]
    fn one_slow_packet_does_not_move_the_coordinate() {
        let mut rng = StdRng::seed_from_u64(1);
        let peer = Coordinate::default();
        let mut settled = CoordinateTracker::default();
        for _ in 0..100 {
            settled.record_round_trip(1, &peer, milliseconds(10), &mut rng);
        }
        let before = settled.coordinate().distance(&peer);
        settled.record_round_trip(1, &peer, milliseconds(900), &mut rng);
        let moved = settled.coordinate().distance(&peer).abs_diff(before);
        assert!(moved < milliseconds(1), "{moved:?}");
    }

    #[test]
    fn invalid_round_trip_times_and_peer_coordinates_are_ignored() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut member = CoordinateTracker::default();
        member.record_round_trip(1, &coordinate_at([f64::NAN; DIMENSIONS], 0.0, 0.0), milliseconds(1), &mut rng);
        member.record_round_trip(1, &Coordinate::default(), Duration::from_secs(11), &mut rng);
        assert_eq!(member.coordinate(), &Coordinate::default());
    }

    proptest! {
        #[test]
        fn the_local_coordinate_stays_valid_for_any_peer_coordinate(numbers in prop::array::uniform8(any::<f64>()), error in any::<f64>(),
                                 height in any::<f64>(), adjustment in any::<f64>(), micros in 0u64..10_000_000) {
            let mut rng = StdRng::seed_from_u64(3);
            let mut member = CoordinateTracker::default();
            let theirs = Coordinate { vector: numbers, error, adjustment, height };
            for _ in 0..3 {
                member.record_round_trip(1, &theirs, Duration::from_micros(micros), &mut rng);
                prop_assert!(member.coordinate().is_valid());
                let _ = member.coordinate().distance(&theirs);
            }
        }
    }
}
