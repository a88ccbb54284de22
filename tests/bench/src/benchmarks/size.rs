//! Measures the file size of the aarch64 `edge` binary without running it.

use std::{fs, io};

use crate::options::{Options, SystemKind};
use crate::report::{Figure, Metric};

/// The label of this benchmark's line in the report.
pub const ARM_EDGE_BINARY_LABEL: &str = "aarch64 edge binary";
/// The size of a file.
pub const FILE_SIZE: Metric = Metric { name: "size", unit: "MB" };

/// Reads the size of the binary.
pub fn measure_binary_size(options: &Options, _: SystemKind) -> io::Result<Vec<Figure>> {
    let value = fs::metadata(&options.lictor)?.len() as f64 / 1e6;
    Ok(vec![Figure { line: ARM_EDGE_BINARY_LABEL, metric: FILE_SIZE, value }])
}
