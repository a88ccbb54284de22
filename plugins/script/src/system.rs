//! The `system` object of scripts.

use std::time::Duration;

use lictor_plugin::Result;
use lictor_plugin::system::{self, CpuUsage, LoadAverage, Mount, Process};
use rquickjs::Object;
use serde_json::{Value, json};

use crate::call::{Call, define_function, define_namespace};

type Reading = fn(&Call<'_>) -> Result<Value>;

const READINGS: [(&str, Reading); 8] = [
    ("uptime", |_| Ok(system::uptime()?.as_secs_f64().into())),
    ("cpu", cpu),
    ("memory", memory),
    ("load", load),
    ("disk", disk),
    ("mounts", mounts),
    ("processes", |call| select_processes(call, system::processes()?)),
    ("zombies", |call| select_processes(call, system::zombies()?)),
];

/// Defines `system`.
pub fn define_functions(globals: &Object<'_>) -> Result<()> {
    let namespace = define_namespace(globals, "system")?;
    for (name, read) in READINGS {
        define_function(&namespace, name, move |call| Ok(call.js.json_parse(read(call)?.to_string())?))?;
    }
    Ok(())
}

fn cpu(call: &Call<'_>) -> Result<Value> {
    let seconds = call.argument(0, "the seconds");
    let period = if seconds.is_undefined() { Duration::from_secs(1) } else { seconds.seconds()? };
    let CpuUsage { used_percent, iowait_percent, steal_percent } = system::cpu_usage(period)?;
    Ok(json!({"used_percent": used_percent, "iowait_percent": iowait_percent, "steal_percent": steal_percent}))
}

fn memory(_: &Call<'_>) -> Result<Value> {
    let system::MemoryUsage { total, available, swap_total, swap_free } = system::memory()?;
    Ok(json!({"total": total, "available": available, "swap_total": swap_total, "swap_free": swap_free}))
}

fn load(_: &Call<'_>) -> Result<Value> {
    let LoadAverage { one, five, fifteen, cpus } = system::load()?;
    Ok(json!({"one": one, "five": five, "fifteen": fifteen, "cpus": cpus}))
}

fn disk(call: &Call<'_>) -> Result<Value> {
    let disk = system::disk(&call.argument(0, "the path").text()?)?;
    Ok(json!({
        "total": disk.total, "free": disk.free, "available": disk.available,
        "inodes_total": disk.inodes_total, "inodes_free": disk.inodes_free,
    }))
}

fn mounts(_: &Call<'_>) -> Result<Value> {
    let encode =
        |Mount { path, file_system, read_only }| json!({"path": path, "type": file_system, "read_only": read_only});
    Ok(system::mounts()?.into_iter().map(encode).collect())
}

fn select_processes(call: &Call<'_>, mut processes: Vec<Process>) -> Result<Value> {
    // An argument that is undefined is a mistyped setting, and must not select every process.
    if !call.arguments.is_empty() {
        let name = call.argument(0, "the name").text()?;
        processes.retain(|process| process.has_name(&name));
    }
    let encode =
        |Process { id, name, state, memory }| json!({"pid": id, "name": name, "state": state, "memory": memory});
    Ok(processes.into_iter().map(encode).collect())
}
