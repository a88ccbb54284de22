//! Go's formats as Consul uses them. This crate performs no I/O and depends on no other crate of the agent.
//!
//! Consul's configuration files, clients and scripts depend on how Go parses and prints values, including Go's error
//! messages. Do not reword those messages: the recorded cases in `tests/cases` check their exact text.
//!
//! | Module | Contents |
//! |---|---|
//! | [`go`] | Numbers, quoting, URLs, times, regular expressions and JSON errors |
//! | [`duration`], [`cidr`] | Durations such as `1h30m`, and address ranges |
//! | [`hcl`], [`goflag`] | HCL 1 and Go's flags; `hcl-rs` and `clap` reject syntax that Consul accepts |
//! | [`fnv`] | The hash for values that must never change |
//! | [`host_port`] | The host and the port of an address |
//! | [`http1`] | The malformed HTTP/1 responses of embedded devices, for checks, plugins and proxies |
//! | [`json`] | Typed decoding of user-written JSON, with errors that name the field |
//! | [`sort`] | Stable sorts that keep the binary small |
//! | [`spelling`] | Suggestions for mistyped settings, commands and flags |
//! | [`text`] | The only decoder of user-written text (UTF-8 and UTF-16); KV values stay bytes |
//! | [`time`] | The monotonic time type that state machines take as input |
//! | [`url`] | The parts of a URL as they were written; the `url` crate would normalize or reject them |

pub mod cidr;
pub mod duration;
pub mod fnv;
pub mod go;
pub mod goflag;
pub mod hcl;
pub mod host_port;
pub mod http1;
pub mod json;
pub mod sort;
pub mod spelling;
pub mod text;
pub mod time;
pub mod url;
