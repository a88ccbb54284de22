//! What confd does: template resources in TOML, keys from the agent, the environment or files, checks before a file is
//! replaced and commands after it.

mod keys;
mod process;
mod resource;
mod settings;

pub use process::{Confd, run};
pub use settings::{Settings, load};
