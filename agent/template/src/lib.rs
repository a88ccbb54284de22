//! Files that are rendered from templates, as consul-template does it.
//!
//! ```text
//!  confd/        the same for confd's templates
//!  block.rs      the keys of a configuration block, taken out one by one
//!  exec.rs       the programs that it names
//!  consul.rs     how the agent is reached
//!  folder.rs     all files below a folder
//!  settings.rs   consul-template's configuration, from files and flags
//!  machine.rs    what functions ask of this machine
//!  follow.rs     asks for what templates read, again and again
//!  own_agent.rs  the same of the agent that this is a part of
//!  by_plugin.rs  files that a renderer plugin makes; catalog.rs is what it reads
//!  product.rs    what a template has made, staged beside the files that are there
//!  output.rs     what has been rendered becomes files, and commands run
//!  group.rs      templates whose files are replaced together, and the turns of agents
//!  switch.rs     replaces several files together
//!  files.rs      writes files in one step
//!  program.rs    commands after a change, and the program that is supervised
//!  session.rs    the loop that ties these to the rules in `agent_render`
//! ```

mod block;
mod by_plugin;
pub mod confd;
mod consul;
mod exec;
mod files;
mod folder;
mod follow;
mod group;
mod machine;
mod output;
mod product;
mod program;
mod session;
pub mod settings;
mod switch;

pub use by_plugin::{Made, PluginRenderer, PluginTemplate};
pub use follow::Ask;
pub use machine::Machine;
pub use program::run_line;
pub use session::{Ended, Order, Renderers, Session};
pub use settings::Settings;
