//! SplitMix64, a seeded pseudorandom generator for reproducible runs.
//!
//! Use the generator for shuffling and jitter, never for secrets. The simulator's traces depend on the exact sequence.

/// The generator state.
#[derive(Clone, Debug)]
pub struct SplitMix64(u64);

impl SplitMix64 {
    /// Creates a generator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> SplitMix64 {
        SplitMix64(seed)
    }

    /// Returns the next number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix_bits(self.0)
    }

    /// Returns the next number below `bound`, which must be positive. Bounds are far below 2^32, so the modulo bias is
    /// negligible.
    pub fn next_below(&mut self, bound: usize) -> usize {
        (self.next_u64() % bound as u64) as usize
    }
}

/// Shuffles a list deterministically from a seed (Fisher-Yates).
pub fn shuffle<T>(list: &mut [T], seed: u64) {
    let mut sequence = SplitMix64::new(seed);
    for last in (1..list.len()).rev() {
        list.swap(last, sequence.next_below(last + 1));
    }
}

/// The SplitMix64 finalizer: a bijection that spreads each input bit across all output bits.
#[must_use]
pub fn mix_bits(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fixed_seed_always_produces_the_same_sequence() {
        let mut sequence = SplitMix64::new(1_234_567);
        let expected = [6_457_827_717_110_365_317, 3_203_168_211_198_807_973, 9_817_491_932_198_370_423];
        assert_eq!(expected.map(|_| sequence.next_u64()), expected);
    }
}
