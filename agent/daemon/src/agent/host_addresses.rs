//! Detects changes to the host's addresses while the agent runs.
//!
//! The kernel sends notifications, so nothing is polled. [`super::address`] handles a change.

use std::future::pending;
use std::io;
use std::os::unix::net::UnixDatagram as StdDatagram;
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};
use tokio::net::UnixDatagram;

/// The rtnetlink(7) multicast groups for IPv4 and IPv6 address changes.
const NETLINK_ADDRESS_GROUPS: u32 = 0x10 | 0x100;

/// The debounce delay. It is needed because a host that switches networks loses its old address before it gets a new
/// one.
const DEBOUNCE_DELAY: Duration = Duration::from_secs(1);

/// A subscription to changes of this host's addresses.
pub(super) struct HostAddressWatcher(Option<UnixDatagram>);

impl HostAddressWatcher {
    /// Starts listening. Without netlink, as in some sandboxes, no change is ever reported.
    pub(super) fn listen() -> HostAddressWatcher {
        let socket = open_netlink_socket().inspect_err(
            |error| tracing::debug!(%error, "could not watch this host's addresses; the agent will not detect IP address changes"),
        );
        HostAddressWatcher(socket.ok())
    }

    /// Resolves after an address change, once the debounce delay has passed.
    pub(super) async fn changed(&mut self) {
        self.wait_for_notification().await;
        while tokio::time::timeout(DEBOUNCE_DELAY, self.wait_for_notification()).await.is_ok() {}
    }

    /// Waits for any notification. Its content is ignored, because the caller checks the addresses itself.
    async fn wait_for_notification(&mut self) {
        let Some(socket) = &self.0 else { return pending().await };
        // The buffer is small, so long messages are truncated. An overflow of the socket's receive buffer (`ENOBUFS`)
        // also counts as a notification.
        if let Err(error) = socket.recv(&mut [0; 64]).await
            && error.raw_os_error() != Some(Errno::NOBUFS.raw_os_error())
        {
            tracing::debug!(%error, "stopped watching this host's addresses; the agent will not detect IP address changes");
            pending().await
        }
    }
}

/// Opens the netlink socket. The standard library has no netlink type, so the socket is wrapped as a Unix datagram
/// socket, which receives in the same way.
fn open_netlink_socket() -> io::Result<UnixDatagram> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    // The default protocol is `NETLINK_ROUTE`.
    let socket = socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, None)?;
    bind(&socket, &SocketAddrNetlink::new(0, NETLINK_ADDRESS_GROUPS))?;
    UnixDatagram::from_std(StdDatagram::from(socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_netlink_socket_can_be_opened() {
        open_netlink_socket().expect("it does where there is netlink");
    }
}
