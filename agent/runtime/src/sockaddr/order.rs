//! The sort keys of `sort`.

use std::cmp::Ordering;

use super::Interface;

/// A comparison function, and whether it is reversed.
pub(super) type SortKey = (fn(&Interface, &Interface) -> Ordering, bool);

pub(super) fn parse_sort_key(key: &str) -> Result<SortKey, String> {
    let key = key.trim().to_ascii_lowercase();
    let descending = key.starts_with('-');
    match key.trim_start_matches(['+', '-']) {
        "address" => Ok((by_address, descending)),
        "default" => Ok((by_default_route, descending)),
        "name" => Ok((by_name, descending)),
        "size" => Ok((by_size, descending)),
        "type" => Ok((by_type, descending)),
        _ => Err(format!("unknown sort key {key:?}")),
    }
}

fn by_address(one: &Interface, other: &Interface) -> Ordering {
    if same_family(one, other) { one.address.cmp(&other.address) } else { Ordering::Equal }
}

pub(super) fn by_default_route(one: &Interface, other: &Interface) -> Ordering {
    other.default_route.cmp(&one.default_route)
}

fn by_name(one: &Interface, other: &Interface) -> Ordering {
    one.name.cmp(&other.name)
}

/// Compares addresses by network size, with larger networks first.
pub(super) fn by_size(one: &Interface, other: &Interface) -> Ordering {
    if same_family(one, other) { one.prefix.cmp(&other.prefix) } else { Ordering::Equal }
}

pub(super) fn by_type(one: &Interface, other: &Interface) -> Ordering {
    other.address.is_ipv4().cmp(&one.address.is_ipv4())
}

fn same_family(one: &Interface, other: &Interface) -> bool {
    one.address.is_ipv4() == other.address.is_ipv4()
}

/// Sorts addresses as Consul 1.8 does. Its version of Go sorts up to 12 items with one Shell sort pass (gap 6),
/// followed by an insertion sort.
///
/// The result depends on the algorithm, because the order is not total: addresses of different families may compare as
/// equal. Rust's own sort cannot be used, because it requires a total order.
pub(super) fn sort(found: &mut [&Interface], orders: &[SortKey]) {
    let is_less = |one: &Interface, other: &Interface| {
        let compared = orders.iter().map(|(compare, descending)| {
            let ordering = compare(one, other);
            if *descending { ordering.reverse() } else { ordering }
        });
        compared.fold(Ordering::Equal, Ordering::then) == Ordering::Less
    };
    for place in SHELL_SORT_GAP..found.len() {
        if is_less(found[place], found[place - SHELL_SORT_GAP]) {
            found.swap(place, place - SHELL_SORT_GAP);
        }
    }
    for end in 1..found.len() {
        let mut place = end;
        while place > 0 && is_less(found[place], found[place - 1]) {
            found.swap(place, place - 1);
            place -= 1;
        }
    }
}

const SHELL_SORT_GAP: usize = 6;
