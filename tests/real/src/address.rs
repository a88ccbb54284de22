//! Loopback addresses that no other process uses.
//!
//! A process reserves a block of addresses by keeping a socket bound to the first address of the block. All addresses
//! have the same number of characters, because their length affects the column widths in command output.

use std::net::{Ipv4Addr, UdpSocket};
use std::ops::RangeInclusive;
use std::sync::{Mutex, PoisonError};

/// The range of the second octet of an address. 127.0.x.x is left to other processes on the machine.
const SECOND_OCTETS: RangeInclusive<u8> = 100..=127;
const THIRD_OCTETS: RangeInclusive<u8> = 100..=255;

/// The port that is bound to reserve a block of addresses. No test listens on it, and ephemeral ports are higher.
const ADDRESS_BLOCK_RESERVATION_PORT: u16 = 7099;

/// A reserved block of addresses that share their first three octets.
struct AddressBlock {
    claim: (Ipv4Addr, UdpSocket),
    next: u8,
}

impl AddressBlock {
    /// Reserves a free block. The search starts at an offset based on the process ID, so that consecutive test runs
    /// tend to use different blocks. Listeners from an earlier run may still be alive.
    fn claim() -> AddressBlock {
        let all: Vec<Ipv4Addr> = SECOND_OCTETS
            .flat_map(|second| THIRD_OCTETS.map(move |third| Ipv4Addr::new(127, second, third, 99)))
            .collect();
        let from = std::process::id() as usize % all.len();
        let free = all[from..].iter().chain(&all[..from]).find_map(|first| {
            let socket = UdpSocket::bind((*first, ADDRESS_BLOCK_RESERVATION_PORT)).ok()?;
            Some(AddressBlock { claim: (*first, socket), next: 100 })
        });
        free.expect("fewer processes than blocks of addresses run at a time")
    }
}

/// Returns a loopback address that is reserved for the lifetime of this process.
///
/// # Panics
/// If all blocks are reserved, which takes thousands of processes.
pub fn unique_address() -> Ipv4Addr {
    static BLOCKS: Mutex<Vec<AddressBlock>> = Mutex::new(Vec::new());
    let mut blocks = BLOCKS.lock().unwrap_or_else(PoisonError::into_inner);
    if blocks.last().is_none_or(|block| block.next == u8::MAX) {
        blocks.push(AddressBlock::claim());
    }
    let block = blocks.last_mut().expect("there is one now");
    let [first, second, third, _] = block.claim.0.octets();
    let last = block.next;
    block.next += 1;
    Ipv4Addr::new(first, second, third, last)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn allocated_addresses_are_unique_and_of_equal_length() {
        let many: BTreeSet<Ipv4Addr> = (0..400).map(|_| unique_address()).collect();
        assert_eq!(many.len(), 400);
        assert!(many.iter().all(|address| address.to_string().len() == 15), "{many:?}");
    }

    #[test]
    fn an_address_block_cannot_be_reserved_twice() {
        let blocks = [AddressBlock::claim(), AddressBlock::claim()];
        assert_ne!(blocks[0].claim.0, blocks[1].claim.0);
    }
}
