//! Finds the busiest callers and data of an agent in a fixed amount of memory, for `lictor top`.
//!
//! Each table is a Space-Saving summary (Metwally, Agrawal and El Abbadi, 2005). A new name replaces the lightest one
//! and inherits its weight, so a name with more than 1 in `ROWS_MAX` of the weight is never lost. A row's figures count
//! only from its last admission, and so are never too high.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_compat::sort::CompactSort;
use agent_core::Instant;
use serde::{Deserialize, Serialize};

const ROWS_MAX: usize = 48;

const NAME_BYTES_MAX: usize = 128;

/// The figures cover the current and the previous period.
const PERIOD: Duration = Duration::from_secs(60);

/// What a name in the summary stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameKind {
    /// A token's accessor ID, or a remark in parentheses if the token was not resolved.
    Token,
    /// The node that received the request, with the client's address there if it has one.
    Node(Option<IpAddr>),
    /// The first segment of a key.
    KeyPrefix,
    /// A service.
    Service,
    /// The pattern of any other route.
    Route,
}

/// A caller, or the data that a request is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Name<'a> {
    kind: NameKind,
    text: &'a str,
    /// The whole key of a [`NameKind::KeyPrefix`].
    key: &'a str,
}

impl<'a> Name<'a> {
    /// Creates a name. For [`NameKind::KeyPrefix`], `text` is the whole key.
    pub fn new(kind: NameKind, text: &'a str) -> Name<'a> {
        let text = &text[..text.floor_char_boundary(NAME_BYTES_MAX)];
        match kind {
            NameKind::KeyPrefix => Name { kind, text: text.split_inclusive('/').next().unwrap_or_default(), key: text },
            _ => Name { kind, text, key: "" },
        }
    }
}

/// The token, the origin and the data of a request.
pub type RequestNames<'a> = [Name<'a>; 3];

/// The load that requests have caused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Usage {
    /// The finished requests, including writes.
    pub requests: u64,
    /// The requests to routes that write.
    pub writes: u64,
    /// The size of their request bodies.
    pub bytes_in: u64,
    /// The size of their response bodies.
    pub bytes_out: u64,
    /// The blocking queries that are open now.
    pub watches: u64,
}

impl Usage {
    /// Adds the figures of `other`.
    pub fn add(&mut self, other: Usage) {
        self.requests += other.requests;
        self.writes += other.writes;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
        self.watches += other.watches;
    }

    /// The approximate cost, in small reads.
    pub fn weight(self) -> u64 {
        self.requests + self.watches + self.bytes_out / 4096 + self.write_weight()
    }

    /// The part of the weight that reaches the disk.
    pub fn write_weight(self) -> u64 {
        if self.writes == 0 { 0 } else { 16 * self.writes + self.bytes_in / 256 }
    }
}

/// The load of one name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedUsage {
    /// What the name stands for.
    pub kind: NameKind,
    /// The name.
    pub name: String,
    /// Below a key prefix, the key of most requests; empty if there is none.
    pub main_key: String,
    /// The load.
    pub usage: Usage,
}

#[derive(Debug)]
struct Row {
    entry: NamedUsage,
    weight: u64,
    /// By how many requests `entry.main_key` leads all other keys together (Boyer and Moore's majority vote).
    lead: u64,
}

#[derive(Debug, Default)]
struct Table(Vec<Row>);

impl Table {
    fn record(&mut self, name: Name<'_>, usage: Usage) {
        let place = match self.0.iter().position(|row| row.entry.kind == name.kind && row.entry.name == name.text) {
            // Busy names move to the front, where the search finds them at once.
            Some(place @ 1..) => {
                self.0.swap(place, place - 1);
                place - 1
            }
            Some(first) => first,
            None => self.admit(name),
        };
        let Row { entry, weight, lead } = &mut self.0[place];
        entry.usage.add(usage);
        *weight += usage.weight();
        if entry.main_key == name.key {
            *lead += 1;
        } else if *lead == 0 {
            name.key.clone_into(&mut entry.main_key);
            *lead = 1;
        } else {
            *lead -= 1;
        }
    }

    fn admit(&mut self, Name { kind, text, .. }: Name<'_>) -> usize {
        let entry = NamedUsage { kind, name: text.to_owned(), main_key: String::new(), usage: Usage::default() };
        match (0..self.0.len()).min_by_key(|place| self.0[*place].weight).filter(|_| self.0.len() >= ROWS_MAX) {
            Some(lightest) => {
                self.0[lightest] = Row { entry, weight: self.0[lightest].weight, lead: 0 };
                lightest
            }
            None => {
                self.0.push(Row { entry, weight: 0, lead: 0 });
                self.0.len() - 1
            }
        }
    }
}

#[derive(Debug, Default)]
struct Period {
    start: Instant,
    total: Usage,
    tables: [Table; 3],
}

/// A name with open watches. Each watch holds one reference.
type WatchedName = Arc<(NameKind, String)>;

/// Counts a blocking query as open until it is dropped.
#[derive(Debug)]
pub struct OpenWatch {
    _names: [WatchedName; 3],
    _total: Arc<()>,
}

/// The recent load of one agent.
#[derive(Debug, Default)]
pub struct LoadSummary {
    previous: Period,
    current: Period,
    watched: [Vec<WatchedName>; 3],
    open_watches: Arc<()>,
}

/// The result of [`LoadSummary::read`].
#[derive(Debug)]
pub struct RecentLoad {
    /// The time that the figures cover.
    pub duration: Duration,
    /// The load of all requests.
    pub total: Usage,
    /// The busiest names, heaviest first.
    pub names: Vec<NamedUsage>,
}

impl LoadSummary {
    /// Counts a finished request.
    pub fn record(&mut self, names: RequestNames<'_>, usage: Usage) {
        self.current.total.add(usage);
        self.current.tables.iter_mut().zip(names).for_each(|(table, name)| table.record(name, usage));
    }

    /// Counts a blocking query.
    pub fn open_watch(&mut self, names: RequestNames<'_>) -> OpenWatch {
        let find_or_admit = |table: usize| {
            let watched = &mut self.watched[table];
            let Name { kind, text, .. } = names[table];
            if let Some(known) = watched.iter().find(|known| known.0 == kind && known.1 == text) {
                return Arc::clone(known);
            }
            if watched.len() >= ROWS_MAX {
                watched.remove((0..ROWS_MAX).min_by_key(|place| Arc::strong_count(&watched[*place])).unwrap_or(0));
            }
            let name = Arc::new((kind, text.to_owned()));
            watched.push(Arc::clone(&name));
            name
        };
        OpenWatch { _names: std::array::from_fn(find_or_admit), _total: Arc::clone(&self.open_watches) }
    }

    /// Begins a new period if one is due. Call this about once a minute.
    pub fn advance(&mut self, now: Instant) {
        if now.saturating_since(self.current.start) >= PERIOD {
            self.previous = std::mem::replace(&mut self.current, Period { start: now, ..Period::default() });
        }
    }

    /// Returns the load of the last minutes.
    pub fn read(&self, now: Instant) -> RecentLoad {
        let watches = |references: usize| Usage { watches: references as u64 - 1, ..Usage::default() };
        let rows = [&self.current, &self.previous].into_iter().flat_map(|period| &period.tables).flat_map(|it| &it.0);
        let counted = rows.map(|Row { entry, lead, .. }| {
            let main_key = if 2 * lead > entry.usage.requests { entry.main_key.clone() } else { String::new() };
            NamedUsage { main_key, ..entry.clone() }
        });
        let watched = self.watched.iter().flatten().filter(|name| Arc::strong_count(name) > 1).map(|name| NamedUsage {
            kind: name.0,
            name: name.1.clone(),
            main_key: String::new(),
            usage: watches(Arc::strong_count(name)),
        });
        let mut names: Vec<NamedUsage> = Vec::new();
        for entry in counted.chain(watched) {
            match names.iter_mut().find(|known| known.kind == entry.kind && known.name == entry.name) {
                Some(known) => known.usage.add(entry.usage),
                None => names.push(entry),
            }
        }
        names.compact_sort_by_key(|entry| std::cmp::Reverse(entry.usage.weight()));
        let mut total = watches(Arc::strong_count(&self.open_watches));
        [self.current.total, self.previous.total].into_iter().for_each(|usage| total.add(usage));
        RecentLoad { duration: now.saturating_since(self.previous.start), total, names }
    }
}

/// The response of `/v1/agent/top`. Each list has the heaviest row first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TopReport {
    /// The agent's node name.
    pub node: String,
    /// The time that the figures cover.
    pub seconds: f64,
    /// The load of all requests.
    pub total: Usage,
    /// By accessor ID. The detail is the token's description.
    pub tokens: Vec<TopRow>,
    /// By the node that received the request. The detail is the client's address there.
    pub callers: Vec<TopRow>,
    /// By the first segment of the key. The detail is the key of most requests.
    pub keys: Vec<TopRow>,
    /// By service.
    pub services: Vec<TopRow>,
    /// By the pattern of each other route.
    pub routes: Vec<TopRow>,
}

/// One row of a [`TopReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TopRow {
    /// The name.
    pub name: String,
    /// More about it; may be empty.
    pub detail: String,
    /// The load.
    #[serde(flatten)]
    pub usage: Usage,
}

#[cfg(test)]
mod tests {
    use super::*;

    const READ: Usage = Usage { requests: 1, writes: 0, bytes_in: 0, bytes_out: 10, watches: 0 };

    fn names<'a>(token: &'a str, key: &'a str) -> RequestNames<'a> {
        [Name::new(NameKind::Token, token), Name::new(NameKind::Node(None), "n1"), Name::new(NameKind::KeyPrefix, key)]
    }

    fn first_of(load: &RecentLoad, kind: NameKind) -> &NamedUsage {
        load.names.iter().find(|entry| entry.kind == kind).unwrap()
    }

    #[test]
    fn a_busy_caller_is_found_among_endless_others_in_bounded_memory() {
        let mut summary = LoadSummary::default();
        for number in 0..10_000 {
            let other = number.to_string();
            summary.record(if number % 20 == 19 { names("busy", "app/state") } else { names(&other, &other) }, READ);
        }
        let load = summary.read(Instant::START);
        let token = first_of(&load, NameKind::Token);
        let key = first_of(&load, NameKind::KeyPrefix);
        assert_eq!((&*token.name, token.usage.requests, load.total.requests), ("busy", 500, 10_000));
        assert_eq!((&*key.name, &*key.main_key), ("app/", "app/state"));
        assert_eq!(load.names.len(), 2 * ROWS_MAX + 1);
    }

    #[test]
    fn no_key_is_named_unless_it_has_most_requests() {
        let mut summary = LoadSummary::default();
        (0..99).for_each(|number| summary.record(names("a", &format!("app/{}", number % 3)), READ));
        assert_eq!(first_of(&summary.read(Instant::START), NameKind::KeyPrefix).main_key, "");
    }

    #[test]
    fn requests_are_forgotten_after_two_periods_but_open_watches_are_not() {
        let mut summary = LoadSummary::default();
        summary.record(names("old", "a"), READ);
        let watches = [0, 1].map(|_| summary.open_watch(names("watcher", "b")));
        let mut total_after = |periods| {
            summary.advance(Instant::START + PERIOD * periods);
            let load = summary.read(Instant::START + PERIOD * periods);
            (load.total.requests, load.total.watches, first_of(&load, NameKind::Token).usage.watches)
        };
        assert_eq!([total_after(1), total_after(2)], [(1, 2, 2), (0, 2, 2)]);
        drop(watches);
        assert_eq!(summary.read(Instant::START).names, []);
    }
}
