//! Load balancing: selects one instance of a destination.

use std::net::IpAddr;
use std::time::Duration;

use serde_json::Value;

use super::{RequestHead, duration_at, flag_at, positive_number_at, text_at};
use crate::shape::values_at_path;

/// 2^64 divided by the golden ratio. Its multiples spread evenly over all `u64` values.
const GOLDEN_RATIO_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// The `LoadBalancer` of a `service-resolver`. The default is round robin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadBalancer {
    policy: Policy,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Policy {
    #[default]
    RoundRobin,
    Random,
    /// Selects the least busy of this many randomly chosen instances.
    LeastRequest(usize),
    /// The policies `ring_hash` and `maglev`. Both are implemented as rendezvous hashing, which needs no lookup table.
    /// When the set of instances changes, rendezvous hashing reassigns no more keys than a real ring hash or Maglev
    /// would.
    Hash(Vec<HashPolicy>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct HashPolicy {
    input: HashInput,
    /// Whether to skip the later hash policies if this policy's `input` yields a value to hash.
    terminal: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum HashInput {
    Header(String),
    Parameter(String),
    /// The cookie's name and attributes. The proxy uses the attributes to create the cookie if the request lacks it.
    Cookie(String, Option<String>),
    SourceAddress,
}

/// An instance that may be selected.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    /// The [`stable_hash`] of the instance's address.
    pub id: u64,
    /// The instance's share of the traffic, relative to the other candidates.
    pub weight: u32,
    /// The number of the instance's requests and connections in flight.
    pub active: usize,
}

/// The inputs from which a load balancer selects an instance.
#[derive(Clone, Copy, Debug)]
pub struct SelectionInput {
    /// A counter that increases by one with each selection.
    pub turn: u64,
    /// A random number.
    pub random: u64,
    /// The hash of the request, if a hash policy applies.
    pub hash: Option<u64>,
}

/// The session affinity of a request: the hash that ties the request to an instance, and any cookies to set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Affinity {
    /// The hash of the request; `None` if no hash policy applies.
    pub hash: Option<u64>,
    /// The `Set-Cookie` values for the response.
    pub cookies: Vec<String>,
}

impl LoadBalancer {
    /// Reads a `LoadBalancer` block. Case and underscores in field names are ignored.
    #[must_use]
    pub fn read(block: &Value) -> LoadBalancer {
        let policy = match text_at(block, "Policy") {
            "random" => Policy::Random,
            "least_request" => Policy::LeastRequest(
                positive_number_at(block, "LeastRequestConfig.ChoiceCount").unwrap_or(2).clamp(2, 64),
            ),
            "ring_hash" | "maglev" => {
                Policy::Hash(values_at_path(block, "HashPolicies").into_iter().filter_map(HashPolicy::read).collect())
            }
            _ => Policy::RoundRobin,
        };
        LoadBalancer { policy }
    }

    /// Hashes a request, or a TCP connection if `request` is `None`. `random` is the value of any new cookie.
    #[must_use]
    pub fn affinity(&self, request: Option<&dyn RequestHead>, source: Option<IpAddr>, random: u64) -> Affinity {
        let mut affinity = Affinity::default();
        let Policy::Hash(policies) = &self.policy else { return affinity };
        for policy in policies {
            let value = match (&policy.input, request) {
                (HashInput::SourceAddress, _) => source.map(|address| address.to_string()),
                (_, None) => None,
                (HashInput::Header(name), Some(request)) => request.header(name).map(String::from),
                (HashInput::Parameter(name), Some(request)) => request.parameter(name).map(str::to_owned),
                (HashInput::Cookie(name, attributes), Some(request)) => {
                    request_cookie_value(request, name).or_else(|| {
                        affinity.cookies.push(format!("{name}={random:016x}{}", attributes.as_ref()?));
                        Some(format!("{random:016x}"))
                    })
                }
            };
            let Some(value) = value else { continue };
            affinity.hash = Some(mix_bits(affinity.hash.unwrap_or(0)) ^ stable_hash(&value));
            if policy.terminal {
                break;
            }
        }
        affinity
    }

    /// Selects a candidate and returns its index; `None` if there are no candidates.
    #[must_use]
    pub fn pick(&self, candidates: &[Candidate], draw: SelectionInput) -> Option<usize> {
        let first = candidates.first()?;
        match (&self.policy, draw.hash) {
            (Policy::RoundRobin, _) if candidates.iter().all(|one| one.weight == first.weight) => {
                Some((draw.turn % candidates.len() as u64) as usize)
            }
            (Policy::RoundRobin, _) => pick_candidate_by_weight(candidates, draw.turn.wrapping_mul(GOLDEN_RATIO_STEP)),
            (Policy::LeastRequest(choices), _) => {
                let start = pick_candidate_by_weight(candidates, draw.random)?;
                // Compare `start` with up to `choices - 1` other candidates. Draw each of them at most once, so that an
                // instance is never compared with itself.
                let others = candidates.len() - 1;
                let offset = mix_bits(draw.random) as usize % others.max(1);
                let rest = (0..others.min(choices - 1)).map(|step| start + 1 + (offset + step) % others);
                let drawn = std::iter::once(start).chain(rest).map(|index| index % candidates.len());
                drawn.min_by_key(|index| {
                    (candidates[*index].active << 16) / effective_weight(&candidates[*index]) as usize
                })
            }
            (Policy::Hash(_), Some(hash)) => {
                let score =
                    |one: &Candidate| effective_weight(one) as f64 / -to_unit_fraction(mix_bits(hash ^ one.id)).ln();
                let scores = candidates.iter().map(score).enumerate();
                scores.max_by(|one, other| one.1.total_cmp(&other.1)).map(|(index, _)| index)
            }
            (Policy::Random | Policy::Hash(_), _) => pick_candidate_by_weight(candidates, draw.random),
        }
    }
}

impl HashPolicy {
    fn read(block: &Value) -> Option<HashPolicy> {
        let name = text_at(block, "FieldValue");
        let input = match text_at(block, "Field") {
            _ if flag_at(block, "SourceIP") => HashInput::SourceAddress,
            "header" => HashInput::Header(name.to_ascii_lowercase()),
            "query_parameter" => HashInput::Parameter(name.to_owned()),
            "cookie" => HashInput::Cookie(name.to_owned(), cookie_attributes(block)),
            _ => return None,
        };
        Some(HashPolicy { input, terminal: flag_at(block, "Terminal") })
    }
}

fn cookie_attributes(policy: &Value) -> Option<String> {
    let max_age = |ttl: Duration| format!("; Max-Age={}", ttl.as_secs().max(1));
    let lifetime = match flag_at(policy, "CookieConfig.Session") {
        true => String::new(),
        false => duration_at(policy, "CookieConfig.TTL").map(max_age)?,
    };
    Some(match text_at(policy, "CookieConfig.Path") {
        "" => format!("{lifetime}; HttpOnly"),
        path => format!("{lifetime}; Path={path}; HttpOnly"),
    })
}

fn request_cookie_value(request: &dyn RequestHead, name: &str) -> Option<String> {
    let cookies = request.header("cookie")?;
    let mut pairs = cookies.split([';', ',']).filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(key, _)| *key == name).map(|(_, value)| value.to_owned())
}

fn effective_weight(candidate: &Candidate) -> u64 {
    candidate.weight.max(1).into()
}

/// Divides the `u64` range among the candidates by weight, and returns the index of the candidate that owns `point`.
fn pick_candidate_by_weight(candidates: &[Candidate], point: u64) -> Option<usize> {
    let total: u64 = candidates.iter().map(effective_weight).sum();
    let target = ((u128::from(point) * u128::from(total)) >> 64) as u64;
    let mut sum = 0;
    candidates.iter().position(|one| {
        sum += effective_weight(one);
        target < sum
    })
}

/// Maps a `u64` to a fraction strictly between 0 and 1.
pub(super) fn to_unit_fraction(number: u64) -> f64 {
    ((number >> 12) as f64 + 0.5) / (1_u64 << 52) as f64
}

/// The finalizer of SplitMix64.
fn mix_bits(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// A hash that is the same on every host and in every version, so that all proxies select the same instance.
#[must_use]
pub fn stable_hash(text: &str) -> u64 {
    mix_bits(agent_core::fnv::hash(text.bytes()))
}
