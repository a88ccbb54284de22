//! A restore keeps the way back to the previous version open, unless the snapshot needs a newer disk format.

use rand::Rng;

use super::named_hosts::Lab;
use crate::authorization::api::eventually;

fn disk_format(lab: &Lab, name: &str) -> u8 {
    std::fs::read(lab.path(&format!("{name}/raft/manifest-a"))).expect("a server has a manifest")[0]
}

#[test]
fn a_restore_raises_the_disk_format_only_to_that_of_the_snapshot() {
    let mut lab = Lab::new();
    let old = lab.bootstrap("old", &[]);
    let new = lab.bootstrap("new", &[]);
    lab.run(&old, "snapshot save small.snap");
    // An archive of more than 1 MiB is restored in parts.
    let mut noise = vec![0; 400_000];
    for key in 0..3 {
        rand::rng().fill_bytes(&mut noise);
        assert_eq!(real::http::request(old.address, "PUT", &format!("/v1/kv/{key}"), &noise).status, 200);
    }
    lab.run(&old, "snapshot save large.snap");
    // The first chunk of a plugin file above 16 MiB raises the feature level.
    let chunk = format!("/v1/plugin/chunk/sha256:{}?offset=0&size={}", "0".repeat(64), 17 << 20);
    assert_eq!(real::http::request(old.address, "PUT", &chunk, &noise[..256 << 10]).status, 200);
    lab.run(&old, "snapshot save format-6.snap");

    for file in ["small.snap", "large.snap"] {
        lab.run(&new, &format!("snapshot restore {file}"));
        assert!(disk_format(&lab, "new") <= 5, "{file}");
    }

    lab.run(&new, "snapshot restore format-6.snap");
    eventually("format 6", || disk_format(&lab, "new") == 6);
}
