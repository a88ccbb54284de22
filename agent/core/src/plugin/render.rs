//! The input and output of a renderer plugin.

/// The input of a renderer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RenderRequest {
    /// The config as a JSON object. Validate it against the plugin's schema first.
    pub config: String,
    /// The template's text; empty for renderers that need none.
    pub template: String,
    /// The name of the rendering node.
    pub node: String,
    /// The node's datacenter.
    pub datacenter: String,
}

/// A file produced by a renderer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// The path relative to the destination, or empty for the destination itself. At most 1,024 bytes, with no `..`,
    /// `.` or empty segments.
    pub path: String,
    /// The file's contents.
    pub content: Vec<u8>,
}

/// A dependency of a renderer. A change to it triggers a new render.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Read {
    /// The instances of a service.
    Instances {
        /// The service.
        service: String,
        /// The tag to filter by, unless empty.
        tag: String,
        /// Whether to include only passing instances.
        passing: bool,
        /// The datacenter; empty for the local one.
        datacenter: String,
    },
    /// The names and tags of all services.
    Services {
        /// The datacenter; empty for the local one.
        datacenter: String,
    },
    /// All nodes.
    Nodes {
        /// The datacenter; empty for the local one.
        datacenter: String,
    },
    /// One key.
    Key {
        /// The full key.
        path: String,
        /// The datacenter; empty for the local one.
        datacenter: String,
    },
    /// All keys with a prefix.
    Tree {
        /// The key prefix.
        prefix: String,
        /// The datacenter; empty for the local one.
        datacenter: String,
    },
}
