//! `site rejected`: lists the devices that an administrator can admit only by their fingerprint.

use agent_api::site::{RejectedDeviceList, RejectedDeviceView};

use crate::client::Call;
use crate::command::{Failure, Invocation};
use crate::resource::{print_in_selected_format, request_json};
use crate::table::format_columns;

const PATH: &str = "/v1/sites/rejected";

pub(super) fn list(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let list: RejectedDeviceList = request_json(run, "listing the rejected devices", Call::get(PATH))?;
    if list.incomplete {
        run.eprint_line("Warning: a hub server did not respond, so devices may be missing.");
    }
    print_in_selected_format(run, &list, |list| {
        format_table(&list.devices).unwrap_or_else(|| "No rejected devices".to_owned())
    })
}

/// Reads the rejected devices of one site.
pub(super) fn of_site(run: &Invocation, site: &str) -> Result<Vec<RejectedDeviceView>, Failure> {
    let call = Call::get(PATH).with("site", site);
    Ok(request_json::<RejectedDeviceList>(run, "listing the rejected devices", call)?.devices)
}

pub(super) fn format_table(devices: &[RejectedDeviceView]) -> Option<String> {
    let header = ["Rejected device", "Site", "Node", "Role", "Address", "Seen", "Reason"].map(String::from).to_vec();
    let rows = devices
        .iter()
        .cloned()
        .map(|it| vec![it.fingerprint, it.site, it.node, it.role, it.address, it.seen, it.reason]);
    let table = format_columns(&[header].into_iter().chain(rows).collect::<Vec<_>>());
    let advice = "Any device can claim a name. To admit one that you recognize, pass its whole -fingerprint to\n\
                  `lictor site approve` or `lictor site replace`.";
    (!devices.is_empty()).then(|| format!("{}\n{advice}", table.trim_end()))
}
