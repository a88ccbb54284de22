//! The 64-bit FNV-1a hash. Its results are the same on every host and in every version, so it is used to derive stored
//! IDs.

const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const PRIME: u64 = 0x0100_0000_01b3;

/// Hashes bytes.
pub fn hash(bytes: impl IntoIterator<Item = u8>) -> u64 {
    hash_with_seed(0, bytes)
}

/// Hashes bytes, with a different result for each seed.
pub fn hash_with_seed(seed: u64, bytes: impl IntoIterator<Item = u8>) -> u64 {
    bytes.into_iter().fold(seed ^ OFFSET_BASIS, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(PRIME))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_match_the_reference_vectors() {
        let hashes = ["", "a", "foobar"].map(|text| hash(text.bytes()));
        assert_eq!(hashes, [0xcbf2_9ce4_8422_2325, 0xaf63_dc4c_8601_ec8c, 0x8594_4171_f739_67e8]);
    }
}
