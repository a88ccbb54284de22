//! A discoverer that returns the services in a JSON file, without validating them. It fails if the file is unreadable.

wit_bindgen::generate!({ path: "../../../wit", world: "service-discoverer" });

use exports::lictor::plugin::{about, discoverer};
use serde_json::Value;

struct InventoryDiscoverer;

impl about::Guest for InventoryDiscoverer {
    fn describe() -> about::Description {
        about::Description {
            name: "inventory".into(),
            version: "1.0.0".into(),
            summary: "Returns the services in a file.".into(),
            config_schema: r#"{"type": "object", "required": ["file"]}"#.into(),
            wants: about::Wants { network: vec![], urls: vec![], directories: vec![], environment: vec![] },
        }
    }
}

impl discoverer::Guest for InventoryDiscoverer {
    fn discover(config: String) -> Result<Vec<discoverer::Service>, String> {
        let config: Value = serde_json::from_str(&config).map_err(|error| error.to_string())?;
        let file = std::fs::read(config["file"].as_str().unwrap_or_default()).map_err(|_| "no inventory file")?;
        let rows: Vec<(String, String, String, u16)> =
            serde_json::from_slice(&file).map_err(|error| error.to_string())?;
        let service =
            |(id, name, address, port)| discoverer::Service { id, name, address, port, tags: vec![], meta: vec![] };
        Ok(rows.into_iter().map(service).collect())
    }
}

export!(InventoryDiscoverer);
