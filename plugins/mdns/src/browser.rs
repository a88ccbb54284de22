//! Collects the records of mDNS responses, and resolves them to services. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use lictor_plugin::discover::Service;
use lictor_plugin::{Result, anyhow, ensure};
use serde::Deserialize;
use simple_dns::{CLASS, Label, Name, Packet, Question, TYPE};

use crate::response::{self, Data, Record};

/// The maximum number of service instances. Exceeding this limit or `HOSTS_MAX` fails the run, because a partial result
/// would make the agent remove devices that still exist.
const INSTANCES_MAX: usize = 1024;
const HOSTS_MAX: usize = 4096;

const ADDRESSES_PER_HOST_MAX: usize = 16;
const TXT_KEYS_MAX: usize = 32;

/// The number of questions per packet, which keeps a query with typical names within one Ethernet frame.
const QUESTIONS_PER_PACKET: usize = 12;
const PACKETS_PER_QUERY_ROUND: usize = 24;

/// A service type to browse.
#[derive(Deserialize)]
pub struct WantedServiceType {
    #[serde(rename = "type")]
    service_type: String,
    name: Option<String>,
    #[serde(default)]
    tags: Vec<String>,
    txt: Option<Vec<String>>,
}

/// The labels of a DNS name in lowercase. An instance's label may contain dots.
type NameLabels = Vec<Vec<u8>>;

/// The records of one service instance.
#[derive(Default)]
struct Instance {
    /// The instance's name without its service type, in the letter case that the device sent.
    label: String,
    /// The indexes of the wanted service types whose PTR records name this instance.
    types: BTreeSet<usize>,
    location: Option<SrvRecord>,
    txt: Option<BTreeMap<String, String>>,
}

/// An SRV record.
struct SrvRecord {
    host: NameLabels,
    port: u16,
    sender: IpAddr,
}

/// The service instances and host addresses that one run of this plugin has discovered so far.
pub struct Browser {
    wanted: Vec<(NameLabels, WantedServiceType)>,
    instances: BTreeMap<NameLabels, Instance>,
    hosts: BTreeMap<NameLabels, BTreeSet<IpAddr>>,
}

impl Browser {
    /// Creates a browser for these service types. Fails if a service type is malformed.
    pub fn new(wanted: Vec<WantedServiceType>) -> Result<Browser> {
        let wanted = wanted.into_iter().map(|wanted| Ok((parse_service_type(&wanted.service_type)?, wanted)));
        Ok(Browser { wanted: wanted.collect::<Result<_>>()?, instances: BTreeMap::new(), hosts: BTreeMap::new() })
    }

    /// Builds the query packets for the SRV, TXT and address records that known instances still lack. With `browse`,
    /// the packets also request the instances of each service type.
    pub fn build_query_packets(&self, browse: bool) -> Result<Vec<Vec<u8>>> {
        let mut questions: Vec<_> = self.wanted.iter().filter(|_| browse).map(|(key, _)| (key, TYPE::PTR)).collect();
        for (key, instance) in self.instances.iter().filter(|(_, instance)| !instance.types.is_empty()) {
            match &instance.location {
                None => questions.push((key, TYPE::SRV)),
                Some(SrvRecord { host, .. }) if !self.hosts.contains_key(host) => {
                    questions.extend([(host, TYPE::A), (host, TYPE::AAAA)]);
                }
                Some(_) => {}
            }
            questions.extend(instance.txt.is_none().then_some((key, TYPE::TXT)));
        }
        let packets = questions.chunks(QUESTIONS_PER_PACKET).take(PACKETS_PER_QUERY_ROUND).map(|questions| {
            let mut packet = Packet::new_query(0);
            for (key, kind) in questions {
                let labels: Vec<Label> = key.iter().map(|label| Label::new_unchecked(label.as_slice())).collect();
                let name = Name::new_with_labels(&labels);
                packet.questions.push(Question::new(name, (*kind).into(), CLASS::IN.into(), false));
            }
            packet.build_bytes_vec_compressed().map_err(|error| anyhow!("could not encode an mDNS query: {error}"))
        });
        packets.collect()
    }

    /// Adds the records of a response. Queries and malformed records are ignored.
    pub fn receive(&mut self, bytes: &[u8], sender: IpAddr) -> Result<()> {
        for record in response::records(bytes) {
            self.add(record, sender);
        }
        ensure!(self.instances.len() <= INSTANCES_MAX, "more than {INSTANCES_MAX} service instances responded");
        ensure!(self.hosts.len() <= HOSTS_MAX, "more than {HOSTS_MAX} hosts responded");
        Ok(())
    }

    /// Adds one record. A record with a TTL of 0 withdraws an earlier record instead.
    fn add(&mut self, record: Record<'_>, sender: IpAddr) {
        let name = lowercase_labels(&record.name);
        let is_valid = record.ttl > 0;
        match record.data {
            Data::Pointer(target) => {
                let positions: Vec<usize> = (0..self.wanted.len()).filter(|at| self.wanted[*at].0 == name).collect();
                // Use `ends_with` to support subtypes. A PTR record named `_color._sub._ipp._tcp.local` points to an
                // instance of the main service type, `_ipp._tcp.local`.
                if split_instance_name(&lowercase_labels(&target)).is_some_and(|(_, main)| name.ends_with(main))
                    && let Some(instance) = self.instance_entry_if_wanted(&target)
                {
                    instance.types.retain(|position| !positions.contains(position));
                    instance.types.extend(positions.into_iter().filter(|_| is_valid));
                }
            }
            Data::Service { port, host } => {
                let Some(instance) = self.instance_entry_if_wanted(&record.name) else { return };
                let host = lowercase_labels(&host);
                if is_valid {
                    instance.location = Some(SrvRecord { host, port, sender });
                } else {
                    // Remove the location only if it matches the withdrawn record. A device that has moved may withdraw
                    // its old location after it has announced the new one.
                    instance.location.take_if(|known| known.host == host && known.port == port);
                }
            }
            Data::Text(strings) => {
                if let Some(instance) = self.instance_entry_if_wanted(&record.name) {
                    instance.txt = is_valid.then(|| parse_txt_attributes(&strings));
                }
            }
            Data::Address(address) => self.add_address(name, address, is_valid),
        }
    }

    /// Returns the entry of an instance, or `None` if the instance's service type is not wanted.
    fn instance_entry_if_wanted(&mut self, name: &[&[u8]]) -> Option<&mut Instance> {
        let (instance, service_type) = split_instance_name(name)?;
        let service_type = lowercase_labels(service_type);
        let is_wanted = self.wanted.iter().any(|(wanted, _)| wanted.ends_with(&service_type));
        let new_instance =
            || Instance { label: String::from_utf8_lossy(&instance.join(&b'.')).into_owned(), ..Instance::default() };
        is_wanted.then(|| self.instances.entry(lowercase_labels(name)).or_insert_with(new_instance))
    }

    fn add_address(&mut self, host: NameLabels, address: IpAddr, is_valid: bool) {
        // Ignore unusable addresses. Devices announce 0.0.0.0 for an interface that has no address. A link-local IPv6
        // address is unusable without its interface, which the catalog cannot store.
        if address.is_unspecified() || matches!(address, IpAddr::V6(address) if address.is_unicast_link_local()) {
            return;
        }
        let addresses = self.hosts.entry(host).or_default();
        if !is_valid {
            addresses.remove(&address);
        } else if addresses.len() < ADDRESSES_PER_HOST_MAX {
            addresses.insert(address);
        }
    }

    /// The instances whose port and address are known.
    pub fn services(&self) -> Vec<Service> {
        let mut services = Vec::new();
        for instance in self.instances.values() {
            let Some(SrvRecord { host, port, sender }) = &instance.location else { continue };
            // A device may also announce addresses that belong to other networks. Prefer the source address of the
            // device's response, because that address is reachable from this host.
            let rank = |address: &&IpAddr| {
                (*address != sender, address.is_loopback(), matches!(address, IpAddr::V4(ip) if ip.is_link_local()))
            };
            let Some(address) = self.hosts.get(host).and_then(|all| all.iter().min_by_key(rank)) else { continue };
            for (key, wanted) in instance.types.iter().map(|position| &self.wanted[*position]) {
                let service_type = join_labels_with_dots(&key[..key.len() - 1]);
                let mut meta = vec![
                    ("mdns-instance".to_owned(), instance.label.clone()),
                    ("mdns-type".to_owned(), service_type.clone()),
                    ("mdns-host".to_owned(), join_labels_with_dots(host)),
                ];
                let is_copied = |key: &str| {
                    wanted.txt.as_ref().is_none_or(|keys| keys.iter().any(|wanted| wanted.eq_ignore_ascii_case(key)))
                };
                let txt = instance.txt.iter().flatten().filter(|(key, _)| is_copied(key));
                meta.extend(txt.map(|(key, value)| (txt_key_to_meta_key(key), value.clone())));
                let protocol = String::from_utf8_lossy(&key[key.len() - 3][1..]).replace('_', "-");
                services.push(Service {
                    id: format!("{}.{service_type}", instance.label.to_ascii_lowercase()),
                    name: wanted.name.clone().unwrap_or(protocol),
                    address: address.to_string(),
                    port: *port,
                    tags: wanted.tags.clone(),
                    meta,
                });
            }
        }
        services
    }
}

/// Parses `_ipp._tcp` or `_color._sub._ipp._tcp`, with or without the domain `local`.
fn parse_service_type(text: &str) -> Result<NameLabels> {
    let lowercase = text.trim_end_matches('.').to_ascii_lowercase();
    let labels: Vec<&str> = lowercase.strip_suffix(".local").unwrap_or(&lowercase).split('.').collect();
    let is_valid = match labels[..] {
        [service, "_tcp" | "_udp"] | [_, "_sub", service, "_tcp" | "_udp"] => {
            service.len() > 1 && service.starts_with('_') && labels.iter().all(|label| (1..64).contains(&label.len()))
        }
        _ => false,
    };
    ensure!(is_valid, "config.services: {text:?} is not a DNS-SD service type such as \"_ipp._tcp\"");
    Ok(labels.into_iter().chain(["local"]).map(Vec::from).collect())
}

fn lowercase_labels(name: &[&[u8]]) -> NameLabels {
    name.iter().map(|label| label.to_ascii_lowercase()).collect()
}

/// Splits a full instance name into the instance part and the service type, such as `_ipp._tcp.local`. The instance
/// part should be one label, but some devices send several labels if that part contains dots.
fn split_instance_name<T>(name: &[T]) -> Option<(&[T], &[T])> {
    Some(name.split_at(name.len().checked_sub(3).filter(|labels| *labels > 0)?))
}

fn join_labels_with_dots(labels: &[Vec<u8>]) -> String {
    String::from_utf8_lossy(&labels.join(&b'.')).into_owned()
}

/// Returns the text attributes of a TXT record. If several attributes have the same key, the first applies.
fn parse_txt_attributes(strings: &[&[u8]]) -> BTreeMap<String, String> {
    let mut attributes = BTreeMap::new();
    for text in strings.iter().take(TXT_KEYS_MAX).filter_map(|string| str::from_utf8(string).ok()) {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        if !key.is_empty() {
            attributes.entry(key.to_ascii_lowercase()).or_insert_with(|| value.to_owned());
        }
    }
    attributes
}

/// Converts a TXT key to a service metadata key. The `txt-` prefix keeps a device from setting metadata that has a
/// meaning for other tools.
fn txt_key_to_meta_key(key: &str) -> String {
    format!("txt-{}", key.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_"))
}

#[cfg(test)]
mod tests;
