//! The `site traffic` command.

use std::cmp::Reverse;

use agent_api::site::{SiteDetails, format_megabytes};
use agent_compat::sort::CompactSort;

use crate::client::Call;
use crate::command::{Failure, Invocation};
use crate::resource::{print_in_selected_format, request_json};
use crate::table::format_columns;

pub(super) fn list_traffic(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let mut sites: Vec<SiteDetails> = request_json(run, "listing sites", Call::get("/v1/sites"))?;
    sites.retain(|site| site.device.is_some());
    sites.compact_sort_by_key(|site| Reverse(site.bytes_this_month));
    let header = ["Site", "Status", "Transport", "Keepalive", "This month"].map(String::from).to_vec();
    print_in_selected_format(run, &sites, |sites| {
        format_columns(&[header].into_iter().chain(sites.iter().map(traffic_table_row)).collect::<Vec<_>>())
    })
}

fn traffic_table_row(site: &SiteDetails) -> Vec<String> {
    let cells = [
        Some(site.name.clone()),
        Some(site.status.name().to_owned()),
        site.transport.clone(),
        site.keep_alive_seconds.map(|seconds| format!("{seconds}s")),
        site.bytes_this_month.map(format_megabytes),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).to_vec()
}
