//! The input and output of a renderer plugin.

/// What is to be rendered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RenderRequest {
    /// The config as a JSON object; hold it against the plugin's schema first.
    pub config: String,
    /// The template's text; empty for renderers that need none.
    pub template: String,
    /// The node that renders.
    pub node: String,
    /// Its data centre.
    pub datacenter: String,
}

/// A file that a renderer made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// Relative to the destination, of plain segments (no `..`, no `.`, no empty one), at most 1,024 bytes; empty for the destination itself.
    pub path: String,
    /// What is in it.
    pub content: Vec<u8>,
}

/// One thing a renderer read: what must change for it to render again.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Read {
    /// The instances of a service.
    Instances {
        /// The service.
        service: String,
        /// With this tag, unless empty.
        tag: String,
        /// Those alone that pass.
        passing: bool,
        /// Empty: the agent's own.
        datacenter: String,
    },
    /// The names and tags of all services.
    Services {
        /// Empty: the agent's own.
        datacenter: String,
    },
    /// All nodes.
    Nodes {
        /// Empty: the agent's own.
        datacenter: String,
    },
    /// One key.
    Key {
        /// The key, whole.
        path: String,
        /// Empty: the agent's own.
        datacenter: String,
    },
    /// All keys with a prefix.
    Tree {
        /// How they begin.
        prefix: String,
        /// Empty: the agent's own.
        datacenter: String,
    },
}
