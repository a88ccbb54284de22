//! `snapshot inspect` and `snapshot decode`: read a snapshot file without an agent.

use std::collections::BTreeMap;

use agent_api::snapshot::archive;
use agent_compat::sort::CompactSort;
use agent_core::state::inspect::{SnapshotRecord, for_each_record};
use agent_http::message::json::encode;
use serde_json::{Value, json};

use super::{file_argument, open};
use crate::command::{Failure, Invocation, json_field_text};
use crate::progress::Progress;
use crate::table;

const META_FIELDS: [&str; 5] = ["ID", "Size", "Index", "Term", "Version"];

/// The number of records and their size in bytes, for each record type or for each key prefix.
#[derive(Default)]
struct RecordTotals(BTreeMap<String, (u64, u64)>);

impl RecordTotals {
    fn add(&mut self, name: String, bytes: u64) {
        let (count, sum) = self.0.entry(name).or_default();
        (*count, *sum) = (*count + 1, *sum + bytes);
    }

    fn bytes(&self) -> u64 {
        self.0.values().map(|(_, sum)| sum).sum()
    }

    fn largest_first(&self) -> Vec<(&String, &(u64, u64))> {
        let mut rows: Vec<_> = self.0.iter().collect();
        rows.compact_sort_by_key(|(_, (_, sum))| std::cmp::Reverse(*sum));
        rows
    }

    fn to_json(&self) -> Value {
        let rows = self.largest_first().into_iter();
        rows.map(|(name, (count, sum))| json!({"Name": name, "Count": count, "Sum": sum})).collect()
    }

    fn format_table(&self, title: &str) -> String {
        let row = |name: &str, count: String, size: String| vec![name.to_owned(), count, size];
        let mut rows = vec![row(title, "Count".to_owned(), "Size".to_owned())];
        let largest = self.largest_first().into_iter();
        rows.extend(largest.map(|(name, (count, sum))| row(name, count.to_string(), format!("{sum}B"))));
        rows.push(row("Total", String::new(), format!("{}B", self.bytes())));
        table::format_columns(&rows)
    }
}

/// Verifies the archive, and returns its metadata and whether lictor saved it.
fn verify_and_read_metadata(path: &str) -> Result<(Value, bool), Failure> {
    let file = open(path)?;
    let (progress, _line) = Progress::start_drawing();
    let archive = archive::scan(progress.track_file_read("Verifying", &file), |_, _| ());
    let archive = archive.map_err(|error| Failure::new(format!("Error verifying snapshot: {error}")))?;
    let is_ours = archive.is_ours();
    Ok((archive.meta, is_ours))
}

fn read_records(path: &str, each: impl FnMut(&SnapshotRecord)) -> Result<(), Failure> {
    let archive = archive::scan(open(path)?, |mut state, _| for_each_record(&mut state, each));
    let count = archive.and_then(|archive| archive.state.map_err(|error| error.to_string()));
    count.map(drop).map_err(|error| Failure::new(format!("Error decoding snapshot: {error}")))
}

fn saved_by_consul_error() -> Failure {
    Failure::new(
        "Error decoding snapshot: Consul saved this snapshot; use `lictor import-consul -dry-run` to see its content",
    )
}

pub(super) fn inspect(run: &mut Invocation) -> Result<(), Failure> {
    let path = file_argument(run)?;
    let is_json = run.wants_json()?;
    let has_details = run.flags.bool("kvdetails");
    if !has_details && (run.flags.is_set("kvdepth") || run.flags.is_set("kvfilter")) {
        return Err(Failure::new("-kvdepth and -kvfilter require -kvdetails"));
    }
    let (meta, is_ours) = verify_and_read_metadata(&path)?;
    if has_details && !is_ours {
        return Err(saved_by_consul_error());
    }
    let (types, keys) = if is_ours && (is_json || has_details) {
        totals_by_type_and_key_prefix(run, &path)?
    } else {
        Default::default()
    };
    if is_json {
        let meta: BTreeMap<_, _> = META_FIELDS.iter().map(|field| (field, &meta[field])).collect();
        let report = json!({
            "Meta": meta, "Stats": types.to_json(), "TotalSize": types.bytes(),
            "StatsKV": keys.to_json(), "TotalSizeKV": keys.bytes(),
        });
        run.print_escaped(&encode(&report, true));
        return Ok(());
    }
    run.print_line(&table::format_pairs(&META_FIELDS.map(|field| (field.to_owned(), json_field_text(&meta, field)))));
    run.print_line("");
    if has_details {
        run.print_line(&format!("{}\n\n{}", types.format_table("Type"), keys.format_table("Key Name")));
    }
    Ok(())
}

/// Returns the totals by record type and the totals by key prefix. The latter are computed only with `-kvdetails`.
fn totals_by_type_and_key_prefix(run: &Invocation, path: &str) -> Result<(RecordTotals, RecordTotals), Failure> {
    let depth = if run.flags.is_set("kvdepth") { run.flags.uint("kvdepth").max(1) } else { 2 };
    let depth = usize::try_from(depth).unwrap_or(usize::MAX);
    let has_details = run.flags.bool("kvdetails");
    let prefix = run.flags.last("kvfilter").unwrap_or_default();
    let mut types = RecordTotals::default();
    let mut keys = RecordTotals::default();
    read_records(path, |record| {
        types.add(record.type_name(), record.size_bytes());
        if let Some(key) = record.key().filter(|key| has_details && key.starts_with(prefix)) {
            keys.add(key.split('/').take(depth).collect::<Vec<_>>().join("/"), record.size_bytes());
        }
    })?;
    Ok((types, keys))
}

pub(super) fn decode(run: &mut Invocation) -> Result<(), Failure> {
    // Both formats are JSON.
    run.wants_json()?;
    let path = file_argument(run)?;
    let (meta, is_ours) = verify_and_read_metadata(&path)?;
    if !is_ours {
        return Err(saved_by_consul_error());
    }
    run.print_line(&json!({"Type": "SnapshotHeader", "Data": meta}).to_string());
    read_records(&path, |record| {
        if let Some(data) = record.data() {
            run.print_line(&json!({"Type": record.type_name(), "Data": data}).to_string());
        }
    })
}
