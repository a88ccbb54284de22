//! Go's formats as Consul uses them: durations, flags, HCL, numbers and times. No I/O.

pub mod cidr;
pub mod duration;
pub mod go;
pub mod goflag;
pub mod hcl;
pub mod text;
pub mod time;
