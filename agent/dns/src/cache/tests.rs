//! Checks that cached answers match uncached answers.

use std::collections::BTreeSet;

use agent_query_rules::dns::Record;
use real::cases;
use real::cases::dns::{encode_question, format_reply};

use super::super::respond::{Transport, respond};
use super::super::tests::{TestCatalog, load_dns_config};
use super::*;

/// A test catalog that answers UDP queries from the cache whenever possible.
#[derive(Default)]
struct CatalogWithCache {
    world: TestCatalog,
    cache: Option<Cache>,
    config: Arc<DnsConfig>,
    seed: u64,
    unix_s: u32,
    /// How many answers came from the cache.
    hits: usize,
}

impl CatalogWithCache {
    fn with_config(config: DnsConfig) -> Self {
        CatalogWithCache {
            world: TestCatalog { config: config.clone(), ..TestCatalog::default() },
            config: config.into(),
            ..CatalogWithCache::default()
        }
    }

    /// Registers `count` instances of `web`, each on its own node with metadata and a check.
    fn with_instances(count: usize) -> Self {
        let mut cached = CatalogWithCache::default();
        (0..count).for_each(|number| cached.register_web_instance(number, "passing"));
        cached
    }

    fn register_web_instance(&mut self, number: usize, status: &str) {
        self.world.register(&format!(
            r#"{{"Node":"n{number:02}","Address":"10.1.0.{number}","NodeMeta":{{"a":"b","c":"d"}},
            "Service":{{"Service":"web","Port":80}},"Check":{{"CheckID":"c","Status":"{status}","ServiceID":"web"}}}}"#
        ));
    }

    fn reply(&mut self, packet: &[u8]) -> Vec<u8> {
        let nothing = BTreeMap::<String, Vec<Record>>::new();
        let mut reply = Vec::new();
        self.seed += 1;
        let view = AnswerInputs { seed: self.seed, unix_s: self.unix_s, ..self.world.dns_view(&nothing) };
        let cache = self.cache.get_or_insert_with(Cache::new);
        if cache.answer(&view, &self.config, None, packet, &mut reply) {
            self.hits += 1;
        } else {
            respond(view, packet, Transport::Udp, &mut reply);
        }
        reply
    }

    fn ask(&mut self, question: &str) -> Vec<String> {
        format_reply(&self.reply(&encode_question(question)), false)
    }
}

impl cases::dns::DnsTarget for CatalogWithCache {
    fn register(&mut self, json: &str) {
        self.world.register(json);
    }

    fn ask(&mut self, packet: &[u8], tcp: bool) -> Vec<u8> {
        if tcp {
            return cases::dns::DnsTarget::ask(&mut self.world, packet, tcp);
        }
        self.reply(packet);
        self.reply(packet)
    }
}

#[test]
fn cached_answers_match_those_recorded_from_consul() {
    let mut hits = 0;
    for file in cases::case_files("dns", "txt") {
        let case = std::fs::read_to_string(&file).expect("the case is readable");
        let mut cached = CatalogWithCache::with_config(
            cases::dns::required_dns_config(&case).map(load_dns_config).unwrap_or_default(),
        );
        let answered = cases::dns::replay_and_record_answers(&case, &mut cached);
        let differences = cases::dns::differences(&case, &answered);
        assert!(differences.is_empty(), "{}:\n{differences}", file.display());
        hits += cached.hits;
    }
    assert!(hits > 50, "only {hits} answers came from the cache");
}

#[test]
fn an_instance_that_turns_critical_is_dropped_from_answers() {
    let mut cached = CatalogWithCache::with_instances(2);
    assert_eq!(cached.ask("web.service.consul A").len(), 3);
    cached.register_web_instance(0, "critical");
    assert_eq!(cached.ask("web.service.consul A"), ["NOERROR aa", "answer web.service.consul. 0 A 10.1.0.1"]);
    cached.register_web_instance(1, "critical");
    assert_eq!(cached.ask("web.service.consul A")[0], "NXDOMAIN aa");
}

#[test]
fn a_policy_change_clears_the_cache() {
    let mut cached = CatalogWithCache::with_instances(1);
    cached.ask("web.service.consul A");
    cached.world.config.service_ttl_s = [("*".to_owned(), 30)].into();
    cached.config = Arc::new(cached.world.config.clone());
    assert_eq!(cached.ask("web.service.consul A")[1], "answer web.service.consul. 30 A 10.1.0.0");
}

#[test]
fn a_cached_empty_answer_updates_its_soa_serial_when_the_time_changes() {
    let mut cached = CatalogWithCache::with_instances(1);
    let question = encode_question("web.service.consul AAAA");
    let replies = [7, 7, 8].map(|unix_s| {
        cached.unix_s = unix_s;
        cached.reply(&question)
    });
    assert_eq!(cached.hits, 3);
    assert!(replies[0] == replies[1] && replies[1] != replies[2]);
}

#[test]
fn a_cached_answer_echoes_the_request_id_and_letter_case() {
    let mut cached = CatalogWithCache::with_instances(1);
    cached.reply(&encode_question("web.service.consul A"));
    let mut question = encode_question("wEB.service.consul A");
    question[..2].copy_from_slice(&[0xab, 0xcd]);
    let reply = cached.reply(&question);
    assert_eq!((&reply[..2], &reply[12..question.len()]), (&question[..2], &question[12..]));
    assert_eq!((cached.hits, cached.cache.map(|cache| cache.kept.len())), (2, Some(1)));
}

#[test]
fn cached_and_uncached_answers_have_the_same_size_limits() {
    let mut cached = CatalogWithCache::with_instances(50);
    cached.world.config.enable_truncate = true;
    cached.config = Arc::new(cached.world.config.clone());
    let shape = |reply: &[u8]| (reply[2..12].to_vec(), reply.len());
    for kind in ["A", "AAAA", "SRV"] {
        for edns in ["", " edns=512", " edns=700", " edns=1232", " edns=4096"] {
            let question = encode_question(&format!("web.service.consul {kind}{edns}"));
            let mut anew = Vec::new();
            respond(cached.world.dns_view(&BTreeMap::new()), &question, Transport::Udp, &mut anew);
            for _ in 0..3 {
                let kept = cached.reply(&question);
                assert_eq!(shape(&kept), shape(&anew), "{kind}{edns}");
                format_reply(&kept, false);
            }
        }
    }
    assert_eq!(cached.hits, 45);
}

#[test]
fn shuffling_eventually_returns_every_instance() {
    let mut cached = CatalogWithCache::with_instances(20);
    let seen: BTreeSet<String> = (0..100).flat_map(|_| cached.ask("web.service.consul SRV")).collect();
    assert_eq!(seen.len(), 1 + 20 + 20, "the header, an answer and an address for each");
}

#[test]
fn an_answer_for_a_large_service_is_a_random_subset_that_fits_the_size_limit() {
    let mut cached = CatalogWithCache::with_instances(200);
    cached.world.config.enable_truncate = true;
    cached.config = Arc::new(cached.world.config.clone());
    cached.register_web_instance(7, "critical");
    let mut seen = BTreeSet::new();
    for _ in 0..1500 {
        let lines = cached.ask("web.service.consul A");
        assert!(lines[0].contains("tc") && BTreeSet::from_iter(&lines[1..]).len() == 3, "{lines:?}");
        seen.extend(lines.into_iter().skip(1));
    }
    assert_eq!((seen.len(), cached.hits), (199, 0));
    assert!(!seen.contains("answer web.service.consul. 0 A 10.1.0.7"));
    let whole = cached.ask("web.service.consul A edns=4096");
    assert_eq!(whole.iter().filter(|line| line.starts_with("answer")).count(), 199);
    assert!(!whole[0].contains("tc"));

    // The A answer above was too large to cache. The AAAA answer for the same service is empty, so it can be cached.
    // Even an empty answer is worth caching, because the agent must scan all instances to build it.
    cached.ask("web.service.consul AAAA");
    assert_eq!(cached.hits, 1);
    (100..200).for_each(|number| cached.register_web_instance(number, "critical"));
    cached.ask("web.service.consul A");
    assert_eq!(cached.hits, 2);
}

#[test]
fn the_cache_stays_within_its_size_limit() {
    let mut cached = CatalogWithCache::default();
    for number in 0..20 {
        let tags: Vec<String> = (0..500).map(|tag| format!("\"t{tag}\"")).collect();
        cached.world.register(&format!(
            r#"{{"Node":"n","Address":"10.1.0.1","Service":{{"Service":"web{number}","Tags":[{}],"Port":80}}}}"#,
            tags.join(",")
        ));
        (0..500).for_each(|tag| drop(cached.ask(&format!("t{tag}.web{number}.service.consul A"))));
    }
    let cache = cached.cache.expect("it was used");
    let held: usize = cache.kept.iter().map(|(key, kept)| key.len() + kept.size_bytes()).sum();
    assert_eq!((held, cached.hits), (cache.size_bytes, 10_000));
    assert!(held <= CACHE_BYTES_MAX && held > 0);
}
