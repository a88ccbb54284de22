//! Finds a name in `/etc/hosts`. The file is scanned instead of loaded, because a block list can have megabytes.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub(super) const PATH: &str = "/etc/hosts";

/// Returns the addresses of `name`, or none if it is not listed. Blocks.
pub(super) fn look_up(name: &str) -> Vec<IpAddr> {
    let lines = File::open(PATH).into_iter().flat_map(|file| BufReader::new(file).split(b'\n').map_while(Result::ok));
    find(lines, name)
}

fn find(lines: impl Iterator<Item = Vec<u8>>, name: &str) -> Vec<IpAddr> {
    let is_name = |word: &str| word.trim_end_matches('.').eq_ignore_ascii_case(name.trim_end_matches('.'));
    let of_line = |line: Vec<u8>| {
        let line = String::from_utf8_lossy(&line);
        let mut words = line.trim_start_matches('\u{feff}').split('#').next()?.split_whitespace();
        let address = words.next()?;
        words.any(is_name).then(|| address.parse().ok())?
    };
    let addresses: Vec<IpAddr> = lines.filter_map(of_line).collect();
    // RFC 6761
    if addresses.is_empty() && is_name("localhost") {
        return vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(hosts: &[u8], name: &str) -> Vec<String> {
        find(hosts.split(|byte| *byte == b'\n').map(<[u8]>::to_vec), name).iter().map(IpAddr::to_string).collect()
    }

    #[test]
    fn localhost_needs_no_hosts_file() {
        assert_eq!(addresses(b"10.0.0.1 till # localhost\n", "localhost"), ["127.0.0.1", "::1"]);
        assert_eq!(addresses(b"127.0.0.1\ttill LOCALHOST\r\n", "localhost."), ["127.0.0.1"]);
    }

    #[test]
    fn a_name_is_found_in_any_letter_case_and_on_every_line() {
        let hosts =
            b"\xef\xbb\xbf10.0.0.7 PLC7.shop.test # K\xfcche\nbroken plc7.shop.test\nfd00::7 plc plc7.Shop.test\n";
        assert_eq!(addresses(hosts, "plc7.shop.test"), ["10.0.0.7", "fd00::7"]);
        assert_eq!(addresses(hosts, "plc7"), [""; 0]);
    }
}
