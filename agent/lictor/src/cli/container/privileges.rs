//! Switches from `root` to the image's user.

use std::io;

use rustix::process::{Gid, Uid, getgroups};
use rustix::thread::{self, CapabilitySet, CapabilitySets};

use super::{IMAGE_GID, IMAGE_UID};

/// Switches the calling thread to the image's user. Other threads keep their user, so the caller must then `exec` a
/// program, which terminates those threads.
///
/// Groups from `--group-add` are kept, because they grant access to sockets and devices. Group 0 is dropped, because
/// container engines add it for `root`. With `keeps_low_ports`, the program can bind ports below 1024, provided that
/// the container has the `NET_BIND_SERVICE` capability.
pub(super) fn switch_to_image_user(keeps_low_ports: bool) -> io::Result<()> {
    let user = Uid::from_raw(IMAGE_UID);
    let group = Gid::from_raw(IMAGE_GID);
    let low_ports = CapabilitySet::NET_BIND_SERVICE;
    let keeps_low_ports = keeps_low_ports && thread::capabilities(None)?.permitted.contains(low_ports);
    let added: Vec<Gid> = getgroups()?.into_iter().filter(|group| !group.is_root()).collect();
    thread::set_keep_capabilities(keeps_low_ports)?;
    thread::set_thread_groups(&added)?;
    thread::set_thread_res_gid(group, group, group)?;
    thread::set_thread_res_uid(user, user, user)?;
    if keeps_low_ports {
        let only_low_ports = CapabilitySets { effective: low_ports, permitted: low_ports, inheritable: low_ports };
        thread::set_capabilities(None, only_low_ports)?;
        // Make the capability ambient, because only ambient capabilities survive an `exec` of a file without file
        // capabilities.
        thread::configure_capability_in_ambient_set(low_ports, true)?;
    }
    Ok(())
}
