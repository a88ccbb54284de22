//! The input and output of a renderer plugin.

/// The input of a renderer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RenderRequest {
    /// The config as a JSON object. The caller must first validate it against the plugin's schema.
    pub config: String,
    /// The template's text; empty for renderers that need no template.
    pub template: String,
    /// The name of the rendering node.
    pub node: String,
    /// The node's datacenter.
    pub datacenter: String,
}

/// A file produced by a renderer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// The path relative to the template's destination path, or empty for the destination itself. At most 1,024 bytes,
    /// with no `..`, `.` or empty segments.
    pub path: String,
    /// The file's contents.
    pub content: Vec<u8>,
}

/// Data that a renderer depends on. A change to that data triggers a new render.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DataDependency {
    /// The instances of a service.
    Instances {
        /// The service.
        service: String,
        /// The tag to filter by; empty for no filter.
        tag: String,
        /// Whether to include only passing instances.
        passing: bool,
        /// The datacenter; empty for the local datacenter.
        datacenter: String,
    },
    /// The names and tags of all services.
    Services {
        /// The datacenter; empty for the local datacenter.
        datacenter: String,
    },
    /// All nodes.
    Nodes {
        /// The datacenter; empty for the local datacenter.
        datacenter: String,
    },
    /// One key.
    Key {
        /// The full path of the key in the KV store.
        path: String,
        /// The datacenter; empty for the local datacenter.
        datacenter: String,
    },
    /// All keys with a prefix.
    Tree {
        /// The key prefix.
        prefix: String,
        /// The datacenter; empty for the local datacenter.
        datacenter: String,
    },
}
