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

/// rtnetlink(7): news of IPv4 and of IPv6 addresses.
const NEWS: u32 = 0x10 | 0x100;

/// How long nothing must have changed. A host that changes networks loses an address before it gets another.
const QUIET: Duration = Duration::from_secs(1);

/// News of this host's addresses.
pub(super) struct HostAddresses(Option<UnixDatagram>);

impl HostAddresses {
    /// Listens from now on. Where the kernel tells nobody (a sandbox without netlink), nothing is ever heard.
    pub(super) fn listen() -> HostAddresses {
        let socket = open().inspect_err(
            |error| tracing::debug!(%error, "could not watch this host's addresses; the agent will not detect IP address changes"),
        );
        HostAddresses(socket.ok())
    }

    /// Returns when addresses have changed, and nothing more has for a moment.
    pub(super) async fn changed(&mut self) {
        self.next().await;
        while tokio::time::timeout(QUIET, self.next()).await.is_ok() {}
    }

    /// Returns when something is said, whatever it is: whoever wants to know looks at the addresses.
    async fn next(&mut self) {
        let Some(socket) = &self.0 else { return pending().await };
        // What does not fit is cut off. More news than the socket has room for are news as well.
        if let Err(error) = socket.recv(&mut [0; 64]).await
            && error.raw_os_error() != Some(Errno::NOBUFS.raw_os_error())
        {
            tracing::debug!(%error, "stopped watching this host's addresses; the agent will not detect IP address changes");
            pending().await
        }
    }
}

/// The standard library knows no sockets of netlink; those of Unix receive in the same way.
fn open() -> io::Result<UnixDatagram> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    // Without a protocol it is the one of routes and addresses.
    let socket = socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, None)?;
    bind(&socket, &SocketAddrNetlink::new(0, NEWS))?;
    UnixDatagram::from_std(StdDatagram::from(socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_kernel_lets_us_listen() {
        open().expect("it does where there is netlink");
    }
}
