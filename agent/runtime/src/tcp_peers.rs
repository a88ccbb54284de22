//! Reads the kernel's table of TCP sockets: the peers that have stopped acknowledging packets, and who listens.
//!
//! `TCP_USER_TIMEOUT` would close the connections of such peers, but also the connections of live peers that stop
//! reading for a while. The kernel's socket table distinguishes the two cases: a live peer acknowledges window probes
//! even when its receive window is full.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

/// A peer counts as unresponsive after this many consecutive retransmissions, which take at least 12 seconds.
const RETRANSMISSIONS_UNTIL_UNRESPONSIVE: u32 = 6;

/// A peer counts as unresponsive after this many unanswered keepalive or window probes.
const PROBES_UNTIL_UNRESPONSIVE: u32 = 4;

/// Returns the remote addresses of the TCP connections whose peer is unresponsive. Covers all connections in this
/// process's network namespace. IPv4-mapped addresses are converted to IPv4. Blocks the thread.
pub(crate) fn read_unresponsive_peers() -> Vec<SocketAddr> {
    socket_rows().filter_map(|row| unresponsive_peer(&row)).collect()
}

/// Returns the user ID of each socket that may accept a connection to `address`. Blocks the thread.
pub fn read_listening_users(address: SocketAddr) -> Vec<u32> {
    const LISTENING: &str = "0A";
    let user = |row: String| {
        let columns: Vec<&str> = row.split_ascii_whitespace().collect();
        let [_, local, _, LISTENING, _, _, _, user, ..] = columns[..] else { return None };
        let local = parse_address(local).filter(|local| local.port() == address.port())?;
        (local.ip() == address.ip() || local.ip().is_unspecified()).then(|| user.parse().ok())?
    };
    socket_rows().filter_map(user).collect()
}

fn socket_rows() -> impl Iterator<Item = String> {
    // Skip a file that cannot be opened, because `tcp6` does not exist on a host without IPv6.
    let files = ["/proc/self/net/tcp", "/proc/self/net/tcp6"].into_iter().filter_map(|path| File::open(path).ok());
    files.flat_map(|file| BufReader::new(file).lines().map_while(Result::ok))
}

fn unresponsive_peer(row: &str) -> Option<SocketAddr> {
    let columns: Vec<&str> = row.split_ascii_whitespace().collect();
    let [_, _, peer, _, _, _, retransmissions, _, probes, ..] = columns[..] else { return None };
    let retransmissions = u32::from_str_radix(retransmissions, 16).ok()?;
    let probes = probes.parse::<u32>().ok()?;
    (retransmissions >= RETRANSMISSIONS_UNTIL_UNRESPONSIVE || probes >= PROBES_UNTIL_UNRESPONSIVE)
        .then(|| parse_address(peer))?
}

/// Parses `IP:PORT` in hexadecimal. The IP address consists of 32-bit words in the byte order of the host.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let word = |start: usize| Some(u32::from_str_radix(ip.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    let ip = match ip.len() {
        8 => IpAddr::from(word(0)?),
        _ => IpAddr::from(<[u8; 16]>::try_from([word(0)?, word(8)?, word(16)?, word(24)?].as_flattened()).ok()?),
    };
    Some(SocketAddr::new(ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_unresponsive_only_after_several_unanswered_packets() {
        for (peer, retransmissions, probes, expected) in [
            ("0200000A:1F90", 5, 3, None),
            ("0200000A:1F90", 10, 0, Some("10.0.0.2:8080")),
            ("0000000000000000FFFF00000200000A:1F90", 0, 4, Some("10.0.0.2:8080")),
            ("000000FD000000000000000002000000:1F90", 6, 0, Some("[fd00::2]:8080")),
        ] {
            let row = format!(
                " 7: 0100000A:5208 {peer} 01 00000100:00000000 01:00000014 {retransmissions:08X} 0 {probes} 147 1"
            );
            assert_eq!(unresponsive_peer(&row).map(|peer| peer.to_string()).as_deref(), expected, "{row}");
        }
    }
}
