//! confd compatibility: template resources in TOML, the `consul`, `env` and `file` backends, and the check and reload
//! commands.

mod keys;
mod process;
mod resource;
mod settings;

pub use process::{Confd, run};
pub use settings::{Settings, load};
