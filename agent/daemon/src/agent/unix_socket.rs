//! Binds Unix sockets: removes a stale socket file, and sets the owner and mode.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, chown};
use std::path::Path;

use agent_runtime::accounts;
use agent_runtime::env::ListenAddress;
use agent_runtime::task::spawn_blocking;

use crate::config::UnixSockets;

/// Removes an existing socket file, as Consul does. A file of another type is left in place, so binding then fails.
///
/// # Errors
/// The socket cannot be removed.
pub(super) async fn remove_stale_socket(address: &ListenAddress) -> io::Result<()> {
    with_socket_path(address, |path| match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.file_type().is_socket() => fs::remove_file(path),
        // The path does not exist or is not a socket.
        Ok(_) | Err(_) => Ok(()),
    })
    .await
}

/// Sets a socket's configured owner and mode.
///
/// # Errors
/// The user does not exist, the group or mode is not a number, or the system call fails.
pub(super) async fn set_socket_permissions(address: &ListenAddress, unix_sockets: &UnixSockets) -> io::Result<()> {
    let unix_sockets = unix_sockets.clone();
    with_socket_path(address, move |path| {
        let named = |text: &str| !text.is_empty();
        let user = &unix_sockets.user;
        let unknown = |_| io::Error::other(format!("failed to look up user {user}: user: unknown user {user}"));
        let owner = accounts::look_up_user_id(user).map_err(unknown)?;
        let group =
            named(&unix_sockets.group).then(|| parse_u32_with_radix(&unix_sockets.group, 10, "group")).transpose()?;
        if owner.is_some() || group.is_some() {
            chown(path, owner, group)?;
        }
        match unix_sockets.mode.as_str() {
            "" => Ok(()),
            mode => fs::set_permissions(path, Permissions::from_mode(parse_u32_with_radix(mode, 8, "mode")?)),
        }
    })
    .await
}

/// Runs `act` on a Unix socket's path, on a blocking thread.
async fn with_socket_path(
    address: &ListenAddress,
    act: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    match address {
        ListenAddress::Tcp(_) => Ok(()),
        ListenAddress::Unix(path) => {
            let path = path.clone();
            spawn_blocking(move || act(&path)).await.map_err(io::Error::other)?
        }
    }
}

fn parse_u32_with_radix(text: &str, radix: u32, what: &str) -> io::Result<u32> {
    u32::from_str_radix(text, radix).map_err(|_| io::Error::other(format!("invalid {what} specified: {text}")))
}
