//! A check that uses the additions of version 1.3. It prints its granted files, with reads that do not block.

wit_bindgen::generate!({
    inline: "package lictor:test; world extended {
        include lictor:plugin/health-check@1.3.0;
        include lictor:plugin/extensions@1.3.0;
        export lictor:plugin/wanted-grants@1.3.0;
    }",
    path: "../../../wit",
    world: "lictor:test/extended",
    generate_all,
});

use exports::lictor::plugin::{about, check, wanted_grants};
use wasip2::filesystem::preopens;
use wasip2::filesystem::types::{DescriptorFlags, OpenFlags, PathFlags};

struct Extended;

impl about::Guest for Extended {
    fn describe() -> about::Description {
        about::Description {
            name: "extended".into(),
            version: "1.0.0".into(),
            summary: "Reads the uptime.".into(),
            config_schema: String::new(),
            wants: about::Wants { network: vec![], urls: vec![], directories: vec![], environment: vec![] },
        }
    }
}

impl wanted_grants::Guest for Extended {
    fn wanted() -> Vec<wanted_grants::Want> {
        let wants = [("files", "/run/alarm"), ("serial", "/dev/ttyUSB0"), ("icmp", "the router"), ("later", "a")];
        wants.map(|(key, text)| wanted_grants::Want { key: key.into(), text: text.into() }).into()
    }
}

impl check::Guest for Extended {
    fn run(_: String) -> check::Outcome {
        let mut output = lictor::plugin::machine::uptime().map_or_else(|_| String::new(), |_| "up".to_owned());
        for (file, _) in preopens::get_directories() {
            let file =
                file.open_at(PathFlags::empty(), ".", OpenFlags::empty(), DescriptorFlags::READ).expect("a file");
            let bytes = file.read_via_stream(0).expect("a stream").read(100).expect("a read");
            output += &String::from_utf8_lossy(&bytes);
        }
        check::Outcome { status: check::Status::Passing, output, metrics: vec![] }
    }
}

export!(Extended);
