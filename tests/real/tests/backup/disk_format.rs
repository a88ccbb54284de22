//! A restore keeps the way back to the previous version open.

use rand::Rng;

use super::named_hosts::Lab;
use crate::authorization::api::eventually;

fn disk_format(lab: &Lab, name: &str) -> u8 {
    std::fs::read(lab.path(&format!("{name}/raft/manifest-a"))).expect("a server has a manifest")[0]
}

#[test]
fn a_cluster_has_the_disk_format_of_0_11_before_and_after_a_restore() {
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

    eventually("format 6", || disk_format(&lab, "new") == 6);
    for file in ["small.snap", "large.snap"] {
        lab.run(&new, &format!("snapshot restore {file}"));
        assert_eq!(disk_format(&lab, "new"), 6, "{file}");
    }
}
